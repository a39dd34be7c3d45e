"""Probe rounds, which look for a node that serves a ladder's first rung. `_detours` has the policy."""

from __future__ import annotations

import contextlib
import threading
import time
from functools import partial
from typing import Any

import grpc

from .._connections import Connection
from .._detours import (
    CONNECT_SECONDS,
    PROBE_METADATA,
    SINGLE_ENDPOINT_CANDIDATES,
    Probe,
    is_degraded,
    probe_for,
)
from .._errors import ClientError
from .._routing import Attempt, Router, routing_key
from . import _io

# A probe ends by its own timeout. A round waits this much longer for gRPC to report that.
GRACE_SECONDS = 1.0


class Prober:
    """Runs the probes of one process in the background. Only requests start them."""

    def __init__(self, transport: _io.Transport, router: Router) -> None:
        self._transport = transport
        self._router = router
        self._round: _io.Background | None = None
        # Held while a round runs, and never waited for.
        self._is_running = threading.Lock()

    def suspect(self, request: Any, attempt: Attempt) -> bool:
        """Starts a round after a degraded response, unless one is running or recent. Returns whether so."""
        probe = probe_for(request, routing_key(request))
        if probe is None or not self._is_running.acquire(blocking=False):
            return False
        if not self._router.detours.begin_round():
            self._is_running.release()
            return False
        self._round = _io.Background(partial(self._run_round, probe, attempt))
        return True

    def recheck(self, index: int) -> None:
        """Probes an endpoint that is cut off, if that is due. A success ends its detour."""
        detours = self._router.detours
        probe = detours.begin_recheck(index)
        if probe is None:
            return

        def finish(call: Any) -> None:
            if _has_succeeded(call, is_suspect=True):
                detours.restore(index)

        # The client may have been closed meanwhile, which gRPC reports as a ValueError.
        with contextlib.suppress(ClientError, ValueError):
            self._start(self._transport.connections.current(index), probe).add_done_callback(finish)

    async def close(self) -> None:
        """Waits for the end of a round. Close the transport first, which cancels the probes."""
        if self._round is not None:
            await self._round.stop()

    async def _run_round(self, probe: Probe, attempt: Attempt, _: _io.Background) -> None:
        connections, suspect = self._transport.connections, attempt.index
        count = SINGLE_ENDPOINT_CANDIDATES if len(connections.names) == 1 else 1
        own = connections.current(suspect)
        candidates = [connections.candidate(suspect) for _ in range(count)]
        try:
            others = [connections.current(index) for index in self._router.eligible(attempt)]
            with contextlib.suppress(ClientError, ValueError):  # See `recheck`.
                winner = await self._race(probe, own, others + candidates)
                if winner is None:
                    return
                if winner in candidates:
                    connections.adopt(winner)
                    self._router.forget(suspect)
                self._router.detours.record(suspect, winner.index, probe)
        finally:
            for candidate in candidates:
                connections.release(candidate)
            self._is_running.release()

    async def _race(self, probe: Probe, own: Connection, others: list[Connection]) -> Connection | None:
        """Returns `own` if its probe succeeds, and otherwise the first of the others whose probe does."""
        pending: dict[Any, Connection] = {}
        first: Connection | None = None
        try:
            for connection in (own, *others):
                pending[self._start(connection, probe)] = connection
            until = time.monotonic() + probe.seconds + CONNECT_SECONDS + GRACE_SECONDS
            while pending and (first is None or own in pending.values()):
                if not await _io.wait_any(list(pending), until - time.monotonic()):
                    break
                for call in [item for item in pending if item.done()]:
                    connection = pending.pop(call)
                    if _has_succeeded(call, is_suspect=connection is own):
                        if connection is own:
                            return own
                        first = first or connection
            return first
        finally:
            for call in pending:
                call.cancel()

    def _start(self, connection: Connection, probe: Probe) -> Any:
        seconds = probe.seconds + (CONNECT_SECONDS if connection.channel is None else 0.0)
        return self._transport.start(connection, probe.request, seconds, PROBE_METADATA)


def _has_succeeded(call: Any, *, is_suspect: bool) -> bool:
    if call.cancelled():
        return False
    error = call.exception()
    if error is None:
        return not is_degraded(call.result().receipt)
    # A user who may only write cannot probe, and tries the endpoints in turn.
    is_denied = isinstance(error, grpc.RpcError) and error.code() == grpc.StatusCode.PERMISSION_DENIED
    return is_denied and not is_suspect
