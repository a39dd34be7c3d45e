"""Fork safety: detects a forked child, and prevents forks during gRPC calls."""

from __future__ import annotations

import os
import threading
import time
from typing import Any, Callable, NewType

Process = NewType("Process", "tuple[int, int]")

# How long a fork waits for the calls of other threads, such as a lease keep-alive.
FORK_DELAY_SECONDS_MAX = 1.0

_forks = 0
# A child shares these connections with its parent. Finalizing them would close them for both.
_inherited: list[object] = []


class _Calls:
    """Counts blocking calls in flight. A fork in the middle of one can leave gRPC's state corrupt in the
    child, so a fork waits for them, and new calls wait for the fork. Streams never end by themselves: a fork
    cancels them, and their watches resume."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        # Calls take the lock directly, which is faster than through the condition.
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._count = 0
        self._streams: set[Any] = set()
        self._forking: set[int] = set()

    def begin(self) -> None:
        with self._lock:
            if self._forking:
                # Bounded, because another fork hook may itself make a call.
                self._changed.wait_for(lambda: not self._forking, FORK_DELAY_SECONDS_MAX)
            self._count += 1

    def track(self, start: Callable[[], Any], *, is_stream: bool = False) -> Any:
        """Starts a call that runs in the background, and counts it until it is done."""
        self.begin()
        try:
            call = start()
        except BaseException:
            self.end()
            raise
        if is_stream:
            with self._changed:
                self._streams.add(call)
                self._changed.notify_all()
        call.add_done_callback(self.end)
        return call

    def end(self, call: object = None) -> None:
        with self._lock:
            self._streams.discard(call)
            self._count = max(0, self._count - 1)
            if self._forking:
                self._changed.notify_all()

    def pause(self) -> None:
        until = time.monotonic() + FORK_DELAY_SECONDS_MAX
        while True:
            with self._changed:
                self._forking.add(threading.get_ident())
                self._changed.wait_for(lambda: self._streams or not self._count, until - time.monotonic())
                streams, self._streams = self._streams, set()
            if not streams:
                return
            for stream in streams:
                stream.cancel()

    def resume(self) -> None:
        with self._changed:
            self._forking.discard(threading.get_ident())
            self._changed.notify_all()


calls = _Calls()


def _enter_child() -> None:
    global _forks
    _forks += 1
    calls.reset()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=calls.pause, after_in_parent=calls.resume, after_in_child=_enter_child)


def this_process() -> Process:
    """Differs between a process and all its ancestors. Neither part suffices alone: process IDs are reused,
    and a fork in C code may skip Python's hooks."""
    return Process((os.getpid(), _forks))


def leak(inherited: object) -> None:
    """Keeps a gRPC object of the parent process from being finalized."""
    _inherited.append(inherited)
