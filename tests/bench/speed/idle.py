#!/usr/bin/env python3
"""Measures the cost of idle ranges on three nodes.

cargo build --release
python3 tests/bench/speed/idle.py target/release/quorate [--ranges 10000] [--mode strong]
"""

import time
from collections.abc import Iterator

from harness.arguments import count, script_parser
from harness.cluster import Cluster, local_cluster
from harness.processes import memory_bytes

# A new range ticks for a few seconds. Larger batches would delay heartbeats on two cores.
STEP_RANGES = 100
STEP_SECONDS = 1.5
SECONDS = 8


def add_ranges(cluster: Cluster, ranges: int, mode: str) -> Iterator[int]:
    """Creates empty ranges in steps, and yields their number after each step."""
    for present in range(0, ranges, STEP_RANGES):
        step = min(STEP_RANGES, ranges - present)
        cluster.create(f"idle-{present}", "--mode", mode, "--partitioning", f"hash({step})")
        time.sleep(STEP_SECONDS)
        yield present + step


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--ranges", type=count, default=10_000)
    parser.add_argument("--mode", default="strong")
    options = parser.parse_args()
    with local_cluster(options.binary) as cluster:
        began = time.monotonic()
        for ranges in add_ranges(cluster, options.ranges, options.mode):
            if ranges in (1000, 5000, options.ranges):
                time.sleep(SECONDS)
                before = cluster.cpu_seconds()
                time.sleep(SECONDS)
                cores = (cluster.cpu_seconds() - before) / SECONDS / len(cluster.nodes)
                memory = max(memory_bytes(node.pid) for node in cluster.nodes) / 1e6
                after = time.monotonic() - began
                print(f"{ranges} ranges, {after:.0f} s: {memory:.0f} MB, {cores:.2f} cores/node", flush=True)


if __name__ == "__main__":
    main()
