"""Reads the contexts that `quorate login` saves."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass, field
from typing import Any

from ._errors import InvalidError

FILE_MAX_BYTES = 1 << 20


@dataclass(frozen=True)
class SavedContext:
    """The connection settings for one cluster."""

    endpoints: list[str] = field(default_factory=list)
    certs_dir: str | None = None
    user: str | None = None
    """The user whose certificate to use. None after a password login, which needs no certificate."""
    secret: str | None = field(default=None, repr=False)
    """The token of a password login."""


def load_context(name: str | None) -> SavedContext:
    """Returns the named context, or else the current one, or else empty settings."""
    home = os.environ.get("HOME")
    path = os.path.join(home or "$HOME", ".quorate", "contexts.json")
    try:
        saved = _read(path) if home and os.path.exists(path) else {}
        contexts = _field(saved, "contexts", dict) or {}
        found = contexts.get(name or _field(saved, "current", str))
        if found is not None:
            return _context(found)
    except (OSError, ValueError, RecursionError) as error:
        # Not chained: a parser's exception holds the file's secrets.
        raise InvalidError(
            "context", f"{path}: {error}; fix the file, or remove it and log in again"
        ) from None
    if name:
        available = ", ".join(sorted(contexts)) or "none"
        raise InvalidError(
            "context", f"no context `{name}` in {path} (available: {available}); run `quorate login`"
        )
    return SavedContext()


def _read(path: str) -> Any:
    with open(path, "rb") as file:
        content = file.read(FILE_MAX_BYTES + 1)
    if len(content) > FILE_MAX_BYTES:
        raise ValueError(f"larger than {FILE_MAX_BYTES} bytes")
    return json.loads(content)  # Detects UTF-16 and byte-order marks.


def _context(found: object) -> SavedContext:
    endpoints = _field(found, "endpoints", list)
    if not endpoints or not all(isinstance(item, str) for item in endpoints):
        raise ValueError("invalid `endpoints`")
    secret = _field(_field(found, "session", dict) or {}, "secret", str)
    user = None if secret else _field(found, "user", str)
    return SavedContext(endpoints, _field(found, "certs_dir", str), user, secret)


def _field(parent: object, name: str, kind: type) -> Any:
    if not isinstance(parent, dict) or not isinstance(parent.get(name), (kind, type(None))):
        raise ValueError(f"invalid `{name}`")
    return parent.get(name)
