"""Detours around endpoints that cannot serve a ladder's first rung. This module does no I/O.

A fallback is a success, so retries never leave a node that is cut off from the majority. Instead, such a
degraded response starts a probe round (`_probes`), which looks for an endpoint that serves the first rung.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from typing import Any, Callable

from ._levels import drop_write_settings
from ._proto import kv_pb2 as kv

ROUND_INTERVAL_SECONDS_MIN = 0.5
# How often an endpoint that is cut off is probed, at most.
RECHECK_SECONDS = 5.0
PROBE_SECONDS_MAX = 0.5
# Added to the timeout of a probe that has to connect first.
CONNECT_SECONDS = 0.5
# The new connections of a round if the client has one endpoint, which may be a load balancer. Otherwise 1.
SINGLE_ENDPOINT_CANDIDATES = 3

# Marks a probe, so that a proxy can tell it from the program's own reads.
PROBE_METADATA = (("quorate-probe", "1"),)

# Probed if a request has no key, as a scan of the whole keyspace.
_ANY_KEY = b"\0"


def is_degraded(receipt: kv.Receipt) -> bool:
    """Whether a request was served below its first rung, or without the replicas that the rung relies on."""
    return receipt.rung > 0 or receipt.fallback in ("primaries", "leader")


@dataclass(frozen=True)
class Probe:
    """A read that succeeds only where the first rung of a request's ladder is served."""

    request: kv.GetRequest
    seconds: float


def probe_for(request: Any, key: bytes) -> Probe | None:
    """Returns the probe for a request with this routing key, or None if a probe would prove nothing."""
    if not hasattr(request, "consistency"):
        return None
    key = key or getattr(request, "key", b"")
    if isinstance(request, (kv.ScanRequest, kv.QueryRequest)):
        key = request.prefix or getattr(request, "start", b"")
    get = kv.GetRequest(keyspace=request.keyspace, key=key or _ANY_KEY)
    get.consistency.no_session = True
    if not request.consistency.rungs:
        return Probe(get, PROBE_SECONDS_MAX)
    rung = get.consistency.rungs.add()
    rung.CopyFrom(request.consistency.rungs[0])
    if rung.level == kv.LEVEL_SESSION:
        return None  # No node serves this level without a session.
    drop_write_settings(rung)
    return Probe(get, min(rung.budget_ms / 1000 or PROBE_SECONDS_MAX, PROBE_SECONDS_MAX))


@dataclass
class Detour:
    """Where the requests of an endpoint that is cut off go instead."""

    index: int
    probe: Probe
    checked_at: float


class Detours:
    """A client's detours. Safe to use from several threads: a race costs at most a probe round."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        # By the index of the endpoint that is cut off. An entry has no timeout, because returning without a
        # successful probe would serve stale data again.
        self.active: dict[int, Detour] = {}
        self._round_started_at = -math.inf

    def begin_round(self) -> bool:
        """Whether enough time has passed since the last round began. If so, records a new one."""
        now = self._clock()
        if now - self._round_started_at < ROUND_INTERVAL_SECONDS_MIN:
            return False
        self._round_started_at = now
        return True

    def record(self, suspect: int, winner: int, probe: Probe) -> None:
        """Records the endpoint that won a round, which may be the suspect itself."""
        self.restore(winner)
        if winner == suspect:
            return
        for detour in list(self.active.values()):
            if detour.index == suspect:
                detour.index = winner
        self.active[suspect] = Detour(winner, probe, self._clock())

    def begin_recheck(self, index: int) -> Probe | None:
        """Returns the probe for an endpoint that is cut off, if one is due."""
        detour = self.active.get(index)
        if detour is None or self._clock() - detour.checked_at < RECHECK_SECONDS:
            return None
        detour.checked_at = self._clock()
        return detour.probe

    def restore(self, index: int) -> None:
        """Ends the detour around an endpoint."""
        self.active.pop(index, None)

    def drop(self, failed: int) -> None:
        """Ends the detours that lead to an endpoint."""
        for index, detour in list(self.active.items()):
            if detour.index == failed:
                self.restore(index)
