#!/usr/bin/env python3
"""Compares the speed of the eventual and strong stores: three nodes, 256-byte values, in one run.

    cargo build --profile dist
    python3 bench/speed/eventual.py target/dist/quorate [--seconds 5] [--rounds 3]

Workloads alternate, so that background load affects them equally; the medians of the rounds
are compared. CPU time is per operation, summed over the nodes; on a busy machine it is more reliable
than throughput. The last lines compare puts at eventual:one before and while one node is stopped
(SIGSTOP); clients use the other two nodes.
"""

import os
import signal
import time
from dataclasses import replace

from harness.arguments import rounds_parser
from harness.cluster import Cluster, local_cluster
from harness.load import Load, Result, compare

WORKLOADS = [
    # Name, workload, clients, requests in flight per client (1: unary), eventual levels.
    ("put, 1 client", "put", 1, 1, ["eventual:one"]),
    ("put, 64 unary", "put", 64, 1, ["eventual:one", "eventual:quorum"]),
    ("put, 256 in flight", "put", 4, 64, ["eventual:one", "eventual:quorum"]),
    ("get, 64 unary", "get", 64, 1, ["eventual:one"]),
    ("get, 256 in flight", "get", 4, 64, ["eventual:one"]),
]


def compare_levels(cluster: Cluster, seconds: float, rounds: int) -> None:
    """Compares each workload at eventual levels with the same workload at linearizable."""
    for name, workload, clients, depth, levels in WORKLOADS:
        strong = Load(seconds, workload, clients, depth)
        loads = [strong, *(replace(strong, keyspace="speed", level=level) for level in levels)]
        compare(name, rounds, {load.level: load.on(cluster) for load in loads})


def pause_one(cluster: Cluster, seconds: float, rounds: int) -> None:
    """Puts at eventual:one through two nodes, with the third node running and with it stopped."""
    *others, paused = cluster.nodes
    load = Load(seconds, clients=64, depth=1, keyspace="speed", level="eventual:one")
    puts = load.on(replace(cluster, nodes=others))

    def stopped() -> Result:
        os.kill(paused.pid, signal.SIGSTOP)
        try:
            return puts()
        finally:
            os.kill(paused.pid, signal.SIGCONT)
            # Wait for the node to catch up.
            time.sleep(seconds)

    compare("put, eventual:one", rounds, {"all nodes up": puts, "one stopped": stopped})


def main() -> None:
    parser = rounds_parser(__doc__, seconds=5, rounds=3)
    parser.add_argument("--only", choices=["compare", "pause"])
    options = parser.parse_args()
    with local_cluster(options.binary) as cluster:
        cluster.create("speed", "--mode", "eventual")
        if options.only != "pause":
            compare_levels(cluster, options.seconds, options.rounds)
        if options.only != "compare":
            pause_one(cluster, options.seconds, options.rounds)


if __name__ == "__main__":
    main()
