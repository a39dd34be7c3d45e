"""Sends requests over a client's connections. Endpoint selection and the retry policy are in `_attempts`."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any, Callable

import grpc

from .._attempts import RetryState, SharedState, has_increments
from .._connections import Connection
from .._detours import is_degraded
from .._endpoints import Endpoints
from .._errors import ClientError, RequestId
from .._failures import Failure, frozen, read_failure
from .._fork import Process, leak, this_process
from .._options import Options
from .._proto import topology_pb2 as topology
from .._request_ids import ClusterClock
from .._routing import REFRESH_TIMEOUT_SECONDS, Attempt
from .._siblings import SingleValues
from . import _io
from ._liveness import Liveness
from ._probes import Prober
from ._replacement import replace, wait_for_replacement

# If the timeout has room for this many attempts, a frozen endpoint is left to the attempt's own timeout.
# Monitoring needs a call that can be cancelled, which costs gRPC's blocking API a thread.
UNMONITORED_ATTEMPTS_MIN = 4
# For the same reason, a client's only endpoint is not monitored if it has responded within this time.
BUSY_SECONDS = 0.05


class Link:
    """The connections and state that a client shares with its sessions and keyspace clients.

    A forked process gets its own on first use: with the parent's client ID its writes would be mistaken for
    retries, and it cannot use the parent's connections and locks.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.is_closed = False
        self.single_values = SingleValues()
        self._cluster_clock = ClusterClock()  # A forked child inherits its offset.
        self._by_process: dict[Process, tuple[_io.Transport, SharedState, Prober]] = {}

    def __del__(self, this_process: Callable[[], Process] = this_process) -> None:
        # As a default argument the function outlives its module at interpreter exit.
        for process, state in self._by_process.items():
            if process != this_process():
                leak(state)

    @property
    def transport(self) -> _io.Transport:
        return self._state()[0]

    @property
    def shared(self) -> SharedState:
        return self._state()[1]

    def _state(self) -> tuple[_io.Transport, SharedState, Prober]:
        process = this_process()
        state = self._by_process.get(process)
        if state is None:
            if self.is_closed:
                raise ClientError("the client is closed")
            # No lock: a fork could copy it while it is held. `setdefault` is atomic.
            shared = SharedState(Endpoints(self.options.endpoints), self._cluster_clock)
            transport = _io.Transport(self.options)
            state = self._by_process.setdefault(
                process, (transport, shared, Prober(transport, shared.router))
            )
        return state

    async def close(self) -> None:
        """Closes the connections of this process."""
        self.is_closed = True
        if this_process() in self._by_process:
            transport, _, prober = self._state()
            await transport.close()
            await prober.close()

    async def run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        """Sends a request, and retries until it succeeds, fails permanently or times out."""
        transport, shared, prober = self._state()
        retry = RetryState(shared, request, self.options.timeout if timeout is None else timeout, request_id)
        try:
            while True:
                index, seconds = retry.begin()
                connection = transport.connections.current(index)
                try:
                    if seconds * UNMONITORED_ATTEMPTS_MIN <= retry.left() and not has_increments(request):
                        response = await transport.call(connection, request, seconds)
                    else:
                        response = await self._monitored_attempt(retry, connection, seconds)
                except grpc.RpcError as error:
                    response = read_failure(error)
                if not isinstance(response, Failure):
                    break
                kept = retry.assess(response)
                if response.needs_new_connection and not kept.connection:
                    replace(transport, connection)
                await _io.pause(retry.failed(response, kept))
                await wait_for_replacement(transport, connection, retry.left())
                while delay := retry.budget_delay():
                    await _io.pause(delay)
        finally:
            retry.close()
        receipt, attempt = response.receipt, retry.attempt
        if retry.succeeded(receipt):
            self._refresh_routes(attempt)
        has_round_begun = is_degraded(receipt) and prober.suspect(request, attempt)
        if has_round_begun and attempt.is_local and len(shared.endpoints) > 1:
            self._identify_endpoints(attempt)  # A local level takes a detour only to a known region.
        if attempt.bypassed is not None:
            prober.recheck(attempt.bypassed)
        return response

    def _refresh_routes(self, attempt: Attempt) -> None:
        """Fetches the keyspace's ranges and the endpoints' nodes in the background."""
        record = partial(self.shared.router.record_ranges, attempt.keyspace)
        self._fetch(
            attempt.keyspace, attempt.index, topology.RangesRequest(keyspace=attempt.keyspace), record
        )
        self._identify_endpoints(attempt)

    def _identify_endpoints(self, attempt: Attempt) -> None:
        router = self.shared.router
        for index in router.unidentified():
            self._fetch(
                attempt.keyspace, index, topology.StatusRequest(), partial(router.record_status, index)
            )

    def _fetch(self, keyspace: str, index: int, request: Any, record: Callable[[Any], None]) -> None:
        """Failures are ignored: requests work without routes, and the refresh is repeated later."""
        transport, router = self.transport, self.shared.router

        def finish(call: Any) -> None:
            if call.cancelled():
                return
            error = call.exception()
            if error is None:
                record(call.result())
            elif isinstance(error, grpc.RpcError) and error.code() == grpc.StatusCode.PERMISSION_DENIED:
                router.stop_refreshes(keyspace)

        # The client may have been closed meanwhile, which gRPC reports as a ValueError.
        with contextlib.suppress(ClientError, ValueError):
            connection = transport.connections.current(index)
            transport.start(connection, request, REFRESH_TIMEOUT_SECONDS).add_done_callback(finish)

    async def _monitored_attempt(self, retry: RetryState, connection: Connection, seconds: float) -> Any:
        """The response to one attempt, or a Failure if its endpoint is frozen. Raises grpc.RpcError."""
        transport, shared, _ = self._state()
        endpoints, alternatives = shared.endpoints, retry.alternatives()
        if not alternatives and (len(endpoints) > 1 or endpoints.responded_within(0, BUSY_SECONDS)):
            return await transport.call(connection, retry.request, seconds)
        liveness = Liveness(transport, shared, connection, alternatives, retry.left())
        if has_increments(retry.request):
            if not await liveness.check(seconds):
                return frozen(is_sent=False)
            return await transport.call(connection, retry.request, max(0.001, min(seconds, retry.left())))
        response = transport.start(connection, retry.request, seconds)
        try:
            if await liveness.freezes_before(response, seconds):
                return frozen(is_sent=True)
            return await _io.result(response)
        finally:
            response.cancel()
