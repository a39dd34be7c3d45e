#!/usr/bin/env python3
"""Compares loads between two versions of the binary, on three nodes each, in turns.

    cargo build --profile dist
    python3 bench/speed/versions.py OLD target/dist/quorate [--seconds 4] [--rounds 5] [--ycsb]

One cluster is idle while the other is measured. Ratios are computed within a round. Build both binaries
with the same profile. The two measurements of a load are seconds apart, so this resolves smaller differences
than `goals.py` does on a noisy machine.
"""

from harness.arguments import executable, rounds_parser
from harness.cluster import local_cluster
from harness.load import Load, compare
from report import ycsb

KEYSPACE = "versions"
LOADS = [
    ("put, 64 unary", "put", 64, 1),
    ("put, 256 in flight", "put", 4, 64),
    ("get, 64 unary", "get", 64, 1),
]


def main() -> None:
    parser = rounds_parser(__doc__, seconds=4, rounds=5)
    parser.add_argument("new", type=executable)
    parser.add_argument("--ycsb", action="store_true", help="also compare YCSB A, B and C at each level")
    options = parser.parse_args()
    loads = {
        name: Load(options.seconds, workload, clients, depth, KEYSPACE)
        for name, workload, clients, depth in LOADS
    }
    with local_cluster(options.binary, client=options.new) as old, local_cluster(options.new) as new:
        for cluster in (old, new):
            cluster.create(KEYSPACE, "--mode", "strong")
            if options.ycsb:
                ycsb.preload(cluster)
        if options.ycsb:
            loads = ycsb.loads(options.seconds) | loads
        for name, load in loads.items():
            compare(name, options.rounds, {"old": load.on(old), "new": load.on(new)})


if __name__ == "__main__":
    main()
