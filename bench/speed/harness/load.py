"""Runs `quorate bench`, and compares loads in alternating rounds."""

import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from harness.cluster import Cluster

WARMUP_MAX_SECONDS = 1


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

    seconds: float
    workload: str = "put"
    clients: int = 1
    depth: int = 256
    keyspace: str = "default"
    level: str = "linearizable"
    keys: int = 10_000
    warmup: bool = True
    options: tuple[str, ...] = ()

    def run(self, cluster: Cluster) -> Result:
        """Measures the load. Raises `BenchmarkError` if no request succeeds."""
        warmup = min(self.seconds / 4, WARMUP_MAX_SECONDS) if self.warmup else 0
        arguments = ["--workload", self.workload, "--level", self.level, "--keys", str(self.keys)]
        arguments += ["--clients", str(self.clients), "--depth", str(self.depth), *self.options]
        arguments += ["--duration", f"{self.seconds * 1e3:.0f}ms", "--warmup", f"{warmup * 1e3:.0f}ms"]
        began, cpu_before = time.monotonic(), cluster.cpu_seconds()
        report = json.loads(cluster.run("bench", *arguments, keyspace=self.keyspace))
        # The CPU time includes the warm-up, and the request count does not, so compare their rates.
        cores = (cluster.cpu_seconds() - cpu_before) / (time.monotonic() - began)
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

    def on(self, cluster: Cluster) -> Callable[[], Result]:
        """Binds the load to a cluster, for `compare`."""
        return lambda: self.run(cluster)


def paired_ratio(values: Sequence[float], baselines: Sequence[float]) -> str:
    """Formats the geometric mean of the rounds' ratios, with its standard error.

    A round's two values are measured seconds apart, so their ratio cancels the machine's drift.
    """
    logs = [math.log(value / baseline) for value, baseline in zip(values, baselines, strict=True)]
    ratio = math.exp(statistics.mean(logs))
    if len(logs) == 1:
        return f"{ratio:.2f}x"
    return f"{ratio:.2f}x ±{ratio * statistics.stdev(logs) / math.sqrt(len(logs)):.2f}"


def compare(name: str, rounds: int, variants: Mapping[str, Callable[[], Result]]) -> None:
    """Runs the variants in turns, and prints their medians with the ratios to the first variant."""
    runs: dict[str, list[Result]] = {variant: [] for variant in variants}
    for _ in range(rounds):
        for variant, measure in variants.items():
            runs[variant].append(measure())
    base = list(zip(*next(iter(runs.values())), strict=True))
    for variant, results in runs.items():
        columns = list(zip(*results, strict=True))
        own = Result(*map(statistics.median, columns))
        ratios = {
            field: paired_ratio(columns[index], base[index])
            for index, field in enumerate(Result._fields)
            if field != "errors"
        }
        print(
            f"{name:20} {variant:16} {own.per_second:8.0f}/s ({ratios['per_second']})  "
            f"p50 {own.p50_us:6.0f} us ({ratios['p50_us']})  "
            f"p99 {own.p99_us:7.0f} us ({ratios['p99_us']})  "
            f"cpu {own.cpu_us:6.1f} us ({ratios['cpu_us']})  "
            f"errors {sum(result.errors for result in results):.0f}",
            flush=True,
        )
