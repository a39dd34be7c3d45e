#!/usr/bin/env python3
"""Measures backup and restore: duration, memory, and the p99 of concurrent puts.

    cargo build --release
    python3 bench/speed/backup.py target/release/quorate [--megabytes 1000] [--rate 250]

Three nodes hold values of 16 KB in 16 ranges. Clients put at a steady rate: alone, during a full backup,
and during `backup follow`. Then a new cluster is restored, and its keys are counted.
"""

import argparse
import json
import statistics
import tempfile
import time

from eventual import Cluster
from grow import KEYSPACE, start

VALUE_BYTES = 16_000
FILE_KEYS = 10_000
ROUND_SECONDS = 5


def peak_megabytes(pid, field="VmHWM"):
    with open(f"/proc/{pid}/status", encoding="utf-8") as file:
        return next((int(line.split()[1]) // 1000 for line in file if line.startswith(field)), 0)


def load(cluster, keys):
    path = f"{cluster.dir}/keys.jsonl"
    for first in range(0, keys, FILE_KEYS):
        with open(path, "w", encoding="utf-8") as file:
            for key in range(first, min(keys, first + FILE_KEYS)):
                file.write(f'{{"key":"loaded/{key:08}","value":"{f"{key:08}" * (VALUE_BYTES // 8)}"}}\n')
        if start(cluster, "import", path, "--timeout", "60s").wait():
            raise SystemExit("the load failed")


def beside(cluster, name, command, rate, rounds_max=None, calm=None):
    """Runs rounds of puts while a command runs. Returns the median of their p99."""
    began, rounds, own, nodes, bench = time.monotonic(), [], 0, 0, None
    puts = ["bench", "--workload", "put", "--clients", "16", "--rate", str(rate), "--duration", f"{ROUND_SECONDS}s"]
    while len(rounds) != rounds_max and (not command or command.poll() is None):
        own = max(own, peak_megabytes(command.pid) if command else 0)
        nodes = max(nodes, *(peak_megabytes(node["pid"], "VmRSS") for node in cluster.nodes))
        bench = bench or (rate and start(cluster, *puts))
        if bench and bench.poll() is not None:
            rounds.append(json.load(bench.stdout))
            bench = None
        time.sleep(0.2)
    said = f"{name:8} {time.monotonic() - began:4.0f} s, memory {own} MB, per node {nodes} MB"
    if command and command.returncode:
        raise SystemExit(f"{name} failed")
    rounds += [json.load(bench.stdout)] if bench else []
    p99 = statistics.median([one["latency_us"]["p99"] / 1e3 for one in rounds] or [0])
    if rounds:
        said += f"; p99 {p99:.1f} ms ({p99 / (calm or p99):.1f}x), {sum(one['errors'] for one in rounds)} puts failed"
    print(said, flush=True)
    return p99


def save(cluster, place, rate):
    # Wait for the loaded data to be flushed.
    beside(cluster, "loaded", None, rate, 2)
    calm = beside(cluster, "calm", None, rate, 4)
    beside(cluster, "create", start(cluster, "backup", "create", place), rate, None, calm)
    follower = start(cluster, "backup", "follow", place)
    try:
        beside(cluster, "follow", follower, rate, 5, calm)
        # The follower's first passes read all ranges again.
        beside(cluster, "later", follower, rate, 10, calm)
        saved = json.loads(cluster.run(cluster.nodes, ["backup", "describe", place]))
        print(f"{saved['bytes'] / 1e6:.0f} MB saved, {time.time() - saved['revision'] / 1e6:.1f} s behind")
    finally:
        follower.terminate()


def main():
    parser = argparse.ArgumentParser(description="Measures the cost of backup and restore.")
    parser.add_argument("binary")
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rate", type=int, default=250, help="puts per second")
    chosen = parser.parse_args()
    keys = chosen.megabytes * 10**6 // VALUE_BYTES
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as place:
        cluster = Cluster(chosen.binary, ROUND_SECONDS)
        try:
            cluster.run(cluster.nodes, ["keyspace", "create", KEYSPACE, "--partitioning", "hash(16)"])
            load(cluster, keys)
            save(cluster, place, chosen.rate)
            cluster.stop()
            cluster = Cluster(chosen.binary, ROUND_SECONDS)
            beside(cluster, "restore", start(cluster, "backup", "restore", place), 0)
            found = sum(1 for _ in start(cluster, "scan", "loaded/", "--keys-only", "--timeout", "60s").stdout)
            print(f"{found} of {keys} keys restored")
        finally:
            cluster.stop()
    raise SystemExit(found != keys)


if __name__ == "__main__":
    main()
