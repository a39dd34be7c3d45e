"""A CPU limit for several processes together, which needs no cgroup."""

import os
import signal
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

# The period of the kernel's own limit for containers.
PERIOD_SECONDS = 0.1
POLL_SECONDS = 0.002


@contextmanager
def cpu_limit(pids: Sequence[int], cores: float) -> Iterator[None]:
    """Stops the processes whenever they have used their share of a period."""
    # The IDs that clock_getcpuclockid(3) returns on Linux.
    clocks = [~pid << 3 | 2 for pid in pids]
    done = threading.Event()

    def used() -> float:
        return sum(map(time.clock_gettime, clocks))

    def send(number: signal.Signals) -> None:
        for pid in pids:
            os.kill(pid, number)

    def enforce() -> None:
        with suppress(PermissionError):
            os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
        share, allowed = cores * PERIOD_SECONDS, used()
        while not done.is_set():
            end = time.monotonic() + PERIOD_SECONDS
            # Unused time is lost, and an excess costs at most half of the next share.
            allowed = min(max(allowed, used() - share / 2), used()) + share
            send(signal.SIGCONT)
            while time.monotonic() < end and used() < allowed:
                time.sleep(POLL_SECONDS)
            if time.monotonic() < end:
                send(signal.SIGSTOP)
                time.sleep(max(0.0, end - time.monotonic()))
        send(signal.SIGCONT)

    thread = threading.Thread(target=enforce)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
