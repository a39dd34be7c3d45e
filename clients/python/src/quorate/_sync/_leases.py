# Made from aio/_leases.py by `generate`: change that file.
"""Leases, which say that their keys are still needed, and locks, which are made of them.

A lease alone makes no lock. Whoever holds it may be held up past its end, wake up, and write what it had
prepared over what the next holder has written since. Only the place that is written can tell: it is shown the
fencing token, the revision that made the lock's key, and refuses a holder that is not the last one.
"""

from __future__ import annotations

import contextlib
import time
from typing import TYPE_CHECKING

from .._attempts import jittered
from .._clock import seconds
from .._errors import ClientError, LeaseLostError, LockLostError, LockTakenError
from .._fork import this_process
from .._operations import Compare, Data, Delete, Put
from .._proto import kv_pb2 as kv
from . import _io

if TYPE_CHECKING:
    from ._client import Client
    from ._watch import Watch

# A lease is renewed when one part of these of its time is over.
RENEW_PARTS = 3
# After a keep-alive that failed, the next one waits so long.
RENEW_PAUSE_SECONDS = 0.1
# How often it is looked whether this machine was suspended.
LOOK_SECONDS = 1.0
# Who waits for a lock is told when it is free. Whatever is told, it asks again after this.
ASK_AGAIN_SECONDS = 2.0


class Lease:
    """A lease that a thread keeps alive. Made by `Client.lease`.

    It stays with the process that was granted it. In a forked child it counts as lost, and the end of its
    `with` does not revoke it.
    """

    id: int
    """What other programs name it by."""
    ttl: float
    """Seconds that it lives after each keep-alive."""

    def __init__(self, client: Client, granted: kv.LeaseGrantResponse, asked: float) -> None:
        self.id = granted.id
        self.ttl = granted.ttl_ms / 1000
        self._client = client
        # Counted from before it was asked for: until then it lives for certain.
        self._lives_until = asked + self.ttl
        self._lost: str | None = None
        self._process = this_process()
        self._keeper = _io.Background(self._keep)

    @classmethod
    def _grant(cls, client: Client, ttl: float) -> Lease:
        asked = seconds()
        request = kv.LeaseGrantRequest(keyspace=client.keyspace_name, ttl_ms=int(ttl * 1000))
        return cls(client, client._run(request, None), asked)

    def __enter__(self) -> Lease:
        return self

    def __exit__(self, *exception: object) -> None:
        if self._is_inherited:
            return
        if exception[0] is None:
            self.revoke()
        else:
            self._abandon()

    @property
    def _is_inherited(self) -> bool:
        return self._process != this_process()

    @property
    def is_lost(self) -> bool:
        """Whether it cannot be relied on any more."""
        return self._is_inherited or self._lost is not None or seconds() >= self._lives_until

    def check(self) -> None:
        """Raises LeaseLostError if the lease cannot be relied on any more."""
        if self._is_inherited:
            raise LeaseLostError("the lease belongs to the process that this one was forked from")
        if self.is_lost:
            raise LeaseLostError(self._lost or "no keep-alive was answered in time")

    def revoke(self) -> None:
        """Ends the lease; its keys are deleted. One that is over already is no error."""
        if not self._is_inherited:
            self._keeper.stop()
        self._lost = self._lost or "the lease was revoked"
        try:
            self._client._run(
                kv.LeaseRevokeRequest(keyspace=self._client.keyspace_name, id=self.id), None
            )
        except ClientError as error:
            if error.reason != "LEASE_NOT_FOUND":
                raise

    def _abandon(self) -> None:
        """Revokes it while there is worse to be told. If this fails, it is over when its time has come."""
        with contextlib.suppress(ClientError):
            self.revoke()

    def _keep(self, keeper: _io.Background) -> None:
        """Renews until that is of no use."""
        renew_at = self._lives_until - self.ttl + self.ttl / RENEW_PARTS
        while not self._lost and not self._is_inherited:
            while seconds() < renew_at:
                if not keeper.pause(min(LOOK_SECONDS, renew_at - seconds())):
                    return
            sent = seconds()
            left = max(0.001, self._lives_until - sent)
            request = kv.LeaseKeepAliveRequest(keyspace=self._client.keyspace_name, ids=[self.id])
            try:
                answer = self._client._run(request, min(left, self._client._link.options.timeout))
            except ClientError as error:
                renew_at = seconds() + RENEW_PAUSE_SECONDS
                if renew_at >= self._lives_until:
                    self._lost = f"no keep-alive was answered in time: {error}"
                continue
            if answer.kept[0].ttl_ms == 0:
                self._lost = "the lease is over: it was revoked, or its time had come"
            self._lives_until = sent + answer.kept[0].ttl_ms / 1000
            renew_at = sent + self.ttl / RENEW_PARTS


class Lock:
    """A lock that is held. Made by `Client.lock`.

    What is written with `put` and `delete` of the lock itself is written only while nobody else has had it.
    """

    def __init__(self, client: Client, name: bytes, lease: Lease, token: int) -> None:
        self.name = name
        self.lease = lease
        self.token = token
        """The fencing token: it rises with each holder."""
        self._client = client

    @classmethod
    def _take(cls, client: Client, name: bytes, value: bytes, ttl: float, wait: float | None) -> Lock:
        until = None if wait is None else time.monotonic() + wait
        lease = Lease._grant(client, ttl)
        freed: Watch | None = None
        try:
            while True:
                taken = client.cas(name, value, absent=True, lease=lease)
                if taken:
                    return cls(client, name, lease, taken.revision)
                left = ASK_AGAIN_SECONDS if until is None else until - time.monotonic()
                if left <= 0:
                    raise LockTakenError(f"others held the lock {name!r} for {wait} s")
                if freed is None:
                    # It may have been given back before this could be told: it is asked for at once.
                    freed = client.watch(key=name, puts=False)
                else:
                    freed.next(timeout=min(left, jittered(ASK_AGAIN_SECONDS)))
        except BaseException:
            lease._abandon()
            raise
        finally:
            if freed is not None:
                freed.close()

    def __enter__(self) -> Lock:
        return self

    def __exit__(self, *exception: object) -> None:
        self.lease.__exit__(*exception)

    def put(self, key: Data, value: Data, *, ttl: float | None = None) -> int:
        """Writes a key, and returns its revision. Raises LockLostError if the lock has moved on."""
        return self._write(Put(key, value, ttl))

    def delete(self, key: Data) -> int:
        """Removes a key. Raises LockLostError if the lock has moved on."""
        return self._write(Delete(key))

    def unlock(self) -> None:
        """Gives the lock back."""
        self.lease.revoke()

    def _write(self, operation: Put | Delete) -> int:
        done = self._client.transaction([Compare(self.name, revision=self.token)], [operation])
        if not done:
            raise LockLostError(f"the lock {self.name!r} has moved on: nothing was written")
        return done.revision
