"""I/O primitives for asyncio. `_sync/_io.py` has the blocking equivalents; all other code is shared."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
from collections.abc import AsyncIterator, Awaitable, Coroutine, Generator, Sequence
from concurrent.futures import Future
from typing import Any, Callable, Generic, TypeVar

import grpc
import grpc.aio

from .._calls import CALLS, HEALTH_CHECK
from .._errors import ClientError
from .._fork import Process, this_process
from .._options import CHANNEL_OPTIONS, Options
from .._responses import WatchEvent
from .._sync import _io as blocking

T = TypeVar("T")


class Transport:
    """A client's gRPC channels, opened lazily.

    grpc.aio has one polling thread per process. A fork does not copy it and grpc.aio does not restart it, so
    every call would hang in the child. The child uses gRPC's blocking API from threads instead.
    """

    # The process in which this library first used grpc.aio.
    _poller_process: Process | None = None

    def __init__(self, options: Options) -> None:
        self._options = options
        self._channels: dict[tuple[int, object], grpc.aio.Channel] = {}
        self._is_closed = False
        has_poller = Transport._poller_process in (None, this_process())
        self._blocking = None if has_poller else blocking.Transport(options)

    async def call(self, index: int, request: Any, timeout: float) -> Any:
        """Sends a request to an endpoint. Raises grpc.RpcError."""
        return await self.start(index, request, timeout)

    def start(self, index: int, request: Any, timeout: float) -> Any:
        """Like `call`, but returns a future for `wait_any`."""
        if self._blocking is not None:
            return _from_thread(self._blocking.start(index, request, timeout))
        path, response = CALLS[type(request)]
        method = self._channel(index).unary_unary(
            path,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response.FromString,
        )
        return _as_future(method(request, timeout=timeout, metadata=self._options.metadata))

    def probe(self, index: int, timeout: float) -> Any:
        """Sends a health check, and returns its future."""
        if self._blocking is not None:
            return _from_thread(self._blocking.probe(index, timeout))
        return _as_future(self._channel(index).unary_unary(HEALTH_CHECK)(b"", timeout=timeout))

    def stream(self, index: int, request: Any) -> Stream:
        """Opens a server stream."""
        if self._blocking is not None:
            return Stream(_ThreadedCall(self._blocking.stream(index, request)))
        path, response = CALLS[type(request)]
        method = self._channel(index).unary_stream(
            path,
            request_serializer=type(request).SerializeToString,
            response_deserializer=response.FromString,
        )
        return Stream(method(request, metadata=self._options.metadata))

    async def close(self) -> None:
        """Closes all channels and cancels calls in flight."""
        self._is_closed = True
        if self._blocking is not None:
            self._blocking.close()
        channels, self._channels = self._channels, {}
        for channel in channels.values():
            await channel.close()

    def _channel(self, index: int) -> grpc.aio.Channel:
        if self._is_closed:
            raise ClientError("the client is closed")
        target, credentials = self._options.target(index)
        if (index, credentials) not in self._channels:
            Transport._poller_process = this_process()
            self._channels[index, credentials] = (
                grpc.aio.insecure_channel(target, options=CHANNEL_OPTIONS)
                if credentials is None
                else grpc.aio.secure_channel(target, credentials, options=CHANNEL_OPTIONS)
            )
        return self._channels[index, credentials]


def _as_future(call: Any) -> asyncio.Future[Any]:
    """A call of grpc.aio as a future. Cancelling it cancels the call."""
    future: asyncio.Future[Any] = asyncio.ensure_future(call)
    future.add_done_callback(lambda _: call.cancel())
    return future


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
