# Generated from aio/_watch.py by `generate`. Do not edit.
"""Watches, which stream changes to keys and resume after connection, node and leader failures."""

from __future__ import annotations

import math
import time
from collections import deque
from typing import TYPE_CHECKING, Any

import grpc

from .._connections import Connection
from .._failures import Failure, frozen, idle_timeout, read_failure
from .._fork import leak, this_process
from .._responses import WatchEvent, WatchPosition
from .._watch_state import IDLE_SECONDS_MAX, WatchState
from . import _io
from ._liveness import Liveness, StreamMonitor
from ._replacement import replace, wait_for_replacement

if TYPE_CHECKING:
    from ._link import Link

# How often a stream's timeouts can double.
STALLS_MAX = 8


class Watch:
    """An active watch. It yields each committed put and delete exactly once, in revision order, and waits
    indefinitely for the next event. If its connection or node fails, it resumes on another node.

    Raises ServerError if it cannot resume. The reason `REVISION_COLLECTED` means that it was disconnected for
    longer than the keyspace retains history. Only one reader may use it at a time.
    """

    def __init__(self, link: Link, state: WatchState) -> None:
        self._link = link
        self._process = this_process()
        self._state = state
        self._stream: _io.Stream | None = None
        self._connection: Connection | None = None
        self._events: deque[WatchEvent] = deque()
        self._is_closed = False
        # Seconds spent waiting since the stream's last message.
        self._waited = 0.0
        # None until the stream's first message.
        self._monitor: StreamMonitor | None = None
        # Each stream that falls silent doubles the timeouts, and each later message halves them again. A
        # large message on a slow link looks like silence, and must arrive eventually.
        self._stalls = 0

    def __enter__(self) -> Watch:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> WatchEvent:
        event = self.next()
        if event is None:
            raise StopIteration
        return event

    def next(self, timeout: float | None = None) -> WatchEvent | None:
        """Returns the next event, or None if none arrives within `timeout` seconds or the watch is closed."""
        until = None if timeout is None else time.monotonic() + timeout
        while not self._events and not self._is_closed:
            if not self._receive(until):
                return None
        return None if self._is_closed else self._events.popleft()

    def positions(self) -> tuple[WatchPosition, ...]:
        """Returns the positions from which another watch on the same keys can resume, even in another
        process.

        Call this after `next` has returned None, because the positions are past any buffered events.
        """
        return self._state.positions()

    def close(self) -> None:
        """Closes the watch."""
        self._is_closed = True
        self._drop_stream()

    def _begin(self, timeout: float) -> None:
        """Waits until a server has accepted the watch. The first message has the start positions."""
        self._receive(None, timeout)

    def _receive(self, until: float | None, timeout: float | None = None) -> bool:
        """Receives the next message from any endpoint. Returns False if none arrives before `until`."""
        if self._process != this_process():
            self._drop_stream()
            self._process = this_process()
            self._state.rebind(self._link.shared)
        self._state.reset_retries()
        while not self._is_closed:
            idle_max = min(IDLE_SECONDS_MAX * 2**self._stalls, timeout or math.inf)
            started = time.monotonic()
            try:
                if self._stream is None:
                    self._waited = 0.0
                end = started + idle_max - self._waited
                if until is not None:
                    end = min(end, until)
                stream = self._stream or self._open(idle_max, end)
                if stream is None:
                    failure = frozen(is_sent=True)
                else:
                    message = self._read(stream, end)
                    self._waited = 0.0
                    if not isinstance(message, Failure):
                        self._record(message)
                        return True
                    failure = message
            except TimeoutError:
                self._waited += time.monotonic() - started
                if until is not None and time.monotonic() >= until:
                    return False
                if self._waited < idle_max:
                    continue
                failure = idle_timeout(idle_max)
            except grpc.RpcError as error:
                failure = read_failure(error)
            if self._is_closed:
                break
            if self._monitor is not None and failure.is_timeout and failure.rejection is None:
                self._stalls = min(self._stalls + 1, STALLS_MAX)
            self._drop_stream()
            if self._connection is not None and failure.needs_new_connection:
                replace(self._link.transport, self._link.shared.endpoints, self._connection)
                left = idle_max if until is None else until - time.monotonic()
                wait_for_replacement(self._link.transport, self._connection, left)
            _io.pause(self._state.failed(failure, timeout))
            if until is not None and time.monotonic() >= until:
                return False
        return False

    def _open(self, timeout: float, end: float) -> _io.Stream | None:
        """Opens a stream, and waits until `end` for its first message. None: the endpoint is frozen."""
        transport = self._link.transport
        index, request = self._state.begin()
        connection = self._connection = transport.connections.current(index)
        stream = self._stream = transport.stream(connection, request)
        if self._is_closed:
            self._drop_stream()
            return None
        liveness = Liveness(transport, self._link.shared, connection, self._state.alternatives(), timeout)
        is_frozen = liveness.freezes_before([stream.first()], end - time.monotonic())
        return None if is_frozen or self._is_closed else stream

    def _read(self, stream: _io.Stream, end: float) -> Any:
        """Returns the next message, or a Failure. Raises grpc.RpcError, or TimeoutError at `end`."""
        monitor = self._monitor
        while True:
            until = end if monitor is None else min(end, monitor.due)
            try:
                message = stream.read(max(0.0, until - time.monotonic()))
                return Failure("the stream ended") if message is None else message
            except TimeoutError:
                if monitor is not None and monitor.is_silent(self._stalls):
                    return frozen(is_sent=True)
                if until == end:
                    raise

    def _record(self, message: Any) -> None:
        self._events.extend(self._state.record_message(message))
        if self._monitor is not None:
            self._monitor.note_message()
            self._stalls = max(0, self._stalls - 1)
        elif self._connection is not None:
            self._monitor = StreamMonitor(self._link.transport, self._link.shared, self._connection)

    def _drop_stream(self) -> None:
        stream, self._stream, self._monitor = self._stream, None, None
        if stream is None:
            return
        if self._process == this_process():
            stream.cancel()
        else:
            leak(stream)
