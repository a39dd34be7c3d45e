"""The names of a client's writes, by which servers apply each of them once.

A range remembers the results of a client's newest writes, a bounded number of them. A write that is
still being tried must not fall out of that window. So between the oldest write on its way and the
newest one there are never more than SEQUENCE_SPREAD_MAX numbers: before that, the client goes on
under a fresh id.
"""

from __future__ import annotations

import secrets
import threading
import time

from ._errors import RequestId

SEQUENCE_SPREAD_MAX = 1024


class Identity:
    """Who a client is to the servers. May be used from several threads."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._next = 1
        self._begin()
        # The newest revision in any answer: a stamp that is no older than what was read is not too
        # old for a slow local clock alone.
        self._newest_seen = 0

    def _begin(self) -> None:
        # Clones of a VM may share their random state, but hardly the time. 0 means "none".
        self._client = (secrets.randbits(64) ^ time.time_ns()) or 1
        self._on_their_way: set[int] = set()
        self._oldest = self._next

    def name_write(self) -> RequestId:
        """Names a write that was never tried before. `finish` ends it."""
        with self._lock:
            if self._next - self._oldest >= SEQUENCE_SPREAD_MAX:
                self._next = 1
                self._begin()
            sequence = self._next
            self._next += 1
            self._on_their_way.add(sequence)
            stamp = max(time.time_ns() // 1000, self._newest_seen)
            return RequestId(self._client, sequence, stamp)

    def finish(self, name: RequestId) -> None:
        """The write is not tried any more."""
        with self._lock:
            if name.client != self._client:
                return  # an id that names nothing new any more
            self._on_their_way.discard(name.sequence)
            while self._oldest < self._next and self._oldest not in self._on_their_way:
                self._oldest += 1

    def retire(self, name: RequestId) -> None:
        """Another process may share the client ID of this write: later writes get a new one."""
        with self._lock:
            if name.client == self._client:
                self._begin()

    def observe(self, revision: int) -> None:
        """Takes note of a revision in an answer."""
        if revision > self._newest_seen:
            self._newest_seen = revision
