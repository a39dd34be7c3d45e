"""Detects a frozen endpoint, one that accepts connections but never responds, within a fraction of a
request's timeout.

An attempt that is merely slow must keep its whole timeout, so a slow response alone proves nothing. The
client sends the endpoint a health check, which a running node answers at once, and leaves the endpoint
only if it stays silent while another endpoint answers one. If the client has only one endpoint, which
may be a load balancer, a new connection takes the role of the other endpoint. Concurrent attempts share
their health checks.
"""

from __future__ import annotations

import math
import time
from typing import Any

import grpc

from .._attempts import SharedState
from .._calls import HEALTH_REQUEST
from .._connections import Connection, HealthCheck
from . import _io

# The probe delay is how long an attempt waits before its endpoint is sent a health check, and how long the
# endpoint has to answer that. It is the remaining timeout divided by this, within the bounds below.
PROBES_PER_DEADLINE = 8
PROBE_DELAY_SECONDS_MIN = 0.01
PROBE_DELAY_SECONDS_MAX = 0.25
# A request that is not safe to resend is preceded by a health check unless its endpoint has responded
# within this time.
RESPONSE_FRESHNESS_SECONDS = 1.0
# Both the silence after which an open watch sends its endpoint a health check, and the time for the response.
# The second doubles while the watch's streams stall.
STREAM_PROBE_DELAY_SECONDS = 1.0

_NO_RESPONSE_CODES = ("UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED")


def probe_delay(left: float) -> float:
    """The probe delay of a request that has `left` seconds of its timeout."""
    return max(PROBE_DELAY_SECONDS_MIN, min(left / PROBES_PER_DEADLINE, PROBE_DELAY_SECONDS_MAX))


class Liveness:
    """Monitors the endpoint of one attempt of a request that has `left` seconds of its timeout."""

    def __init__(
        self,
        transport: _io.Transport,
        shared: SharedState,
        connection: Connection,
        alternatives: list[int],
        left: float,
    ) -> None:
        self._transport = transport
        self._shared = shared
        self._endpoints = shared.endpoints
        self._connection = connection
        self._index = connection.index
        self._alternatives = alternatives
        self._delay = probe_delay(left)

    async def freezes_before(self, responses: list[Any], timeout: float) -> bool:
        """Waits up to `timeout` seconds for one of these futures. Returns True if the endpoint is frozen."""
        if not self._alternatives and len(self._endpoints) > 1:
            await _io.wait_any(responses, timeout)
            return False
        until = time.monotonic() + timeout
        while not await _io.wait_any(responses, min(self._delay, until - time.monotonic())):
            if time.monotonic() >= until:
                break
            if self._endpoints.responded_within(self._index, self._delay):
                continue
            if await self._is_frozen(responses, until):
                return True
        return False

    async def check(self, timeout: float) -> bool:
        """Whether a request that is not safe to resend may be sent to the endpoint."""
        has_alternative = self._alternatives or len(self._endpoints) == 1
        if not has_alternative or self._endpoints.responded_within(self._index, RESPONSE_FRESHNESS_SECONDS):
            return True
        until = time.monotonic() + timeout
        return not await self._is_frozen([], until) and time.monotonic() < until

    async def _is_frozen(self, responses: list[Any], until: float) -> bool:
        """Whether another endpoint answers a health check first, despite being probed later. An endpoint
        whose connection fails is not frozen, because attempts there fail promptly. Neither is one that
        responds to other requests meanwhile.
        """

        def left() -> float:
            return max(0.001, until - time.monotonic())

        def is_silent() -> bool:
            return (
                self._connection.is_retired or self._shared.budget.responded_at_ms[self._index] < started_ms
            )

        def start(connection: Connection) -> Any:
            checks.append(_join_health_check(self._transport, connection, until))
            return checks[-1].future

        connections, started_ms = self._transport.connections, time.monotonic() * 1000
        checks: list[HealthCheck] = []
        probe = start(self._connection)
        candidate = None
        own, others = [probe, *responses], []
        try:
            if not await _io.wait_any(own, min(self._delay, left())):
                if not is_silent():
                    return False
                if len(self._endpoints) == 1:
                    candidate = connections.spare(self._connection)
                targets = [candidate] if candidate else map(connections.current, self._alternatives)
                others = [start(item) for item in targets]
            while others and await _io.wait_any(own + others, left()):
                done = [item for item in others if item.done()]
                if any(item.done() for item in own):
                    break
                if any(map(has_response, done)):
                    is_frozen = is_silent()
                    if candidate and is_frozen:
                        connections.adopt(candidate)
                    return is_frozen
                others = [item for item in others if item not in done]
            # No alternative is left, so only the endpoint itself can end the wait.
            await _io.wait_any(own, left())
            if probe.done() and has_response(probe):
                self._shared.note_response(self._index)
            return False
        finally:
            for check in checks:
                check.leave()
            if candidate:
                connections.release(candidate)


class StreamMonitor:
    """Checks the node of an open stream. It never waits, because the stream's reader may have little time."""

    def __init__(self, transport: _io.Transport, shared: SharedState, connection: Connection) -> None:
        self._transport = transport
        self._shared = shared
        self._connection = connection
        self._probe: Any = None
        # The monotonic time at which to call `is_silent`.
        self.due = 0.0
        self.note_message()

    def note_message(self) -> None:
        """Records that the stream has delivered a message."""
        self._probe, self.due = None, time.monotonic() + STREAM_PROBE_DELAY_SECONDS

    def is_silent(self, stalls: int) -> bool:
        """Whether a health check has had no response in time. Each of the `stalls` doubles that time."""
        now, connection = time.monotonic(), self._connection
        if now < self.due:
            return False
        probe, self._probe = self._probe, None
        silence = math.inf if connection.is_retired else self._shared.endpoints.silence(connection.index)
        if silence < STREAM_PROBE_DELAY_SECONDS:
            self.due = now + STREAM_PROBE_DELAY_SECONDS - silence
            return False
        if probe is not None and not (probe.done() and has_response(probe)):
            return True
        self.due = now + STREAM_PROBE_DELAY_SECONDS * 2**stalls
        self._probe = _join_health_check(self._transport, connection, self.due).future
        self._probe.add_done_callback(self._record)
        return False

    def _record(self, probe: Any) -> None:
        if has_response(probe) and not self._connection.is_retired:
            self._shared.note_response(self._connection.index)


def _join_health_check(transport: _io.Transport, connection: Connection, until: float) -> HealthCheck:
    """Joins a pending health check that lasts until this monotonic time, or else sends one."""
    check = connection.health_check
    if check is None or not check.join(until):
        # The extra time lets callers with a slightly later deadline join it.
        until += PROBE_DELAY_SECONDS_MAX
        future = transport.start(connection, HEALTH_REQUEST, max(0.001, until - time.monotonic()))
        check = connection.health_check = HealthCheck(future, until)
    return check


def has_response(probe: Any) -> bool:
    """Whether the probe got a response. Any status from the server counts."""
    if probe.cancelled():
        return False
    error = probe.exception()
    return error is None or (isinstance(error, grpc.RpcError) and error.code().name not in _NO_RESPONSE_CODES)
