"""The layers of a live configuration: sub-prefixes that are merged, with later ones winning. No I/O."""

from __future__ import annotations

import json
from collections.abc import Sequence

from ._errors import InvalidError

# A longer list of layers, as JSON, is not reported.
REPORTED_MAX_BYTES = 512


class Layers:
    """Layers, lowest precedence first. Without any, the program gets the values as they are stored."""

    def __init__(self, names: Sequence[str]) -> None:
        if isinstance(names, str) or not all(isinstance(name, str) for name in names):
            raise InvalidError("layers", 'must be a list of strings, such as ["base", "env/prod"]')
        self._dirs = [(name, name.rstrip("/").encode() + b"/") for name in names]
        self._empty: list[str] = []

    def merge(self, stored: dict[bytes, bytes]) -> dict[bytes, bytes]:
        if not self._dirs:
            return stored
        return {name: value for _, dir_ in self._dirs for name, value in _below(dir_, stored).items()}

    def newly_empty(self, stored: dict[bytes, bytes]) -> list[str]:
        """The layers without keys, except those that had none at the previous call either."""
        known, self._empty = self._empty, [name for name, dir_ in self._dirs if not _below(dir_, stored)]
        return [name for name in self._empty if name not in known]

    def report_fields(self) -> dict[str, list[str]]:
        """The fields of a report that name the layers, so that rollouts of other keys skip the instance."""
        names = [name for name, _ in self._dirs]
        if not names or len(json.dumps(names)) > REPORTED_MAX_BYTES:
            return {}
        return {"layers": names, "uses": [dir_.decode() for _, dir_ in self._dirs]}


def _below(dir_: bytes, stored: dict[bytes, bytes]) -> dict[bytes, bytes]:
    return {key[len(dir_) :]: value for key, value in stored.items() if key.startswith(dir_) and key != dir_}
