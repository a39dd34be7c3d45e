"""I/O primitives for asyncio. `_sync/_io.py` has the blocking equivalents; all other code is shared."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Coroutine, Generator, Sequence
from concurrent.futures import Future
from typing import Any, Callable, Generic, TypeVar

import grpc
import grpc.aio

from .._addresses import lookup_seconds
from .._connections import Connection, Connections
from .._credentials import Metadata
from .._fork import Process, this_process
from .._options import Options
from .._responses import WatchEvent
from .._sync import _io as blocking

T = TypeVar("T")


class Transport:
    """Makes calls on a client's connections.

    grpc.aio has one polling thread per process. A fork does not copy it and grpc.aio does not restart it, so
    every call would hang in the child. The child uses gRPC's blocking API from threads instead.
    """

    # The process in which this library first used grpc.aio.
    _poller_process: Process | None = None

    def __init__(self, options: Options) -> None:
        self._options = options
        has_poller = Transport._poller_process in (None, this_process())
        self._blocking = None if has_poller else blocking.Transport(options)
        self.connections = (
            self._blocking.connections
            if self._blocking
            else Connections(options, grpc.aio, self._close_later)
        )
        self._closing: set[asyncio.Future[None]] = set()

    async def call(self, connection: Connection, request: Any, timeout: float, extra: Metadata = ()) -> Any:
        """Sends a request, or a health check for `b""`. Raises grpc.RpcError."""
        if self._blocking is not None:
            return await _from_thread(self._blocking.start(connection, request, timeout, extra))
        if connection.channel is None:
            timeout -= await self._prepare(connection, timeout)
        method = self.connections.begin_call(connection, type(request))
        try:
            # Cancelling this coroutine cancels the call.
            return await method(request, timeout=timeout, metadata=(*self._options.metadata, *extra))
        finally:
            self.connections.release(connection)

    def start(self, connection: Connection, request: Any, timeout: float, extra: Metadata = ()) -> Any:
        """Like `call`, but returns a future for `wait_any`."""
        future = asyncio.ensure_future(self.call(connection, request, timeout, extra))
        # asyncio would log the error of a call whose result is no longer needed.
        future.add_done_callback(lambda _: future.cancelled() or future.exception())
        return future

    start_detached = start

    async def stream(self, connection: Connection, request: Any) -> Stream:
        """Opens a server stream."""
        if self._blocking is not None:
            return Stream(_ThreadedCall(self._blocking.stream(connection, request)))
        if connection.channel is None:
            await self._prepare(connection, None)
        call = self.connections.begin_call(connection, type(request))(
            request, metadata=self._options.metadata
        )
        call.add_done_callback(lambda _: self.connections.release(connection))
        return Stream(call)

    async def close(self) -> None:
        """Closes all channels and cancels calls in flight."""
        if self._blocking is not None:
            self._blocking.close()
        for channel in self.connections.close():
            await channel.close()
        if self._closing:
            await asyncio.wait(self._closing)

    async def _prepare(self, connection: Connection, timeout: float | None) -> float:
        """Resolves the name of a connection that is about to open. Returns the seconds that it waited."""
        Transport._poller_process = this_process()
        started, lookup = time.monotonic(), self.connections.names[connection.index].look_up()
        if lookup is None:
            return 0.0
        await wait_any([_from_thread(lookup)], lookup_seconds(timeout))
        return time.monotonic() - started

    def _close_later(self, channel: grpc.aio.Channel) -> None:
        with contextlib.suppress(RuntimeError):  # The loop has ended.
            task = asyncio.get_running_loop().create_task(channel.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)


def _from_thread(source: Any) -> asyncio.Future[Any]:
    """Wraps a future that another thread completes. Cancellation is propagated."""
    loop = asyncio.get_running_loop()
    future = loop.create_future()

    def complete() -> None:
        if future.done():
            return
        if source.exception() is None:
            future.set_result(source.result())
        else:
            future.set_exception(source.exception())

    def notify(_: object) -> None:
        with contextlib.suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(complete)

    source.add_done_callback(notify)
    future.add_done_callback(lambda _: source.cancel())
    return future


class _ThreadedCall:
    """A blocking stream with the interface of a streaming call of grpc.aio."""

    def __init__(self, stream: blocking.Stream) -> None:
        self._stream = stream

    async def read(self) -> Any:
        message: Future[Any] = Future()
        message.set_running_or_notify_cancel()

        def receive() -> None:
            try:
                message.set_result(self._stream.read(None))
            except grpc.RpcError as error:
                message.set_exception(error)

        # Not in the loop's executor: idle watches would occupy all its threads.
        threading.Thread(target=receive, name="quorate-watch", daemon=True).start()
        return await _from_thread(message)

    def cancel(self) -> None:
        self._stream.cancel()


class Stream:
    """A stream of responses."""

    def __init__(self, call: Any) -> None:
        self._call = call
        self._reading: asyncio.Future[Any] | None = None

    def first(self) -> Any:
        """A future that is done once the first `read` would not wait."""
        return self._next_response()

    def _next_response(self) -> asyncio.Future[Any]:
        if self._reading is None:
            self._reading = asyncio.ensure_future(self._call.read())
        return self._reading

    async def read(self, timeout: float | None) -> Any:
        """Returns the next response, or None at the end of the stream.

        Raises grpc.RpcError, or TimeoutError, after which the stream remains usable.
        """
        reading = self._next_response()
        # Cancelling the caller must not cancel the stream.
        done, _ = await asyncio.wait({reading}, timeout=timeout)
        if not done:
            raise TimeoutError
        self._reading = None
        message = None if reading.cancelled() else reading.result()
        return None if message is grpc.aio.EOF else message

    def cancel(self) -> None:
        """Cancels the stream."""
        self._call.cancel()
        if self._reading is not None:
            self._reading.cancel()
            self._reading = None


class Background:
    """A background task that runs until it returns or is stopped."""

    def __init__(self, run: Callable[[Background], Coroutine[Any, Any, None]]) -> None:
        self._task = asyncio.ensure_future(run(self))

    async def pause(self, seconds: float) -> bool:
        """Sleeps within the task. Returns False if the task should stop."""
        await asyncio.sleep(max(0.0, seconds))
        return True

    def cancel(self) -> None:
        """Cancels the task without waiting for it."""
        self._task.cancel()

    async def stop(self) -> None:
        """Cancels the task and waits for it to finish."""
        self._task.cancel()
        await asyncio.wait({self._task})


class Wakeup:
    """Wakes one waiting task. Several calls of `set` may cause a single wakeup."""

    def __init__(self) -> None:
        self._future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def set(self) -> None:
        if not self._future.done():
            self._future.set_result(None)

    async def wait(self, timeout: float) -> None:
        """Waits up to `timeout` seconds, unless `set` was called since the last wait."""
        await wait_any([self._future], timeout)
        self._future = self._future.get_loop().create_future()


class Opening(Generic[T]):
    """A resource that is opened with `await`, or opened and closed with `async with`."""

    def __init__(self, begin: Coroutine[Any, Any, T]) -> None:
        self._begin = begin
        self._opened: Any = None

    def __await__(self) -> Generator[Any, None, T]:
        return self._begin.__await__()

    async def __aenter__(self) -> T:
        self._opened = await self._begin
        return self._opened  # type: ignore[no-any-return]

    async def __aexit__(self, *exception: object) -> None:
        await self._opened.__aexit__(*exception)


class Watching(Opening[T]):
    """An Opening for a watch, which `async for` can also open."""

    async def __aiter__(self) -> AsyncIterator[WatchEvent]:
        async with self as watch:
            async for event in watch:  # type: ignore[attr-defined]
                yield event


async def wait_any(futures: Sequence[Any], timeout: float) -> bool:
    """Waits until one of the futures is done. Returns False after `timeout` seconds."""
    done, _ = await asyncio.wait(futures, timeout=max(0.0, timeout), return_when=asyncio.FIRST_COMPLETED)
    return bool(done)


async def result(future: Any) -> Any:
    """Waits for a future of `Transport`. Raises grpc.RpcError."""
    return await future


async def call_back(callback: Callable[[T], object], argument: T) -> None:
    """Calls a function or coroutine function of the program."""
    returned = callback(argument)
    if inspect.isawaitable(returned):
        await returned


run_blocking = asyncio.to_thread
opening = Opening
watching = Watching
pause: Callable[[float], Awaitable[None]] = asyncio.sleep
