# Generated from aio/_link.py by `generate`. Do not edit.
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
from .._retry_budget import TOKENS_MAX
from .._routing import REFRESH_TIMEOUT_SECONDS, Attempt
from .._siblings import SingleValues
from . import _io
from ._liveness import Liveness
from ._probes import Prober
from ._replacement import replace, wait_for_replacement
from ._stalled import StalledAttempts

# An attempt that can be hedged needs a future, which costs gRPC's blocking API a thread. So a first attempt
# ends at its hedge delay instead, if its endpoint has responded within this time,
BUSY_SECONDS = 0.05
# the timeout has room for this many such attempts, and the retry budget for all that are in flight.
UNMONITORED_ATTEMPTS_MIN = 4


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

    def close(self) -> None:
        """Closes the connections of this process."""
        self.is_closed = True
        if this_process() in self._by_process:
            transport, _, prober = self._state()
            transport.close()
            prober.close()

    def run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        """Sends a request, and retries until it succeeds, fails permanently or times out."""
        transport, shared, prober = self._state()
        retry = RetryState(shared, request, self.options.timeout if timeout is None else timeout, request_id)
        stalled = StalledAttempts(retry)
        for index in tuple(shared.endpoints.silent):
            replace(transport, shared.endpoints, transport.connections.current(index))
        try:
            response = None
            while response is None:
                index, seconds = retry.begin()
                connection = transport.connections.current(index)
                try:
                    response = self._attempt(retry, stalled, connection, seconds)
                except grpc.RpcError as error:
                    response = read_failure(error)
                if isinstance(response, Failure):
                    response = self._await_retry(retry, stalled, connection, response)
        finally:
            stalled.cancel()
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

    def _attempt(
        self, retry: RetryState, stalled: StalledAttempts, connection: Connection, seconds: float
    ) -> Any:
        """Sends an attempt, which stalls after `seconds` or if its endpoint seems frozen.

        Returns the first response to any attempt, or a Failure of this one. Raises grpc.RpcError.
        """
        transport, shared, _ = self._state()
        request, left = retry.request, retry.left()
        is_repeatable = not has_increments(request)
        if (
            is_repeatable
            and retry.is_first
            and shared.endpoints.responded_within(connection.index, BUSY_SECONDS)
            and seconds * UNMONITORED_ATTEMPTS_MIN <= left
            and connection.users < TOKENS_MAX
        ):
            return transport.call(connection, request, seconds)
        liveness = Liveness(transport, shared, connection, retry.alternatives(), left)
        if not is_repeatable:
            if not liveness.check(left):
                return frozen(is_sent=False)
            return transport.call(connection, request, max(0.001, retry.left()))
        return stalled.race(transport.start(connection, request, max(0.001, left)), liveness, seconds)

    def _await_retry(
        self, retry: RetryState, stalled: StalledAttempts, connection: Connection, failure: Failure
    ) -> Any:
        """Records a failure, and returns None when the next attempt is due, or else the response to a stalled
        one. Raises the final error.
        """
        transport, shared, _ = self._state()
        kept = retry.assess(failure)
        if failure.is_frozen and len(shared.endpoints) > 1:
            shared.endpoints.silent.add(connection.index)
        if failure.needs_new_connection and not kept.connection:
            replace(transport, shared.endpoints, connection)
        response = stalled.pause(retry.failed(failure, kept))
        if response is None:
            wait_for_replacement(transport, connection, retry.left())
        while response is None and (delay := retry.budget_delay()):
            response = stalled.pause(delay)
        return response
