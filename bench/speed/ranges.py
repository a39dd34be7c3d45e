#!/usr/bin/env python3
"""Compares puts on an ordered keyspace split into 16 ranges with puts on a hash(16) keyspace.

    cargo build --release
    python3 bench/speed/ranges.py target/release/quorate [--seconds 4] [--rounds 5]

Three nodes, puts on streams. Both alternate; the medians of the rounds are compared.
"""

import argparse
import json

from eventual import Cluster
from planes import KEYS, bench, compare

RANGES = 16
KEYSPACES = {"hash": f"hash({RANGES})", "split": "ordered"}


def keys(cluster, keyspace):
    scan = ["--keyspace", keyspace, "scan", "--keys-only", "--limit", KEYS]
    rows = [json.loads(line) for line in cluster.run(cluster.nodes, scan).splitlines()]
    return [row["key"] for row in rows if "key" in row]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=4, help="duration of each measurement")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    cluster = Cluster(options.binary, options.seconds)
    try:
        for name, partitioning in KEYSPACES.items():
            create = ["keyspace", "create", name, "--mode", "strong", "--partitioning", partitioning]
            cluster.run(cluster.nodes, create)
            bench(cluster, name, "put", 4, 64)
        present = keys(cluster, "split")
        for at in range(1, RANGES):
            border = present[len(present) * at // RANGES]
            cluster.run(cluster.nodes, ["--keyspace", "split", "range", "split", border])
        kinds = {name: lambda name=name: bench(cluster, name, "put", 4, 64) for name in KEYSPACES}
        compare("put, 256 in flight", options.rounds, kinds)
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
