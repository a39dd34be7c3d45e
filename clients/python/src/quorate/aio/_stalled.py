"""The stalled attempts of one request: those that have no response yet, and that a later attempt hedges.

A timer cannot tell a slow node or link from a failed one. So an attempt that is overdue, or whose endpoint
seems frozen, stays in flight while the retry loop continues. The first conclusive response ends the request.
"""

from __future__ import annotations

import time
from typing import Any

import grpc

from .._attempts import RetryState
from .._failures import read_failure, stalled
from .._routing import Attempt
from . import _io
from ._liveness import Liveness


class StalledAttempts:
    """The waits of a request, which a response to a stalled attempt ends. They raise its final error."""

    def __init__(self, retry: RetryState) -> None:
        self._retry = retry
        self._in_flight: dict[Any, Attempt] = {}

    async def race(self, call: Any, liveness: Liveness, seconds: float) -> Any:
        """Waits for the future of the latest attempt, which stalls after `seconds` or if its endpoint seems
        frozen. Returns the first response to any attempt, or the Failure of a stall. Raises grpc.RpcError.
        """
        until = time.monotonic() + seconds
        try:
            while True:
                is_frozen = await liveness.freezes_before([call, *self._in_flight], until - time.monotonic())
                if call.done():
                    return await _io.result(call)
                if (response := await self._collect(is_sending=True)) is not None:
                    return response
                if is_frozen or time.monotonic() >= until:
                    self._in_flight[call] = self._retry.attempt
                    return stalled(is_frozen=is_frozen)
        finally:
            if call not in self._in_flight:
                call.cancel()

    async def pause(self, seconds: float) -> Any:
        """Waits up to `seconds`. Returns the response to a stalled attempt, or None."""
        if not self._in_flight:
            await _io.pause(seconds)
            return None
        await _io.wait_any(list(self._in_flight), seconds)
        return await self._collect(is_sending=False)

    def cancel(self) -> None:
        """Cancels the attempts."""
        for call in self._in_flight:
            call.cancel()

    async def _collect(self, *, is_sending: bool) -> Any:
        for call in [item for item in self._in_flight if item.done()]:
            attempt = self._in_flight.pop(call)
            try:
                response = await _io.result(call)
            except grpc.RpcError as error:
                failure = read_failure(error)
            else:
                self._retry.resume(attempt)
                return response
            self._retry.failed_late(failure, is_sending=is_sending)
        return None
