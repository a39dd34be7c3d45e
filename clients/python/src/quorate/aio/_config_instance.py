"""An instance's requests: reading its version of a configuration, and reporting under a lease."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from .. import _config_state as state
from .._errors import ClientError, InvalidError
from . import _io
from ._leases import Lease
from ._notify import PERMANENT_RETRY_SECONDS, RETRY_SECONDS, retry_delay

if TYPE_CHECKING:
    from ._client import Client

REPORT_TTL_SECONDS = 10.0
LEVEL = "linearizable"


class Instance:
    """One process that follows a prefix."""

    def __init__(self, client: Client, prefix: bytes) -> None:
        self.name = state.new_instance_name()
        self.health = state.Health()
        self.health_changed = _io.Wakeup()
        self._client = client
        self._prefix = prefix
        self._dir = state.metadata_dir(prefix)
        self.rollout_key = self._dir + b"rollout"
        self._denied_until = float("-inf")
        self._lease: Lease | None = None

    async def read(self) -> tuple[dict[bytes, bytes], state.Version | None]:
        """Returns the values to run, and their version unless the user may not read it."""
        while True:
            version, revision = await self._version()
            values = await self._scan(self._prefix)
            if version is None or not version.rollout:
                return values, version
            state.apply_staged(values, await self._scan(self._dir + b"staged/%d/" % version.rollout))
            # The staged keys of a rollout that has ended meanwhile may be incomplete.
            if (await self._client.get(self.rollout_key, level=LEVEL)).revision == revision:
                return values, version

    async def _version(self) -> tuple[state.Version | None, int]:
        """Returns the version and the revision of the rollout's record."""
        if time.monotonic() < self._denied_until:
            return None, 0
        try:
            rollout = await self._client.get(self.rollout_key, level=LEVEL)
            head = await self._client.get(self._dir + b"head", level=LEVEL)
        except ClientError as error:
            if error.reason != "PERMISSION_DENIED":
                raise
            self._denied_until = time.monotonic() + PERMANENT_RETRY_SECONDS
            return None, 0
        return state.parse_version(head.value, rollout.value, self.name), rollout.revision

    async def _scan(self, prefix: bytes) -> dict[bytes, bytes]:
        values, size = {}, 0
        async for entry in self._client.scan(prefix, level=LEVEL):
            if entry.key == prefix or (not prefix and entry.key.startswith(state.RESERVED_PREFIX)):
                continue
            size += len(entry.key) + len(entry.value)
            if size > state.CONFIG_MAX_BYTES:
                raise InvalidError(
                    "prefix", f"holds more than {state.CONFIG_MAX_BYTES} bytes; use a longer prefix"
                )
            values[entry.key[len(prefix) :]] = entry.value
        return values

    async def keep_reporting(self, task: _io.Background) -> None:
        """Keeps the stored report current, until the task is stopped or the client is closed."""
        key = self._dir + b"instance/" + self.name.encode()
        stored, delay = None, 0.0
        while not self._client._link.is_closed and await task.pause(delay):
            if self._lease is not None and self._lease.is_lost:
                self._lease._renewer.cancel()
                self._lease, stored = None, None
            report, delay = self.health.report(), 0.0
            if report is None or report == stored:
                await self.health_changed.wait(RETRY_SECONDS)
                continue
            try:
                self._lease = self._lease or await self._client.lease(REPORT_TTL_SECONDS)
                await self._client.put(key, report, lease=self._lease, level=LEVEL)
                stored = report
            except ClientError as error:
                stored, delay = None, retry_delay(error)

    async def withdraw(self) -> None:
        """Removes the report. If that fails, it expires with its lease."""
        lease, self._lease = self._lease, None
        if lease is not None:
            await lease._abandon()
