#!/usr/bin/env python3
"""Profiles the loads of the performance goals, and prints the CPU time per request of each component.

    bench/speed/components.py target/release/quorate [--etcd-benchmark TOOL] [--seconds 3] [--rounds 3]

Needs `perf`, permission to sample the whole machine, and a binary with symbols. Nothing else should be
running. Prints a Markdown table of medians in microseconds, summed over all cores.
"""

import statistics
import time
from collections import Counter
from collections.abc import Callable
from functools import partial

from harness import etcd, perf
from harness.arguments import executable, rounds_parser
from harness.cluster import Cluster, local_cluster
from harness.load import Load

# Prepares a new cluster, and returns the load, which returns its number of requests.
Setup = Callable[[Cluster], Callable[[], float]]


def native(
    seconds: float, level: str, options: str, cluster: Cluster, *, depth: int = Load.depth
) -> Callable[[], float]:
    """Prepares puts into a new keyspace with these options, with `depth` requests in flight."""
    cluster.create("profile", *options.split())
    # Let the new ranges settle after their elections.
    time.sleep(seconds / 2)
    load = Load(seconds, keyspace="profile", level=level, depth=depth, warmup=False)
    return lambda: load.run(cluster).requests


def through_etcd(seconds: float, tool: str, workload: list[str], cluster: Cluster) -> Callable[[], float]:
    """Prepares a workload of etcd's benchmark."""
    etcd.prepare(cluster.etcd_endpoints)
    requests = etcd.requests_for(seconds)

    def run() -> float:
        etcd.benchmark(tool, cluster.etcd_endpoints, workload, requests)
        return requests

    return run


def measure(binary: str, setup: Setup) -> Counter[str]:
    """Returns the nanoseconds per request of each component, and their `total`."""
    with local_cluster(binary) as cluster:
        load = setup(cluster)
        with perf.recording(cluster.dir / "perf.data") as nanoseconds:
            requests = load()
    nanoseconds["total"] = nanoseconds.total()
    return Counter({name: round(time / requests) for name, time in nanoseconds.items()})


def main() -> None:
    parser = rounds_parser(__doc__, seconds=3, rounds=3)
    parser.add_argument("--etcd-benchmark", type=executable, help="a build of etcd's tools/benchmark")
    options = parser.parse_args()
    puts = partial(native, options.seconds)
    setups: dict[str, Setup] = {
        "one range": partial(puts, "linearizable", "--split by-hand"),
        "`hash(16)`": partial(puts, "linearizable", "--partitioning hash(16)"),
        "the same, 512 in flight": partial(puts, "linearizable", "--partitioning hash(16)", depth=512),
        "`hash(256)`": partial(puts, "linearizable", "--partitioning hash(256)"),
        "`mixed`, `eventual:one`": partial(puts, "eventual:one", "--mode mixed"),
        "`eventual`, `eventual:one`": partial(puts, "eventual:one", "--mode eventual"),
    }
    if options.etcd_benchmark:
        tool = partial(through_etcd, options.seconds, options.etcd_benchmark)
        setups["etcd's benchmark, puts"] = partial(tool, etcd.PUTS)
        setups["etcd's benchmark, reads"] = partial(tool, etcd.READS)
    rounds = [
        {name: measure(options.binary, setup) for name, setup in setups.items()}
        for _ in range(options.rounds)
    ]
    columns = ["total", *perf.COMPONENTS]
    print(f"| load | {' | '.join(columns)} |\n|{' --- |' * (len(columns) + 1)}")
    for name in setups:
        medians = [statistics.median(one[name][column] for one in rounds) / 1e3 for column in columns]
        print(f"| {name} | {' | '.join(f'{median:.0f}' for median in medians)} |")


if __name__ == "__main__":
    main()
