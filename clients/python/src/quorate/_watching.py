"""Position tracking and reconnect policy for watches. This module does no I/O."""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import NoReturn

from ._answers import WatchEvent, WatchPosition, watch_event
from ._attempts import RETRY_AFTER_SECONDS_MAX, Known, backoff, jittered
from ._errors import Fate, LostError
from ._failures import Failure
from ._proto import watch_pb2 as wire

# The interval at which the server sends progress notifications on an idle watch.
PROGRESS_SECONDS = 5.0
# A stream without messages for this long is considered broken.
SILENCE_SECONDS_MAX = 3 * PROGRESS_SECONDS + 5.0


class Course:
    """The state of a watch across streams. Each message advances the positions, and a new stream resumes
    after them, so no event is lost or duplicated.
    """

    def __init__(self, known: Known, request: wire.WatchRequest, positions: Iterable[WatchPosition]) -> None:
        self._known = known
        self._request = request
        self._positions = {it.range: it for it in positions}
        self._index = 0
        self.seek()

    def seek(self) -> None:
        """Resets the retry state before waiting for the next message."""
        self._since = time.monotonic()
        self._visited: set[int] = set()
        self._failures = 0
        self._told: Failure | None = None

    def begin(self) -> tuple[int, wire.WatchRequest]:
        """Returns the endpoint index and request for the next stream."""
        self._index = self._known.endpoints.pick(self._visited)
        self._visited.add(self._index)
        request = wire.WatchRequest()
        request.CopyFrom(self._request)
        request.positions.extend(
            wire.WatchPosition(range=it.range, revision=it.revision, key=it.key)
            for it in self._positions.values()
        )
        return self._index, request

    def alternatives(self) -> list[int]:
        """The endpoints that have not been tried since the last message."""
        return self._known.endpoints.others(self._visited)

    def rebind(self, known: Known) -> None:
        """Continues with the state of a forked process."""
        self._known = known

    def take(self, message: wire.WatchResponse) -> list[WatchEvent]:
        """Advances the positions and returns the message's events."""
        self._known.endpoints.is_fine(self._index)
        for it in message.positions:
            key = it.key if it.HasField("key") else None
            self._positions[it.range] = WatchPosition(it.range, it.revision, key)
        return [watch_event(event) for event in message.events]

    def failed(self, failure: Failure, patience: float | None) -> float:
        """Returns the delay before the next stream, in seconds. Raises the final error if the failure is
        permanent or the timeout has expired.
        """
        endpoints = self._known.endpoints
        self._failures += 1
        if self._told is None or failure.weight >= self._told.weight:
            self._told = failure
        has_untried = len(self._visited) < len(endpoints)
        refusal, pause = failure.refusal, backoff(self._failures - 1)
        if refusal is not None:
            if has_untried and failure.is_one_nodes_view:
                return 0.0
            if not refusal.is_retryable:
                raise refusal
            pause = min(refusal.retry_after or pause, RETRY_AFTER_SECONDS_MAX)
        endpoints.rest(self._index)
        if not has_untried:
            self._visited.clear()
            if self._told.is_one_nodes_view:
                self._give_up(self._told)
        if patience is not None and time.monotonic() + pause - self._since >= patience:
            self._give_up(self._told)
        # Another endpoint may be healthy, so try it immediately.
        return 0.0 if has_untried and self._failures == 1 else jittered(pause)

    def positions(self) -> tuple[WatchPosition, ...]:
        """Returns the positions after the last message."""
        return tuple(self._positions.values())

    def _give_up(self, told: Failure) -> NoReturn:
        if told.refusal is not None:
            raise told.refusal
        raise LostError(
            told.problem,
            waited=time.monotonic() - self._since,
            endpoints=self._known.endpoints.addresses,
            fate=Fate(attempts=self._failures),
        )
