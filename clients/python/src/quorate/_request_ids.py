"""Request IDs, which servers use to deduplicate writes.

A range remembers the results of a bounded window of each client's latest writes. A write that is still being
retried must stay in that window, so the client switches to a new client ID before the oldest in-flight write
and the newest one are more than SEQUENCE_SPREAD_MAX sequence numbers apart.
"""

from __future__ import annotations

import secrets
import threading
import time

from ._errors import RequestId

SEQUENCE_SPREAD_MAX = 1024


class ClusterClock:
    """Estimates the cluster's time: the wall clock, plus the offset that the last CLOCK_SKEW revealed."""

    def __init__(self) -> None:
        self._offset_us = 0

    def now_us(self) -> int:
        """Returns the microseconds since the Unix epoch."""
        return time.time_ns() // 1000 + self._offset_us

    def set(self, cluster_time_us: int) -> None:
        """Records the time that a node has just reported."""
        self._offset_us = cluster_time_us - time.time_ns() // 1000


class Identity:
    """Allocates request IDs. Thread-safe."""

    def __init__(self, clock: ClusterClock | None = None) -> None:
        self.clock = clock or ClusterClock()
        self._lock = threading.Lock()
        self._next = 1
        self._new_client_id()
        # The highest revision in any response. It is a lower bound for timestamps, so that a slow local clock
        # does not make a request ID look too old.
        self._newest_seen = 0

    def _new_client_id(self) -> None:
        # Mix in the time, because clones of a VM may share their RNG state. 0 is reserved for "no client".
        self._client = (secrets.randbits(64) ^ time.time_ns()) or 1
        self._in_flight: set[int] = set()
        self._oldest = self._next

    def allocate(self) -> RequestId:
        """Allocates the ID of a new write. Release it with `finish`."""
        with self._lock:
            if self._next - self._oldest >= SEQUENCE_SPREAD_MAX:
                self._next = 1
                self._new_client_id()
            sequence = self._next
            self._next += 1
            self._in_flight.add(sequence)
            timestamp = max(self.clock.now_us(), self._newest_seen)
            return RequestId(self._client, sequence, timestamp)

    def finish(self, request_id: RequestId) -> None:
        """Marks a write as no longer in flight."""
        with self._lock:
            if request_id.client != self._client:
                return  # The client ID has been retired.
            self._in_flight.discard(request_id.sequence)
            while self._oldest < self._next and self._oldest not in self._in_flight:
                self._oldest += 1

    def retire(self, request_id: RequestId) -> None:
        """Another process may share the client ID of this write: later writes get a new one."""
        with self._lock:
            if request_id.client == self._client:
                self._new_client_id()

    def observe(self, revision: int) -> None:
        """Records a revision from a response."""
        if revision > self._newest_seen:
            self._newest_seen = revision
