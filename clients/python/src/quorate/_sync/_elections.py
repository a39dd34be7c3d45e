# Generated from aio/_elections.py by `generate`. Do not edit.
"""Leader elections. As with `quorate elect`, the leader is the holder of a lock."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from .._errors import ClientError
from .._operations import Data
from .._responses import Entry
from . import _io
from ._leases import LOCK_POLL_SECONDS, Lock
from ._notify import notify_changes

if TYPE_CHECKING:
    from ._client import Client


class Election:
    """An election. Created by `Client.election`."""

    def __init__(self, client: Client, name: bytes) -> None:
        self.name = name
        self._client = client

    def campaign(self, value: Data, *, ttl: float = 10.0, wait: float | None = None) -> Lock:
        """Waits until this candidate, identified by `value`, is elected. It leads while it holds the returned
        lock, and resigns by unlocking it. See `Client.lock` for the arguments and errors.
        """
        return self._client.lock(self.name, value, ttl=ttl, wait=wait)

    def leader(self) -> Entry | None:
        """Returns the leader's entry, whose revision is its fencing token, or None if there is no leader."""
        got = self._client.get(self.name, level="linearizable")
        return None if got.value is None else Entry(self.name, got.value, got.revision)

    def observe(self) -> Iterator[Entry | None]:
        """Yields the result of `leader` now and whenever it changes. Brief terms may be skipped.

        It waits while the cluster is unavailable, and raises only errors that are not retryable.
        """
        wakeup = _io.Wakeup()
        watcher = notify_changes(self._client, wakeup, key=self.name)
        last: object = object()
        try:
            while True:
                try:
                    leader = self.leader()
                except ClientError as error:
                    if not error.is_retryable:
                        raise
                else:
                    if leader != last:
                        last = leader
                        yield leader
                wakeup.wait(LOCK_POLL_SECONDS)
        finally:
            watcher.cancel()
