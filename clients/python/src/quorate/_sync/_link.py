# Generated from aio/_link.py by `generate`. Do not edit.
"""Sends requests over a client's connections. Endpoint selection and the retry policy are in `_attempts`."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any, Callable

import grpc

from .._attempts import RetryState, SharedState, has_increments
from .._endpoints import Endpoints
from .._errors import ClientError, RequestId
from .._failures import Failure, frozen, read_failure
from .._fork import Process, leak, this_process
from .._options import Options
from .._proto import topology_pb2 as topology
from .._request_ids import ClusterClock
from .._routing import REFRESH_TIMEOUT_SECONDS, Attempt
from . import _io
from ._liveness import Liveness

# If the timeout has room for this many attempts, a frozen endpoint is left to the attempt's own timeout.
# Monitoring needs a call that can be cancelled, which costs gRPC's blocking API a thread.
UNMONITORED_ATTEMPTS_MIN = 4


class Link:
    """The connections and state that a client shares with its sessions and keyspace clients.

    A forked process gets its own on first use: with the parent's client ID its writes would be mistaken for
    retries, and it cannot use the parent's connections and locks.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self.is_closed = False
        self._cluster_clock = ClusterClock()  # A forked child inherits its offset.
        self._by_process: dict[Process, tuple[_io.Transport, SharedState]] = {}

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

    def _state(self) -> tuple[_io.Transport, SharedState]:
        process = this_process()
        state = self._by_process.get(process)
        if state is None:
            if self.is_closed:
                raise ClientError("the client is closed")
            # No lock: a fork could copy it while it is held. `setdefault` is atomic.
            shared = SharedState(Endpoints(self.options.endpoints), self._cluster_clock)
            state = self._by_process.setdefault(process, (_io.Transport(self.options), shared))
        return state

    def close(self) -> None:
        """Closes the connections of this process."""
        self.is_closed = True
        if this_process() in self._by_process:
            self.transport.close()

    def run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        """Sends a request, and retries until it succeeds, fails permanently or times out."""
        retry = RetryState(
            self.shared, request, self.options.timeout if timeout is None else timeout, request_id
        )
        try:
            while True:
                try:
                    response = self._attempt(retry)
                except grpc.RpcError as error:
                    response = read_failure(error)
                if not isinstance(response, Failure):
                    if attempt := retry.succeeded(response):
                        self._refresh_routes(attempt)
                    return response
                _io.pause(retry.failed(response))
        finally:
            retry.close()

    def _refresh_routes(self, attempt: Attempt) -> None:
        """Fetches the keyspace's ranges and the endpoints' nodes in the background. Failures are ignored:
        requests work without routes, and the refresh is repeated later.
        """
        transport, shared = self._state()
        router, keyspace = shared.router, attempt.keyspace

        def fetch(index: int, request: Any, record: Callable[[Any], None]) -> None:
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
                transport.start(index, request, REFRESH_TIMEOUT_SECONDS).add_done_callback(finish)

        ranges = topology.RangesRequest(keyspace=keyspace)
        fetch(attempt.index, ranges, partial(router.record_ranges, keyspace))
        for index in router.unidentified():
            fetch(index, topology.StatusRequest(), partial(router.record_status, index))

    def _attempt(self, retry: RetryState) -> Any:
        """The response to one attempt, or a Failure if its endpoint is frozen. Raises grpc.RpcError."""
        transport, shared = self._state()
        index, seconds = retry.begin()
        alternatives = retry.alternatives()
        is_safe_to_resend = not has_increments(retry.request)
        if not alternatives or (is_safe_to_resend and seconds * UNMONITORED_ATTEMPTS_MIN <= retry.left()):
            return transport.call(index, retry.request, seconds)
        liveness = Liveness(transport, shared.endpoints, index, alternatives, retry.left())
        if not is_safe_to_resend:
            if not liveness.check(seconds):
                return frozen(is_sent=False)
            return transport.call(index, retry.request, max(0.001, min(seconds, retry.left())))
        response = transport.start(index, retry.request, seconds)
        try:
            if liveness.freezes_before(response, seconds):
                return frozen(is_sent=True)
            return _io.result(response)
        finally:
            response.cancel()
