#!/usr/bin/env python3
"""Compares two-range and single-range transactions: three nodes, one put in each range.

    cargo build --release
    python3 bench/speed/transactions.py target/release/quorate [--seconds 5] [--rounds 3]

They alternate, so that background load affects both equally; the medians of the rounds are compared.
"""

import argparse
import json
import statistics

from eventual import Cluster

KEYSPACE = "transactions"
# Over 16 ranges nearly all pairs of keys lie in two of them.
WORKLOADS = {"one range": "txn:1", "two ranges": "txn:2"}
LOADS = [("1 client", 1), ("16 clients", 16)]


def bench(cluster, workload, clients, seconds):
    load = ["bench", "--workload", workload, "--clients", str(clients), "--duration", f"{seconds}s"]
    shown = json.loads(cluster.run(cluster.nodes, ["--keyspace", KEYSPACE, *load]))
    if shown["errors"]:
        raise SystemExit(f"{workload}: {shown['errors']} transactions failed")
    return shown["latency_us"]["p50"], shown["ops"] / seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=5, help="duration of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    cluster = Cluster(options.binary, options.seconds)
    try:
        create = ["keyspace", "create", KEYSPACE, "--mode", "strong", "--partitioning", "hash(16)"]
        cluster.run(cluster.nodes, create)
        for load, clients in LOADS:
            measured = {name: [] for name in WORKLOADS}
            for _ in range(options.rounds):
                for name, workload in WORKLOADS.items():
                    measured[name].append(bench(cluster, workload, clients, options.seconds))
            medians = {}
            for name, rounds in measured.items():
                latency, rate = (statistics.median(column) for column in zip(*rounds))
                medians[name] = latency
                print(f"{load:10} {name:10} p50 {latency / 1e3:6.2f} ms  {rate:7.0f}/s", flush=True)
            one, two = medians.values()
            print(f"{load:10} p50 over two ranges: {two / one:.2f}x", flush=True)
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
