#!/usr/bin/env python3
"""Measures the impact on clients of splitting a range and merging it again.

    cargo build --release
    python3 tests/bench/speed/split.py target/release/quorate [--rate 500] [--keys 100000] [--times 9]

Three nodes hold one range. Clients write at a steady rate, first as a baseline, then while the range
is split repeatedly, then while the parts are merged. The slowest put shows how long keys were unavailable.
With --in-turns each split is merged before the next one, so that merged ranges are split again.
"""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from harness.arguments import script_parser
from harness.cluster import local_cluster
from harness.load import Load, Result
from harness.processes import BenchmarkError

SECONDS = 3
KEYSPACE = "split"


def report(name: str, puts: Result) -> float:
    """Prints a result, and returns its longest latency in milliseconds."""
    print(
        f"{name:8} {puts.requests:6} puts, {puts.errors} failed  p50 {puts.p50_us / 1e3:6.1f} ms  "
        f"p99 {puts.p99_us / 1e3:6.1f} ms  max {puts.max_us / 1e3:6.1f} ms",
        flush=True,
    )
    return puts.max_us / 1e3


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--rate", type=int, default=500, help="puts per second")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--times", type=int, default=9, help="number of splits and merges")
    parser.add_argument("--in-turns", action="store_true")
    options = parser.parse_args()
    size = ("--value-bytes", "1024")
    filling = Load(20, clients=32, depth=16, keyspace=KEYSPACE, keys=options.keys, options=size)
    steady = replace(filling, seconds=SECONDS, depth=1, options=(*size, "--rate", str(options.rate)))
    parts = options.times + 1
    boundaries = [f"bench/{options.keys * index // parts:012}" for index in range(1, parts)]
    longest: dict[str, list[float]] = {"calm": [], "split": [], "merge": []}
    steps = [(change, boundary) for change in longest for boundary in boundaries]
    if options.in_turns:
        steps.sort(key=lambda step: step[1])
    with local_cluster(options.binary) as cluster, ThreadPoolExecutor() as pool:
        cluster.create(KEYSPACE, "--mode", "strong", "--split", "by-hand")
        # Most values are overwritten and kept as history.
        report("filling", filling.run(cluster))
        for change, boundary in steps:
            running = pool.submit(steady.run, cluster)
            if change != "calm":
                # Puts are measured only after the warm-up.
                time.sleep(SECONDS / 3)
                cluster.run("range", change, boundary, keyspace=KEYSPACE)
                if running.done():
                    raise BenchmarkError(f"a {change} took longer than the puts")
            longest[change].append(report(change, running.result()))
    for change, found in longest.items():
        print(f"{change:8} slowest: median {statistics.median(found):.0f} ms, at most {max(found):.0f} ms")


if __name__ == "__main__":
    main()
