#!/usr/bin/env python3
"""Measures the cost of idle ranges on three nodes.

    cargo build --release
    python3 bench/speed/idle.py target/release/quorate [--ranges 10000] [--mode strong]
"""

import argparse
import json
import os
import time

from eventual import Cluster

# A new range ticks for a few seconds. Larger batches would delay heartbeats on two cores.
STEP_RANGES = 100
STEP_SECONDS = 1.5
SECONDS = 8
ELECTIONS_MAX_SECONDS = 120


def led(cluster):
    return sum(node["leaders"] for node in json.loads(cluster.run(cluster.nodes, ["status"]))["nodes"])


def resident_bytes(node):
    with open(f"/proc/{node['pid']}/statm", encoding="utf-8") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def main():
    parser = argparse.ArgumentParser(description="Measures the cost of idle ranges on three nodes.")
    parser.add_argument("binary")
    parser.add_argument("--ranges", type=int, default=10_000)
    parser.add_argument("--mode", default="strong")
    chosen = parser.parse_args()
    cluster, began = Cluster(chosen.binary, SECONDS), time.monotonic()
    try:
        for count in range(STEP_RANGES, chosen.ranges + 1, STEP_RANGES):
            create = ["keyspace", "create", f"idle-{count}", "--mode", chosen.mode, "--timeout", "60s"]
            cluster.run(cluster.nodes, [*create, "--partitioning", f"hash({STEP_RANGES})"])
            time.sleep(STEP_SECONDS)
            deadline = time.monotonic() + ELECTIONS_MAX_SECONDS
            while led(cluster) < count:
                if time.monotonic() > deadline:
                    raise SystemExit(f"only {led(cluster)} of {count} ranges have a leader")
                time.sleep(1)
            if count in (1000, 5000, chosen.ranges):
                time.sleep(SECONDS)
                before = cluster.cpu_seconds()
                time.sleep(SECONDS)
                cores = (cluster.cpu_seconds() - before) / SECONDS / len(cluster.nodes)
                memory = max(map(resident_bytes, cluster.nodes)) / 1e6
                after = time.monotonic() - began
                print(f"{count} ranges, {after:.0f} s: {memory:.0f} MB, {cores:.2f} cores/node", flush=True)
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
