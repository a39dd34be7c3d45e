"""The values, keys and health of a live configuration (docs/internals/config-protocol.md). No I/O."""

from __future__ import annotations

import json
import re
import secrets
import socket
import threading
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from ._errors import ClientError, InvalidError

RESERVED_PREFIX = b".quorate/"
CONFIG_MAX_BYTES = 64 << 20
DETAIL_MAX_CHARS = 200
HOST_MAX_CHARS = 91
REJECTED = "the program rejected the values"
AWAITS_RESTORE = "waiting for a restore or a new version"
WAITING = "the prefix is empty until its keyspace is restored; waiting for that, or for a new version"
CRASHED = "the program ended with an exception"
# The last report of an instance that stops during a rollout lasts this long, so that a new driver sees it.
STOPPED_TTL_SECONDS = 60


class ReplacedError(ClientError):
    """The keyspace is not the one that the current values came from, and is not ready yet."""

    is_retryable = True


class RestorePendingError(ReplacedError):
    """The prefix is empty, and other instances wait for its restore."""


@dataclass(frozen=True)
class Snapshot:
    """One scan of a prefix, from the cluster or from the copy."""

    values: dict[bytes, bytes] = field(default_factory=dict, repr=False)
    read_at: float = 0.0
    """The Unix time when the values last matched the cluster."""
    incarnation: int = 0
    """Identifies the keyspace; 0 if it is unknown."""


class ConfigValues(Mapping[str, bytes]):
    """One immutable version of a configuration. Names are relative to the prefix, such as `db/host`."""

    def __init__(self, values: Mapping[bytes, bytes]) -> None:
        self._values = {name.decode(errors="surrogateescape"): values[name] for name in sorted(values)}

    def __getitem__(self, name: str) -> bytes:
        return self._values[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._values)

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        # Values may be secrets.
        return f"<ConfigValues: {len(self)} names>"

    def text(self, name: str, default: str | None = None) -> str:
        """Returns a value as UTF-8 text. Raises KeyError if it is missing and there is no default."""
        return default if default is not None and name not in self else self[name].decode()


@dataclass(frozen=True)
class Version:
    """The version that an instance has read."""

    step: int
    rollout: int
    """The rollout that has selected the instance, or 0."""
    round: int
    is_rolling_out: bool = False
    """Whether a rollout is running, with or without this instance."""


def normalize_prefix(prefix: bytes) -> bytes:
    if prefix.startswith(b"/") or (prefix + b"/").startswith(RESERVED_PREFIX):
        raise InvalidError("prefix", "must not start with `/` or `.quorate/`")
    stem = prefix.rstrip(b"/")
    return stem + b"/" if stem else b""


def metadata_dir(prefix: bytes) -> bytes:
    escaped = re.sub(rb"[^A-Za-z0-9._-]", lambda match: b"%%%02X" % match[0][0], prefix[:-1])
    return RESERVED_PREFIX + b"config/prefix/" + (escaped or b"%") + b"/"


def new_instance_name() -> str:
    host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())
    return f"{host[:HOST_MAX_CHARS]}-{secrets.token_hex(4)}"


def parse_version(head: bytes | None, rollout: bytes | None, instance: str) -> Version:
    """Treats records that cannot be parsed as absent, so that they do not block the committed values."""
    step = int(head) if head and re.fullmatch(rb"[0-9]{1,16}", head) else 0
    try:
        record = json.loads(rollout or b"")
        is_selected = instance in list(record.get("selected", ()))
        is_running = record.get("state") in ("checking", "updating", "baking")
        return Version(step, int(record["id"]) if is_selected else 0, int(record["round"]), is_running)
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        return Version(step, 0, 0)


def apply_staged(values: dict[bytes, bytes], staged: Mapping[bytes, bytes]) -> None:
    for key, value in staged.items():
        action, _, name = key.partition(b"/")
        if action == b"put":
            values[name] = value
        elif action == b"delete":
            values.pop(name, None)


class Health:
    """What an instance reports. Safe for concurrent use."""

    def __init__(self, constant_fields: Mapping[str, object]) -> None:
        self._constant_fields = constant_fields
        self.is_idle = threading.Event()
        """Cleared while a report may be in flight."""
        self._lock = threading.Lock()
        self._version: Version | None = None
        self._is_stopped = False
        self._problem = ""
        self._failure = ""
        self._detail = ""

    def set_version(self, version: Version, problem: str) -> None:
        """Records the version that was read, and why the program does not run it, if so."""
        with self._lock:
            if self._version is None or self._version.rollout != version.rollout:
                self._detail = ""
            self._version, self._problem = version, problem
            self._update()

    def set_failure(self, detail: str) -> None:
        """Records the failure that the program reports, or none if `detail` is empty."""
        with self._lock:
            self._failure = detail[:DETAIL_MAX_CHARS]
            self._update()

    def stop(self) -> bytes | None:
        """Ends reporting. Returns the last report to store, if a rollout would otherwise assume a crash."""
        with self._lock:
            self._is_stopped = True
            return self._encode(self._version) if self._version and self._version.is_rolling_out else None

    def report(self) -> bytes | None:
        """The report to store, or None before a version was read and after `stop`."""
        with self._lock:
            return self._encode(self._version) if self._version and not self._is_stopped else None

    def _encode(self, version: Version) -> bytes:
        progress = {"step": version.step, "rollout": version.rollout, "round": version.round}
        health = {"healthy": not self._detail, "detail": self._detail, "stopped": self._is_stopped}
        report = {**progress, **health, **self._constant_fields}
        return json.dumps(report, ensure_ascii=False).encode(errors="replace")

    def _update(self) -> None:
        # A failure lasts for the whole rollout, so that the cluster cannot miss it.
        if not (self._detail and self._version and self._version.rollout):
            self._detail = self._failure or self._problem
