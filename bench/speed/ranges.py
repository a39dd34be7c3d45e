#!/usr/bin/env python3
"""Compares puts on an ordered keyspace split into 16 ranges with puts on a hash(16) keyspace.

    cargo build --release
    python3 bench/speed/ranges.py target/release/quorate [--seconds 4] [--rounds 5]

Three nodes, puts on streams. Both alternate; the medians of the rounds are compared.
"""

from harness.arguments import rounds_parser
from harness.cluster import local_cluster
from harness.load import Load, compare

RANGES = 16
KEYSPACES = {"hash": f"hash({RANGES})", "split": "ordered"}


def main() -> None:
    options = rounds_parser(__doc__, seconds=4, rounds=5).parse_args()
    loads = {name: Load(options.seconds, clients=4, depth=64, keyspace=name) for name in KEYSPACES}
    with local_cluster(options.binary) as cluster:
        for name, partitioning in KEYSPACES.items():
            cluster.create(name, "--mode", "strong", "--partitioning", partitioning, "--split", "by-hand")
            loads[name].run(cluster)
        for index in range(1, RANGES):
            boundary = loads["split"].keys * index // RANGES
            cluster.run("range", "split", f"bench/{boundary:012}", keyspace="split")
        compare(
            "put, 256 in flight", options.rounds, {name: load.on(cluster) for name, load in loads.items()}
        )


if __name__ == "__main__":
    main()
