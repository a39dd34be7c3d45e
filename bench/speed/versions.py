#!/usr/bin/env python3
"""Compares single puts and gets between two versions of the binary, on three nodes each, in turns.

    cargo build --profile dist
    python3 bench/speed/versions.py OLD target/dist/quorate [--seconds 4] [--rounds 5]

One cluster is idle while the other is measured. The medians of the rounds are compared. Build both binaries
with the same profile.
"""

import argparse

from eventual import Cluster
from planes import bench, compare

KEYSPACE = "versions"
LOADS = [("put, 64 unary", "put", 64, 1), ("put, 256 in flight", "put", 4, 64), ("get, 64 unary", "get", 64, 1)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--seconds", type=int, default=4, help="duration of each measurement")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    clusters = {}
    try:
        for name in ("old", "new"):
            clusters[name] = Cluster(getattr(options, name), options.seconds)
            clusters[name].run(clusters[name].nodes, ["keyspace", "create", KEYSPACE, "--mode", "strong"])
        for load, workload, clients, depth in LOADS:
            kinds = {
                name: lambda cluster=cluster: bench(cluster, KEYSPACE, workload, clients, depth)
                for name, cluster in clusters.items()
            }
            compare(load, options.rounds, kinds)
    finally:
        for cluster in clusters.values():
            cluster.stop()


if __name__ == "__main__":
    main()
