"""The last-known-good copy of a configuration.

The file holds a SHA-256 checksum of its identity and body, and then the body: a ScanResponse whose
`at_revision` is the time when the values last matched the cluster, in microseconds since the Unix epoch.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from ._config_state import CONFIG_MAX_BYTES, Snapshot
from ._options import Path_
from ._proto import kv_pb2 as kv

CHECKSUM_BYTES = 32
FILE_MAX_BYTES = 4 * CONFIG_MAX_BYTES
# An unchanged copy is rewritten at least this often, to record that it is still current.
REWRITE_SECONDS = 60.0


class ConfigCopy:
    """The copy for one set of endpoints, keyspace and prefix."""

    def __init__(
        self, directory: Path_, max_age: float, endpoints: Iterable[str], keyspace: str, prefix: bytes
    ) -> None:
        identity = f"{','.join(sorted(endpoints))}\n{keyspace}\n".encode() + prefix
        self._name = hashlib.sha256(identity).hexdigest()
        self._path = Path(directory).absolute() / f"{self._name}.config"
        self._max_age = max_age
        self._saved = Snapshot()

    def load(self) -> Snapshot:
        """Returns the copy, whatever its age. Raises OSError or ValueError."""
        with self._path.open("rb") as file:
            checksum, body = file.read(CHECKSUM_BYTES), file.read(FILE_MAX_BYTES)
        if checksum != self._checksum(body):
            raise ValueError(f"{self._path} is corrupt")
        copy = kv.ScanResponse.FromString(body)
        values = {entry.key: entry.value for entry in copy.entries}
        return Snapshot(values, copy.at_revision / 1e6, copy.keyspace_incarnation)

    def check_age(self, snapshot: Snapshot) -> None:
        """Raises ValueError if a program may not start from this copy."""
        if not 0 <= time.time() - snapshot.read_at <= self._max_age:
            raise ValueError(f"{self._path} is too old, or dated in the future")

    def save(self, snapshot: Snapshot) -> None:
        """Replaces the file atomically. Only its owner can read it. Raises OSError."""
        saved = self._saved
        is_recent = 0 <= snapshot.read_at - saved.read_at < min(REWRITE_SECONDS, self._max_age / 4)
        if is_recent and (snapshot.incarnation, snapshot.values) == (saved.incarnation, saved.values):
            return
        entries = (kv.KeyValue(key=name, value=value) for name, value in snapshot.values.items())
        body = kv.ScanResponse(
            entries=entries,
            at_revision=int(snapshot.read_at * 1e6),
            keyspace_incarnation=snapshot.incarnation,
        ).SerializeToString()
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor, temporary = tempfile.mkstemp(".tmp", dir=self._path.parent)
        try:
            with open(descriptor, "wb") as file:
                file.write(self._checksum(body) + body)
                file.flush()
                os.fsync(descriptor)
            os.replace(temporary, self._path)
        finally:
            Path(temporary).unlink(missing_ok=True)
        self._saved = snapshot

    def _checksum(self, body: bytes) -> bytes:
        return hashlib.sha256(self._name.encode() + body).digest()
