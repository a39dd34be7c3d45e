"""Samples the whole machine with `perf`, and attributes CPU time to components by symbol."""

import re
import subprocess
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness.processes import BenchmarkError, output_of

SAMPLE_NANOSECONDS = 1_000_000
# Patterns for `THREAD ADDRESS SYMBOL`. The first match wins. Callees such as `memmove` and the allocator
# count as "other", regardless of their caller. Inlined code counts for the function that contains it.
COMPONENTS = {
    "idle": re.compile(r"^swapper"),
    "etcd's tool": re.compile(r"^\S*benchmark"),
    "kernel": re.compile(r" ffff[0-9a-f]{12}\b"),
    "openraft": re.compile(r" [0-9a-f]{4,} <*openraft"),
    "gRPC": re.compile(r" [0-9a-f]{4,} <*(h2|hyper|tonic|http)\w*::"),
    "tokio": re.compile(r" [0-9a-f]{4,} <*(tokio|mio|futures)\w*::"),
    "Quorate": re.compile(r"quorate_"),
    "other": re.compile(""),
}


def component_of(sample: str) -> str:
    """Classifies a line of `perf script -F comm,ip,sym`."""
    return next(name for name, pattern in COMPONENTS.items() if pattern.search(sample.strip()))


@contextmanager
def recording(path: Path) -> Iterator[Counter[str]]:
    """Records to `path`. On exit, the result holds the nanoseconds of each component.

    Raises `BenchmarkError` if `perf` is missing or may not sample the whole machine.
    """
    nanoseconds: Counter[str] = Counter()
    command = ["perf", "record", "--all-cpus", "--event=cpu-clock", f"--count={SAMPLE_NANOSECONDS}"]
    # `perf` starts its child once it is sampling, and stops when the child exits.
    command += ["--quiet", f"--output={path}", "--", "sh", "-c", "echo; exec cat"]
    try:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    except FileNotFoundError:
        raise BenchmarkError("failed to run `perf`: install linux-perf") from None
    with process:
        if not process.stdout or not process.stdout.readline():
            raise BenchmarkError("failed to start `perf record`: run as root")
        yield nanoseconds
    for sample in output_of(["perf", "script", f"--input={path}", "--fields=comm,ip,sym"]).splitlines():
        nanoseconds[component_of(sample)] += SAMPLE_NANOSECONDS
