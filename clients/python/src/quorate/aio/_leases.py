"""Leases, which keep their keys alive while they are renewed, and locks, which are built on leases.

A lease alone does not guarantee mutual exclusion: a holder can be paused past its expiry, resume, and
overwrite the next holder's writes. The protected resource must therefore check the fencing token, which is
the revision that created the lock's key, and reject stale holders.
"""

from __future__ import annotations

import contextlib
import math
import time
from typing import TYPE_CHECKING

from .._backoff import backoff, jittered
from .._clock import seconds
from .._errors import ClientError, Effect, LeaseLostError, LockLostError, LockTakenError
from .._fork import this_process
from .._operations import Compare, Data, Delete, Put
from .._proto import kv_pb2 as kv
from . import _io
from ._notify import is_transient

if TYPE_CHECKING:
    from ._client import Client
    from ._watch import Watch

# A lease is renewed this many times per TTL.
RENEWALS_PER_TTL = 3
# The delay before retrying a failed keep-alive.
RENEW_RETRY_SECONDS = 0.1
# The interval between checks for whether this machine was suspended.
SUSPEND_CHECK_SECONDS = 1.0
# A waiter is notified when the lock is released, but also polls at this interval.
LOCK_POLL_SECONDS = 2.0
# A holder reads its lock's key at this interval, because other clients can delete or overwrite it.
LOCK_CHECK_SECONDS = 1.0
# The interval at which `wait_lost` checks the local state.
LOST_CHECK_SECONDS = 0.05


class Lease:
    """A lease that is kept alive by an asyncio task. Created by `Client.lease`.

    It belongs to the process that it was granted to. In a forked child it counts as lost, and leaving its
    `async with` block does not revoke it.
    """

    id: int
    """The ID by which other processes can refer to the lease."""
    ttl: float
    """The time to live after each keep-alive, in seconds."""

    def __init__(self, client: Client, granted: kv.LeaseGrantResponse, requested_at: float) -> None:
        self.id = granted.id
        self.ttl = granted.ttl_ms / 1000
        self._client = client
        # Measure from before the request was sent, so that the lease is certain to be valid until then.
        self._expires_at = requested_at + self.ttl
        self._lost: str | None = None
        self._process = this_process()
        self._renewer = _io.Background(self._keep_alive)

    @classmethod
    async def _grant(cls, client: Client, ttl: float) -> Lease:
        requested_at = seconds()
        request = kv.LeaseGrantRequest(keyspace=client.keyspace_name, ttl_ms=int(ttl * 1000))
        return cls(client, await client._run(request, None), requested_at)

    async def __aenter__(self) -> Lease:
        return self

    async def __aexit__(self, *exception: object) -> None:
        if self._is_inherited:
            return
        if exception[0] is None:
            await self.revoke()
        else:
            await self._abandon()

    @property
    def _is_inherited(self) -> bool:
        return self._process != this_process()

    @property
    def is_lost(self) -> bool:
        """Whether the lease can no longer be relied on."""
        return self._is_inherited or self._lost is not None or seconds() >= self._expires_at

    def check(self) -> None:
        """Raises LeaseLostError if the lease can no longer be relied on."""
        if self._is_inherited:
            raise LeaseLostError("the lease belongs to the process that this one was forked from")
        if self.is_lost:
            raise LeaseLostError(self._lost or "no keep-alive succeeded in time")

    async def revoke(self) -> None:
        """Revokes the lease and deletes its keys. Revoking a lease that has already ended succeeds."""
        if not self._is_inherited:
            await self._renewer.stop()
        self._lost = self._lost or "the lease was revoked"
        try:
            await self._client._run(
                kv.LeaseRevokeRequest(keyspace=self._client.keyspace_name, id=self.id), None
            )
        except ClientError as error:
            if error.reason != "LEASE_NOT_FOUND":
                raise

    async def _abandon(self) -> None:
        """Revokes the lease while another error is propagating. If that fails, the lease expires later."""
        with contextlib.suppress(ClientError):
            await self.revoke()

    async def _keep_alive(self, renewer: _io.Background) -> None:
        """Renews the lease until it is lost or revoked."""
        renew_at = self._expires_at - self.ttl + self.ttl / RENEWALS_PER_TTL
        while not self._lost and not self._is_inherited:
            while seconds() < renew_at:
                if not await renewer.pause(min(SUSPEND_CHECK_SECONDS, renew_at - seconds())):
                    return
            sent = seconds()
            left = max(0.001, self._expires_at - sent)
            request = kv.LeaseKeepAliveRequest(keyspace=self._client.keyspace_name, ids=[self.id])
            try:
                response = await self._client._run(request, min(left, self._client._link.options.timeout))
            except ClientError as error:
                renew_at = seconds() + RENEW_RETRY_SECONDS
                if renew_at >= self._expires_at:
                    self._lost = f"no keep-alive succeeded in time: {error}"
                continue
            if response.kept[0].ttl_ms == 0:
                self._lost = "the lease was revoked or has expired"
            self._expires_at = sent + response.kept[0].ttl_ms / 1000
            renew_at = sent + self.ttl / RENEWALS_PER_TTL


