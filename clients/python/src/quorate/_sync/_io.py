"""Blocking I/O primitives. `aio/_io.py` has the asyncio equivalents; all other code is shared."""

from __future__ import annotations

import contextlib
import inspect
import queue
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, wait
from typing import Any, Callable, TypeVar

import grpc

from .._addresses import lookup_seconds
from .._connections import Connection, Connections
from .._credentials import Metadata
from .._errors import InvalidError
from .._fork import calls
from .._options import Options

T = TypeVar("T")

# The maximum number of buffered responses per stream.
STREAM_WAITING_MAX = 2


class Transport:
    """Makes calls on a client's connections."""

    def __init__(self, options: Options) -> None:
        self._options = options
        self.connections = Connections(options, grpc, _close_in_background)

    def call(self, connection: Connection, request: Any, timeout: float) -> Any:
        """Sends a request, or a health check for `b""`. Raises grpc.RpcError."""
        calls.begin()
        try:
            if connection.channel is None:
                timeout -= self._look_up(connection, timeout)
            method = self.connections.begin_call(connection, type(request))
            try:
                return method(request, timeout=timeout, metadata=self._options.metadata)
            finally:
                self.connections.release(connection)
        finally:
            calls.end()

    def start(self, connection: Connection, request: Any, timeout: float, extra: Metadata = ()) -> Any:
        """Like `call`, but returns a future for `wait_any`. Sends the `extra` metadata too."""
        return calls.track(lambda: self._start(connection, request, timeout, extra))

    def start_detached(self, connection: Connection, request: Any, timeout: float) -> Any:
        """Like `start`, but the caller does not wait for the lookup of a name."""
        future: Future[Any] = Future()

        def run() -> None:
            try:
                future.set_result(self.call(connection, request, timeout))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=run, name="quorate-replace", daemon=True).start()
        return future

    def stream(self, connection: Connection, request: Any) -> Stream:
        """Opens a server stream."""
        return Stream(calls.track(lambda: self._start(connection, request, None), is_stream=True))

    def close(self) -> None:
        """Closes all channels and cancels calls in flight."""
        for channel in self.connections.close():
            channel.close()

    def _start(
        self, connection: Connection, request: Any, timeout: float | None, extra: Metadata = ()
    ) -> Any:
        """Starts a call, which is a stream if it has no timeout."""
        waited = self._look_up(connection, timeout) if connection.channel is None else 0.0
        connections, metadata = self.connections, (*self._options.metadata, *extra)
        method = connections.begin_call(connection, type(request))
        try:
            if timeout is None:
                call = method(request, metadata=metadata)
            else:
                call = method.future(request, timeout=timeout - waited, metadata=metadata)
        except BaseException:
            connections.release(connection)
            raise
        call.add_done_callback(lambda _: connections.release(connection))
        return call

    def _look_up(self, connection: Connection, timeout: float | None) -> float:
        """Resolves the name of a connection that is about to open. Returns the seconds that it waited."""
        started, lookup = time.monotonic(), self.connections.names[connection.index].look_up()
        if lookup is None:
            return 0.0
        wait([lookup], lookup_seconds(timeout))
        return time.monotonic() - started


def _close_in_background(channel: grpc.Channel) -> None:
    """Closing waits for the channel's own thread, which may be the caller."""

    def close() -> None:
        calls.begin()
        try:
            channel.close()
        finally:
            calls.end()

    with contextlib.suppress(RuntimeError):  # The interpreter is exiting.
        threading.Thread(target=close, name="quorate-close", daemon=True).start()


class Stream:
    """A stream of responses. gRPC's iterator has no timeout, so a background thread reads it."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._responses: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._capacity = threading.Semaphore(STREAM_WAITING_MAX)
        self._is_cancelled = False
        self._first: Future[None] = Future()
        threading.Thread(target=self._receive, name="quorate-watch", daemon=True).start()

    def _receive(self) -> None:
        last: Any = None
        try:
            for response in self._call:
                self._capacity.acquire()
                if self._is_cancelled:
                    return
                self._put(response)
        except grpc.RpcError as error:
            last = error
        self._put(last)

    def _put(self, response: Any) -> None:
        self._responses.put(response)
        if not self._first.done():
            self._first.set_result(None)

    def first(self) -> Any:
        """A future that is done once the first `read` would not wait."""
        return self._first

    def read(self, timeout: float | None) -> Any:
        """Returns the next response, or None at the end of the stream.

        Raises grpc.RpcError, or TimeoutError, after which the stream remains usable.
        """
        try:
            response = self._responses.get(timeout=timeout)
        except queue.Empty:
            raise TimeoutError from None
        if isinstance(response, grpc.RpcError):
            raise response
        self._capacity.release()
        return response

    def cancel(self) -> None:
        """Cancels the stream."""
        self._is_cancelled = True
        self._call.cancel()
        self._capacity.release()


class Background:
    """A background task that runs until it returns or is stopped."""

    def __init__(self, run: Callable[[Background], None]) -> None:
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=run, args=[self], name="quorate-background", daemon=True)
        self._thread.start()

    def pause(self, seconds: float) -> bool:
        """Sleeps within the task. Returns False if the task should stop."""
        return not self._stopped.wait(max(0.0, seconds))

    def cancel(self) -> None:
        """Stops the task at its next pause, without waiting for it."""
        self._stopped.set()

    def stop(self) -> None:
        """Stops the task and waits for its in-flight request to finish."""
        self._stopped.set()
        if self._thread is not threading.current_thread():
            self._thread.join()


class Wakeup:
    """Wakes one waiting task. Several calls of `set` may cause a single wakeup."""

    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def wait(self, timeout: float) -> None:
        """Waits up to `timeout` seconds, unless `set` was called since the last wait."""
        self._event.wait(timeout)
        self._event.clear()


def call_back(callback: Callable[[T], object], argument: T) -> None:
    """Calls a function of the program."""
    if inspect.iscoroutinefunction(callback):
        raise InvalidError("on_change", "a coroutine function requires quorate.aio")
    callback(argument)


def run_blocking(function: Callable[..., T], *arguments: Any) -> T:
    """Calls a function that does file I/O."""
    return function(*arguments)


def wait_any(futures: Sequence[Any], timeout: float) -> bool:
    """Waits until one of the futures is done. Returns False after `timeout` seconds."""
    is_done = threading.Event()
    for future in futures:
        future.add_done_callback(lambda _: is_done.set())
    return is_done.wait(max(0.0, timeout))


def result(future: Any) -> Any:
    """Waits for a future of `Transport`. Raises grpc.RpcError."""
    return future.result()


def opening(opened: T) -> T:
    """Returns its argument: the blocking API opens resources eagerly."""
    return opened


watching = opening
pause = time.sleep
