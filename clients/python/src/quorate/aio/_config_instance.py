"""An instance's requests: reading its version of a configuration, and reporting under a lease."""

from __future__ import annotations

import contextlib
import functools
import time
from typing import TYPE_CHECKING

from .. import _config_state as state
from .._config_exit import announce_exit
from .._config_layers import Layers
from .._errors import ClientError, InvalidError
from .._fork import this_process
from .._proto import kv_pb2 as kv
from . import _io
from ._leases import Lease
from ._notify import PERMANENT_RETRY_SECONDS, RETRY_SECONDS, retry_delay

if TYPE_CHECKING:
    from ._client import Client

REPORT_TTL_SECONDS = 10.0
LEVEL = "linearizable"


class Instance:
    """One process that follows a prefix."""

    def __init__(self, client: Client, prefix: bytes, layers: Layers) -> None:
        self.name = state.new_instance_name()
        self.health = state.Health(layers.report_fields())
        self.health_changed = _io.Wakeup()
        self._client = client
        self._prefix = prefix
        self._dir = state.metadata_dir(prefix)
        self.rollout_key = self._dir + b"rollout"
        self._denied_until = float("-inf")
        self._lease: Lease | None = None
        self._key = self._dir + b"instance/" + self.name.encode()
        self.announce_exit = functools.partial(
            announce_exit, this_process(), client._link.options, client.keyspace_name, self._key, self.health
        )

    async def read(
        self, known: state.Snapshot
    ) -> tuple[state.Snapshot, dict[bytes, bytes], state.Version | None]:
        """Returns the applied values, those to run, and their version unless the user may not read it.

        known: the applied values that were last read.
        """
        while True:
            read_at = time.time()
            version, revision = await self._version()
            values, page = await self._scan(self._prefix)
            if version and not (values or known.read_at) and await self._is_restore_awaited(page):
                raise state.RestorePendingError(state.WAITING)
            if await self._is_incomplete(values, page, known):
                self.health.set_version(state.Version(0, 0, 0), state.AWAITS_RESTORE)
                raise state.ReplacedError(
                    "the cluster or keyspace was replaced, and lacks this configuration; "
                    "run `quorate backup restore`, or `quorate config apply` without stages"
                )
            applied = state.Snapshot(dict(values), read_at, page.keyspace_incarnation)
            if version is None or not version.rollout:
                return applied, values, version
            staged, _ = await self._scan(self._dir + b"staged/%d/" % version.rollout)
            state.apply_staged(values, staged)
            # The staged keys of a rollout that has ended meanwhile may be incomplete.
            if (await self._client.get(self.rollout_key, level=LEVEL)).revision == revision:
                return applied, values, version

    async def _is_restore_awaited(self, empty: kv.ScanResponse) -> bool:
        """Whether another instance has kept values from a lost keyspace, or a restore followed the scan."""
        try:
            reports, page = await self._scan(self._dir + b"instance/")
        except ClientError as error:
            if error.reason != "PERMISSION_DENIED":
                raise
            return False
        is_awaited = any(state.AWAITS_RESTORE.encode() in report for report in reports.values())
        return is_awaited or (page.is_restored and not empty.is_restored)

    async def _is_incomplete(
        self, values: dict[bytes, bytes], page: kv.ScanResponse, known: state.Snapshot
    ) -> bool:
        """Whether another keyspace lacks a known name, and neither a restore nor a step explains that."""
        if page.keyspace_incarnation == known.incarnation or not known.values:
            return False
        if not values or not known.incarnation or page.is_restored:
            return not values
        has_step: dict[bytes, bool] = {}
        for name in known.values.keys() - values.keys():
            bundle = self._prefix + name
            while bundle:
                bundle = bundle[: bundle.rfind(b"/", 0, -1) + 1]
                if bundle not in has_step:
                    has_step[bundle] = 0 < await self._head_revision(bundle) <= page.at_revision
                if has_step[bundle]:
                    break
            else:
                return True
        return False

    async def _head_revision(self, bundle: bytes) -> int:
        try:
            return (await self._client.get(state.metadata_dir(bundle) + b"head", level=LEVEL)).revision
        except ClientError as error:
            if error.reason != "PERMISSION_DENIED":
                raise
            return 0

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

    async def _scan(self, prefix: bytes) -> tuple[dict[bytes, bytes], kv.ScanResponse]:
        """Returns the values and the last page."""
        client, page = self._client, kv.ScanResponse()
        values, size = {}, 0
        while True:
            request = kv.ScanRequest(
                keyspace=client.keyspace_name,
                prefix=prefix,
                page_token=page.next_page_token,
                consistency=client._consistency(LEVEL),
            )
            page = await client._run(request, None)
            for entry in page.entries:
                if entry.key != prefix and (prefix or not entry.key.startswith(state.RESERVED_PREFIX)):
                    size += len(entry.key) + len(entry.value)
                    values[entry.key[len(prefix) :]] = entry.value
            if size > state.CONFIG_MAX_BYTES:
                raise InvalidError(
                    "prefix", f"holds more than {state.CONFIG_MAX_BYTES} bytes; use a longer prefix"
                )
            if not page.next_page_token:
                return values, page

    async def keep_reporting(self, task: _io.Background) -> None:
        """Keeps the stored report current, until the task is stopped or the client is closed."""
        stored, delay = None, 0.0
        while not self._client._link.is_closed and await task.pause(delay):
            if self._lease is not None and self._lease.is_lost:
                self._lease._renewer.cancel()
                self._lease, stored = None, None
            self.health.is_idle.clear()
            report, delay = self.health.report(), 0.0
            if report is None or report == stored:
                self.health.is_idle.set()
                await self.health_changed.wait(RETRY_SECONDS)
                continue
            try:
                self._lease = self._lease or await self._client.lease(REPORT_TTL_SECONDS)
                await self._client.put(self._key, report, lease=self._lease, level=LEVEL)
                stored = report
            except ClientError as error:
                stored, delay = None, retry_delay(error)
            finally:
                self.health.is_idle.set()

    async def withdraw(self) -> None:
        """Removes the report, or marks it as stopped. If that fails, it expires with its lease."""
        lease, self._lease = self._lease, None
        if lease is not None:
            await self._announce_stop()
            await lease._abandon()
            # A cancelled report may have overwritten it. Without the lease, none can.
            await self._announce_stop()

    async def _announce_stop(self) -> None:
        if report := self.health.stop():
            with contextlib.suppress(ClientError):
                await self._client.put(self._key, report, ttl=state.STOPPED_TTL_SECONDS, level=LEVEL)
