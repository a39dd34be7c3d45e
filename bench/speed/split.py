#!/usr/bin/env python3
"""Measures the impact on clients of splitting a range and merging it again.

    cargo build --release
    python3 bench/speed/split.py target/release/quorate [--rate 500] [--keys 100000] [--times 9]

Three nodes hold one range. Clients write at a steady rate, first as a baseline, then while the range
is split repeatedly, then while the parts are merged. The slowest put shows how long keys were unavailable.
With --in-turns each split is merged before the next one, so that merged ranges are split again.
"""

import argparse
import json
import statistics
import subprocess
import time

from eventual import Cluster

KEYSPACE = "split"
SECONDS = 3


def bench(cluster, options, *more):
    endpoints = ",".join(node["endpoint"] for node in cluster.nodes)
    command = [cluster.binary, "--endpoints", endpoints, "--keyspace", KEYSPACE, "--output", "json", "bench"]
    command += ["--workload", "put", "--clients", "32", "--value-bytes", "1024", "--keys", str(options.keys)]
    return subprocess.Popen(command + list(more), stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def told(name, running):
    shown = json.loads(running.communicate()[0])
    latency = {name: us / 1e3 for name, us in shown["latency_us"].items() if name in ("p50", "p99", "max")}
    text = "  ".join(f"{name} {ms:6.1f} ms" for name, ms in latency.items())
    print(f"{name:8} {shown['ops']:6} puts, {shown['errors']} failed  {text}", flush=True)
    return latency["max"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--rate", type=int, default=500, help="puts per second")
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--times", type=int, default=9, help="number of splits and merges")
    parser.add_argument("--in-turns", action="store_true")
    options = parser.parse_args()
    cluster = Cluster(options.binary, SECONDS)
    try:
        cluster.run(cluster.nodes, ["keyspace", "create", KEYSPACE, "--mode", "strong"])
        # Write at full speed for a fixed time. Most values are overwritten and kept as history.
        told("filling", bench(cluster, options, "--depth", "16", "--duration", "20s"))
        steady = ["--rate", str(options.rate), "--duration", f"{SECONDS}s"]
        cuts = [f"bench/{options.keys * at // (options.times + 1):012}" for at in range(1, options.times + 1)]
        longest = {"calm": [], "split": [], "merge": []}
        steps = [(change, cut) for change in longest for cut in cuts]
        if options.in_turns:
            steps.sort(key=lambda step: step[1])
        for change, cut in steps:
            running = bench(cluster, options, *steady)
            if change != "calm":
                time.sleep(SECONDS / 6)
                cluster.run(cluster.nodes, ["--keyspace", KEYSPACE, "range", change, cut])
                if running.poll() is not None:
                    raise SystemExit(f"a {change} took longer than the puts")
            longest[change].append(told(change, running))
        for change, found in longest.items():
            print(f"{change:8} longest put: median {statistics.median(found):.0f} ms, at most {max(found):.0f} ms")
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
