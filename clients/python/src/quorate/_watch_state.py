"""Position tracking and reconnect policy for watches. This module does no I/O."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import NoReturn

from ._attempts import RETRY_AFTER_SECONDS_MAX, SharedState
from ._backoff import backoff, jittered
from ._errors import Fate, LostError
from ._failures import Failure
from ._proto import watch_pb2 as wire
from ._responses import WatchEvent, WatchPosition, watch_event

# The interval at which the server sends progress notifications on an idle watch.
PROGRESS_SECONDS = 5.0
# A stream without messages for this long is considered broken.
IDLE_SECONDS_MAX = 3 * PROGRESS_SECONDS + 5.0


class WatchState:
    """The state of a watch across streams. Each message advances the positions, and a new stream resumes
    after them, so no event is lost or duplicated.
    """

    def __init__(
        self, shared: SharedState, request: wire.WatchRequest, positions: Iterable[WatchPosition]
    ) -> None:
        self._shared = shared
        self._request = request
        self._positions = {item.range: item for item in positions}
        self._index = 0
        self.reset_retries()

    def reset_retries(self) -> None:
        """Resets the retry state before waiting for the next message."""
        self._since = time.monotonic()
        self._visited: set[int] = set()
        self._failures = 0
        self._best_failure: Failure | None = None

    def begin(self) -> tuple[int, wire.WatchRequest]:
        """Returns the endpoint index and request for the next stream."""
        self._index = self._shared.endpoints.pick(self._visited)
        detour = self._shared.router.detours.active.get(self._index)
        if detour is not None and detour.index not in self._visited:
            self._index = detour.index
        self._visited.add(self._index)
        request = wire.WatchRequest()
        request.CopyFrom(self._request)
        request.positions.extend(
            wire.WatchPosition(range=item.range, revision=item.revision, key=item.key)
            for item in self._positions.values()
        )
        return self._index, request

    def alternatives(self) -> list[int]:
        """The endpoints that have not been tried since the last message."""
        return self._shared.endpoints.others(self._visited)

    def rebind(self, shared: SharedState) -> None:
        """Continues with the state of a forked process."""
        self._shared = shared

    def record_message(self, message: wire.WatchResponse) -> list[WatchEvent]:
        """Advances the positions and returns the message's events."""
        self._shared.endpoints.mark_healthy(self._index)
        for item in message.positions:
            key = item.key if item.HasField("key") else None
            self._positions[item.range] = WatchPosition(item.range, item.revision, key)
        return [watch_event(event) for event in message.events]

    def failed(self, failure: Failure, timeout: float | None) -> float:
        """Returns the delay before the next stream, in seconds. Raises the final error if the failure is
        permanent or the timeout has expired.
        """
        endpoints = self._shared.endpoints
        self._failures += 1
        if self._best_failure is None or failure.priority >= self._best_failure.priority:
            self._best_failure = failure
        has_untried = len(self._visited) < len(endpoints)
        rejection, delay = failure.rejection, backoff(self._failures - 1)
        if rejection is not None:
            if has_untried and failure.is_node_specific:
                return 0.0
            if not rejection.is_retryable:
                raise rejection
            delay = min(rejection.retry_after or delay, RETRY_AFTER_SECONDS_MAX)
        endpoints.mark_failed(self._index)
        if not has_untried:
            self._visited.clear()
            if self._best_failure.is_node_specific:
                self._raise_final_error(self._best_failure)
        if timeout is not None and time.monotonic() + delay - self._since >= timeout:
            self._raise_final_error(self._best_failure)
        # Another endpoint may be healthy, so try it immediately.
        return 0.0 if has_untried and self._failures == 1 else jittered(delay)

    def positions(self) -> tuple[WatchPosition, ...]:
        """Returns the positions after the last message."""
        return tuple(self._positions.values())

    def _raise_final_error(self, best: Failure) -> NoReturn:
        if best.rejection is not None:
            raise best.rejection
        raise LostError(
            best.problem,
            waited=time.monotonic() - self._since,
            endpoints=self._shared.endpoints.addresses,
            fate=Fate(attempts=self._failures),
        )
