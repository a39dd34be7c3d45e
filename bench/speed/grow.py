#!/usr/bin/env python3
"""Measures the impact on clients while a cluster grows and shrinks.

    cargo build --release
    python3 bench/speed/grow.py target/release/quorate [--megabytes 1000] [--ranges 100] [--rate 250]

Three nodes get data on both paths, in one range that splits by itself. Then clients write at a steady rate:
with no moves, while two nodes join and receive replicas, and while the first node is drained.
Latencies are compared with the baseline. Finally, all keys are checked against the loaded data.
"""

import argparse
import hashlib
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

from eventual import Cluster

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests"))
from ports import free_ports

KEYSPACE = "grows"
LEVELS = ["linearizable", "eventual:quorum"]
VALUE_BYTES = 4000
ROUND_SECONDS = 10
PHASE_MAX_SECONDS = 900


def start(cluster, *arguments):
    endpoints = ",".join(node["endpoint"] for node in cluster.nodes)
    command = [cluster.binary, "--endpoints", endpoints, "--keyspace", KEYSPACE, "--output", "json", *arguments]
    return subprocess.Popen(command, stdout=subprocess.PIPE)


def value_of(key):
    return hashlib.shake_128(key.encode()).hexdigest(VALUE_BYTES // 2)


def load(cluster, keys):
    """Loads keys interleaved with those of `bench`, so that it writes to all ranges. Half use each path."""
    began, running = time.monotonic(), []
    for first, level in enumerate(LEVELS):
        path = os.path.join(cluster.dir, f"{first}.jsonl")
        with open(path, "w", encoding="utf-8") as file:
            for key in (f"bench/{number:012}/loaded" for number in range(first, keys, len(LEVELS))):
                print(json.dumps({"key": key, "value": value_of(key)}), file=file)
        running.append(start(cluster, "import", path, "--level", level, "--timeout", "60s"))
    if any([one.wait() for one in running]):
        raise SystemExit("the load failed")
    for path in Path(cluster.dir).glob("*.jsonl"):
        path.unlink()
    print(f"loaded     {keys * VALUE_BYTES / 1e6:.0f} MB in {time.monotonic() - began:.0f} s", flush=True)


def check(cluster, keys):
    rows = (json.loads(line) for line in start(cluster, "scan", "--timeout", "60s").stdout)
    right = sum(row["key"].endswith("/loaded") and row["value"] == value_of(row["key"]) for row in rows)
    print(f"read back  {right} of {keys} keys")
    if right != keys:
        raise SystemExit("keys were lost")


def ranges(cluster):
    return json.loads(cluster.run(cluster.nodes, ["ranges", "--no-hash", "--of", KEYSPACE]))["ranges"]


def held(cluster, keys):
    """Returns the number of loaded keys per node."""
    counts = Counter()
    for one in ranges(cluster):
        first, end = (int(one[side].split("/")[1]) if one.get(side) else none for side, none in (("start", 0), ("end", keys)))
        counts.update({replica["node"]: end - first for replica in one["replicas"] if replica["role"] != "learner"})
    return counts


def shares(counts):
    """Returns each node's key count as a multiple of an equal share."""
    return {node: round(count * len(counts) / counts.total(), 2) for node, count in sorted(counts.items())}


def has_settled(nodes):
    """Checks that these nodes hold all keys, each within 15 % of its share, unchanged since the last check."""
    seen = [None]

    def is_over(counts):
        seen.append(counts)
        return set(counts) == nodes and seen[-2] == counts and all(abs(share - 1) <= 0.15 for share in shares(counts).values())

    return is_over


def phase(cluster, name, keys, bench, is_over, calm=None):
    """Runs rounds of puts on both paths until the phase ends. Returns the median of their p99."""
    began, rounds = time.monotonic(), []
    while not is_over(counts := held(cluster, keys)) or len(rounds) < 3 * len(LEVELS):
        if time.monotonic() - began > PHASE_MAX_SECONDS:
            raise SystemExit(f"{name} timed out: {shares(counts)}")
        running = [start(cluster, *bench, "--level", level) for level in LEVELS]
        rounds += [json.loads(one.communicate()[0]) for one in running]
    each = [one["latency_us"]["p99"] / 1e3 for one in rounds]
    p99 = statistics.median(each)
    longest = max(one["latency_us"]["max"] for one in rounds) / 1e3
    ops, errors = (sum(one[what] for one in rounds) for what in ("ops", "errors"))
    print(
        f"{name:10} {time.monotonic() - began:.0f} s, {ops} puts, {errors} failed, p99 {p99:.0f} ms "
        f"({p99 / (calm or p99):.1f}x; worst round {max(each):.0f} ms), longest {longest:.0f} ms; "
        f"{len(ranges(cluster))} ranges, shares {shares(counts)}",
        flush=True,
    )
    return p99


def join(cluster, node):
    port, http = free_ports(2)
    command = [cluster.binary, "server", "--id", str(node), "--dir", os.path.join(cluster.dir, f"node-{node}")]
    command += ["--listen", f"127.0.0.1:{port}", "--http-listen", f"127.0.0.1:{http}", "--cluster", "dev"]
    command += ["--join", "--peer", f"1={cluster.nodes[0]['endpoint']}"]
    return subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)


def main():
    parser = argparse.ArgumentParser(description="Measures the client impact of resizing a cluster.")
    parser.add_argument("binary")
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--ranges", type=int, default=100, help="minimum number of ranges")
    parser.add_argument("--rate", type=int, default=250, help="puts per second")
    chosen = parser.parse_args()
    keys = chosen.megabytes * 10**6 // VALUE_BYTES
    os.environ["QUORATE_RANGE_MAX_BYTES"] = str(keys * VALUE_BYTES // chosen.ranges)
    bench = ["bench", "--workload", "put", "--clients", "16", "--keys", str(keys)]
    bench += ["--rate", str(chosen.rate / len(LEVELS)), "--duration", f"{ROUND_SECONDS}s"]
    cluster, joined = Cluster(chosen.binary, ROUND_SECONDS), []
    try:
        cluster.run(cluster.nodes, ["keyspace", "create", KEYSPACE, "--split", "auto"])
        load(cluster, keys)
        counts = [0]

        def is_split(_):
            counts.append(len(ranges(cluster)))
            return counts[-2] == counts[-1] >= chosen.ranges

        phase(cluster, "splitting", keys, bench, is_split)
        calm = phase(cluster, "calm", keys, bench, lambda _: True)
        joined = [join(cluster, node) for node in (4, 5)]
        phase(cluster, "growing", keys, bench, has_settled({1, 2, 3, 4, 5}), calm)
        cluster.run(cluster.nodes, ["node", "drain", "1", "--no-wait"])
        phase(cluster, "draining", keys, bench, has_settled({2, 3, 4, 5}), calm)
        check(cluster, keys)
    finally:
        for process in joined:
            process.send_signal(signal.SIGTERM)
        for process in joined:
            process.wait()
        cluster.stop()


if __name__ == "__main__":
    main()
