"""Runs a load with `quorate bench`, or with the same generator for another store's protocol."""

import json
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

from harness.processes import cpu_seconds, output_of

WARMUP_MAX_SECONDS = 1


class Target(Protocol):
    """Running servers, and the generator for their protocol."""

    @property
    def pids(self) -> Sequence[int]: ...

    def bench(self, arguments: Sequence[str], keyspace: str) -> str:
        """Runs the generator, and returns its JSON output."""


@dataclass(frozen=True)
class ForeignTarget:
    """Servers that get their load from a command of `tests/bench/side-by-side`. They have no keyspaces."""

    generator: str
    command: str
    endpoints: Sequence[str]
    pids: Sequence[int]

    def bench(self, arguments: Sequence[str], keyspace: str) -> str:
        return output_of([self.generator, self.command, "--endpoints", ",".join(self.endpoints), *arguments])


class Result(NamedTuple):
    """The result of a load. `cpu_us` is per request, summed over the nodes."""

    requests: float
    errors: float
    per_second: float
    p50_us: float
    p99_us: float
    max_us: float
    cpu_us: float


@dataclass(frozen=True)
class Load:
    """The arguments of `quorate bench`. Values have 256 bytes unless `options` sets another size."""

    seconds: float = 1
    workload: str = "put"
    clients: int = 1
    depth: int = 256
    keyspace: str = "default"
    level: str = "linearizable"
    keys: int = 10_000
    warmup: bool = True
    options: tuple[str, ...] = ()

    def run(self, target: Target) -> Result:
        """Measures the load. Raises `BenchmarkError` if no request succeeds."""
        warmup = min(self.seconds / 4, WARMUP_MAX_SECONDS) if self.warmup else 0
        arguments = ["--workload", self.workload, "--level", self.level, "--keys", str(self.keys)]
        arguments += ["--clients", str(self.clients), "--depth", str(self.depth), *self.options]
        arguments += ["--duration", f"{self.seconds * 1e3:.0f}ms", "--warmup", f"{warmup * 1e3:.0f}ms"]
        began, cpu_before = time.monotonic(), sum(map(cpu_seconds, target.pids))
        report = json.loads(target.bench(arguments, self.keyspace))
        # The CPU time includes the warm-up, and the request count does not, so compare their rates.
        cores = (sum(map(cpu_seconds, target.pids)) - cpu_before) / (time.monotonic() - began)
        for error in report.get("error_messages", []):
            print(f"    {error['count']} failed: {error['message']}", file=sys.stderr)
        return Result(
            requests=report["ops"],
            errors=report["errors"],
            per_second=report["ops_per_s"],
            p50_us=report["latency_us"]["p50"],
            p99_us=report["latency_us"]["p99"],
            max_us=report["latency_us"]["max"],
            cpu_us=cores * 1e6 / report["ops_per_s"],
        )

    def with_options(self, *options: str) -> "Load":
        """Returns this load with further arguments."""
        return replace(self, options=(*self.options, *options))

    def fill(self, target: Target, *options: str) -> None:
        """Writes all keys of the load, at its level."""
        once = replace(self, seconds=0.1, workload="get", clients=1, depth=1, warmup=False)
        once.with_options("--load", "always", *options).run(target)
