#!/usr/bin/env python3
"""Compares loads between two versions of the binary, on three nodes each, in turns.

    cargo build --profile dist
    python3 bench/speed/versions.py OLD target/dist/quorate [--seconds 4] [--rounds 5] [--ycsb]
        [--levels] [--etcd-benchmark TOOL]

One cluster is idle while the other is measured. Ratios are computed within a round. Build both binaries
with the same profile. The two measurements of a load are seconds apart, so this resolves smaller differences
than `goals.py` does on a noisy machine.
"""

import statistics

from harness import etcd
from harness.arguments import executable, rounds_parser
from harness.cluster import Cluster, local_cluster
from harness.load import Load, compare, paired_ratio
from report import ycsb

KEYSPACE = "versions"
LOADS = [
    ("put, 64 unary", "put", 64, 1),
    ("put, 256 in flight", "put", 4, 64),
    ("get, 64 unary", "get", 64, 1),
]
LEVELS = ["linearizable", "eventual:one", "eventual:quorum", "eventual:all", "linearizable@2s > eventual:one"]


def level_loads(seconds: float) -> dict[str, Load]:
    """Returns gets and puts at each level of `default`, and at a quorum of an `eventual` keyspace. The
    linearizable loads come first, while no key has eventual writes."""
    targets = [("default", level) for level in LEVELS] + [("eventual", "eventual:quorum")]
    return {
        f"{keyspace} {workload} {level}": Load(seconds, workload, keyspace=keyspace, level=level)
        for keyspace, level in targets
        for workload in ("get", "put")
    }


def compare_etcd_api(tool: str, requests: int, rounds: int, old: Cluster, new: Cluster) -> None:
    """Runs etcd's benchmark against both clusters in turns, and prints the median throughputs."""
    for cluster in (old, new):
        etcd.prepare(cluster.etcd_endpoints)
    for name, workload in [("etcd's API, reads", etcd.READS), ("etcd's API, puts", etcd.PUTS)]:
        rates = [
            [etcd.benchmark(tool, cluster.etcd_endpoints, workload, requests) for cluster in (old, new)]
            for _ in range(rounds)
        ]
        before, after = zip(*rates, strict=True)
        print(f"{name:20} {'old':16} {statistics.median(before):8.0f}/s")
        print(f"{name:20} {'new':16} {statistics.median(after):8.0f}/s ({paired_ratio(after, before)})")


def main() -> None:
    parser = rounds_parser(__doc__, seconds=4, rounds=5)
    parser.add_argument("new", type=executable)
    parser.add_argument("--ycsb", action="store_true", help="also compare YCSB A, B and C at each level")
    parser.add_argument("--levels", action="store_true", help="also compare gets and puts at each level")
    parser.add_argument("--etcd-benchmark", type=executable, help="also compare with etcd's tools/benchmark")
    options = parser.parse_args()
    loads = {
        name: Load(options.seconds, workload, clients, depth, KEYSPACE)
        for name, workload, clients, depth in LOADS
    }
    with local_cluster(options.binary, client=options.new) as old, local_cluster(options.new) as new:
        if options.etcd_benchmark:
            requests = etcd.requests_for(options.seconds)
            compare_etcd_api(options.etcd_benchmark, requests, options.rounds, old, new)
        for cluster in (old, new):
            cluster.create(KEYSPACE, "--mode", "strong")
            if options.levels:
                cluster.create("eventual", "--mode", "eventual")
            if options.ycsb:
                ycsb.preload(cluster)
        if options.ycsb:
            loads = ycsb.loads(options.seconds) | loads
        if options.levels:
            loads = level_loads(options.seconds) | loads
        for name, load in loads.items():
            compare(name, options.rounds, {"old": load.on(old), "new": load.on(new)})


if __name__ == "__main__":
    main()
