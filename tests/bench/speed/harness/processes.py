"""Child processes: their lifetime, and their resource usage as Linux reports it."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

STOP_MAX_SECONDS = 60


class BenchmarkError(Exception):
    """A measurement failed, or its result was wrong."""


def output_of(command: Sequence[str]) -> str:
    """Runs a command and returns its standard output. Raises `BenchmarkError` if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchmarkError(f"failed to run `{' '.join(command)}`: {done.stderr[-500:].strip()}")
    return done.stdout


@contextmanager
def background(command: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command without output, and stops it on exit."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(STOP_MAX_SECONDS)
            except subprocess.TimeoutExpired:
                process.kill()


def wait_until(subject: str, condition: Callable[[], bool], max_seconds: float = 60) -> float:
    """Returns the seconds until the condition holds. Raises `BenchmarkError` after `max_seconds`."""
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > max_seconds:
            raise BenchmarkError(f"timed out after {max_seconds} s waiting for {subject}")
        time.sleep(0.1)
    return time.monotonic() - began


def cpu_seconds(pid: int) -> float:
    """Returns a process's CPU time, in user and kernel mode."""
    fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def memory_bytes(pid: int, *, peak: bool = False) -> int:
    """Returns a process's resident memory, or 0 if it has exited and was not yet waited for."""
    return _counter(f"/proc/{pid}/status", "VmHWM" if peak else "VmRSS") * 1024


def reset_peak_memory(pid: int) -> None:
    """Lowers a process's peak memory to its current usage."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def written_bytes(pid: int) -> int:
    """Returns the bytes that a process has written to block devices."""
    return _counter(f"/proc/{pid}/io", "write_bytes")


def _counter(path: str, name: str) -> int:
    lines = Path(path).read_text().splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith(name)), 0)