class Lock:
    """An acquired lock. Created by `Client.lock`.

    Its `put` and `delete` methods are fenced: they succeed only while the lock is still held.
    """

    def __init__(self, client: Client, name: bytes, lease: Lease, token: int) -> None:
        self.name = name
        self.lease = lease
        self.token = token
        """The fencing token, which increases with each holder."""
        self._client = client
        self._has_key_changed = False
        self._checker = _io.Background(self._check_key)

    @classmethod
    async def _acquire(
        cls, client: Client, name: bytes, value: bytes, ttl: float, wait: float | None
    ) -> Lock:
        until = math.inf if wait is None else time.monotonic() + wait
        waiter, failures = _Waiter(client, name, value, ttl), 0
        try:
            while True:
                try:
                    if lock := await waiter.try_lock():
                        return lock
                    if time.monotonic() >= until:
                        raise LockTakenError(f"failed to acquire the lock {name!r} within {wait} s")
                    await waiter.wait_for_release(min(until - time.monotonic(), jittered(LOCK_POLL_SECONDS)))
                    failures = 0
                except ClientError as error:
                    can_pass = is_transient(error) or isinstance(error, LeaseLostError)
                    if not can_pass or time.monotonic() >= until:
                        raise
                    await waiter.stop_watching()
                    await _io.pause(jittered(backoff(failures)))
                    failures += 1
        except BaseException:
            if waiter.lease is not None:
                await waiter.lease._abandon()
            raise
        finally:
            await waiter.stop_watching()

    async def __aenter__(self) -> Lock:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self._stop_checking()
        await self.lease.__aexit__(*exception)

    @property
    def is_lost(self) -> bool:
        """Whether the lock was released, its lease is lost, or its key was deleted or overwritten. The key is
        checked once a second.
        """
        return self._has_key_changed or self.lease.is_lost

    def check(self) -> None:
        """Raises LockLostError if `is_lost`."""
        if self.is_lost:
            cause = "its key was deleted or overwritten" if self._has_key_changed else "its lease has ended"
            raise LockLostError(f"the lock {self.name!r} is no longer held: {cause}")

    async def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until `is_lost`. Returns False if the lock is still held after `timeout` seconds."""
        until = float("inf") if timeout is None else time.monotonic() + timeout
        while not self.is_lost and time.monotonic() < until:
            await _io.pause(LOST_CHECK_SECONDS)
        return self.is_lost

    async def put(self, key: Data, value: Data, *, ttl: float | None = None) -> int:
        """Writes a key and returns its revision. Raises LockLostError if the lock is no longer held."""
        return await self._write(Put(key, value, ttl))

    async def delete(self, key: Data) -> int:
        """Deletes a key. Raises LockLostError if the lock is no longer held."""
        return await self._write(Delete(key))

    async def unlock(self) -> None:
        """Releases the lock."""
        self._stop_checking()
        await self.lease.revoke()

    def _stop_checking(self) -> None:
        if not self.lease._is_inherited:
            self._checker.cancel()

    async def _check_key(self, checker: _io.Background) -> None:
        while await checker.pause(LOCK_CHECK_SECONDS) and not self.is_lost:
            # If the cluster stays unavailable, the lease is lost instead.
            with contextlib.suppress(ClientError):
                if (await self._client.get(self.name, level="linearizable")).revision != self.token:
                    self._has_key_changed = True

    async def _write(self, operation: Put | Delete) -> int:
        done = await self._client.transaction([Compare(self.name, revision=self.token)], [operation])
        if not done:
            self._has_key_changed = True
            raise LockLostError(f"the lock {self.name!r} is no longer held; nothing was written")
        return done.revision


class _Waiter:
    """The lease and the watch of a caller that waits for a lock. Both are replaced if they end."""

    def __init__(self, client: Client, name: bytes, value: bytes, ttl: float) -> None:
        self._client = client
        self._name = name
        self._value = value
        self._ttl = ttl
        self.lease: Lease | None = None
        self._releases: Watch | None = None

    async def try_lock(self) -> Lock | None:
        """Returns None if another client holds the lock."""
        if self.lease is not None and self.lease.is_lost:
            # This also deletes the waiter's own key, if it has created one, so it never waits for itself.
            await self.lease.revoke()
            self.lease = None
        lease = self.lease = self.lease or await Lease._grant(self._client, self._ttl)
        try:
            swapped = await self._client.cas(self._name, self._value, absent=True, lease=lease)
        except ClientError as error:
            if error.effect != Effect.NONE or error.reason == "LEASE_NOT_FOUND":
                lease._lost = f"failed to acquire the lock: {error}"
            raise
        if not swapped:
            return None
        # The lease may have ended since the key was written.
        lease.check()
        return Lock(self._client, self._name, lease, swapped.revision)

    async def wait_for_release(self, timeout: float) -> None:
        """Returns when the lock may have been released, at the latest after `timeout` seconds."""
        if self._releases is None:
            # The lock may have been released before the watch started, so do not wait.
            self._releases = await self._client.watch(key=self._name, puts=False)
        else:
            await self._releases.next(timeout)

    async def stop_watching(self) -> None:
        releases, self._releases = self._releases, None
        if releases is not None:
            await releases.close()
