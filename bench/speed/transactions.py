#!/usr/bin/env python3
"""Compares two-range and single-range transactions: three nodes, one put in each range.

    cargo build --release
    python3 bench/speed/transactions.py target/release/quorate [--seconds 5] [--rounds 3]

They alternate, so that background load affects both equally; the medians of the rounds are compared.
"""

from harness.arguments import rounds_parser
from harness.cluster import local_cluster
from harness.load import Load, compare

KEYSPACE = "transactions"
# Over 16 ranges nearly all pairs of keys lie in two of them.
WORKLOADS = {"one range": "txn:1", "two ranges": "txn:2"}
LOADS = [("1 client", 1), ("16 clients", 16)]


def main() -> None:
    options = rounds_parser(__doc__, seconds=5, rounds=3).parse_args()
    with local_cluster(options.binary) as cluster:
        cluster.create(KEYSPACE, "--mode", "strong", "--partitioning", "hash(16)")
        for name, clients in LOADS:
            variants = {
                variant: Load(options.seconds, workload, clients, depth=1, keyspace=KEYSPACE).on(cluster)
                for variant, workload in WORKLOADS.items()
            }
            compare(name, options.rounds, variants)


if __name__ == "__main__":
    main()
