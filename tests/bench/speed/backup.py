#!/usr/bin/env python3
"""Measures backup and restore: duration, memory, and the p99 of concurrent puts.

    cargo build --release
    python3 tests/bench/speed/backup.py target/release/quorate [--megabytes 1000] [--rate 250]

Three nodes hold values of 16 KB in 16 ranges. Clients put at a steady rate: alone, during a full backup,
and during `backup follow`. Then a new cluster is restored, and its keys are counted.
"""

import json
import statistics
import subprocess
import tempfile
import time
from typing import Any

from harness.arguments import script_parser
from harness.cluster import Cluster, local_cluster
from harness.processes import memory_bytes

KEYSPACE = "loaded"
VALUE_BYTES = 16_000
FILE_KEYS = 10_000
ROUND_SECONDS = 5


def load(cluster: Cluster, keys: int) -> None:
    """Imports this many keys."""
    path = f"{cluster.dir}/keys.jsonl"
    for first in range(0, keys, FILE_KEYS):
        with open(path, "w", encoding="utf-8") as file:
            for key in range(first, min(keys, first + FILE_KEYS)):
                file.write(f'{{"key":"loaded/{key:08}","value":"{f"{key:08}" * (VALUE_BYTES // 8)}"}}\n')
        if cluster.start("import", path, "--timeout", "60s", keyspace=KEYSPACE).wait():
            raise SystemExit("the load failed")


def during(
    cluster: Cluster,
    name: str,
    command: subprocess.Popen[bytes] | None,
    rate: int,
    rounds_max: int | None = None,
    calm: float | None = None,
) -> float:
    """Runs rounds of puts while a command runs. Returns the median of their p99."""
    began, own, nodes = time.monotonic(), 0, 0
    rounds: list[dict[str, Any]] = []
    bench: subprocess.Popen[bytes] | None = None
    puts = ["bench", "--workload", "put", "--clients", "16", "--rate", str(rate)]
    puts += ["--duration", f"{ROUND_SECONDS}s"]
    while len(rounds) != rounds_max and (not command or command.poll() is None):
        own = max(own, memory_bytes(command.pid, peak=True) // 10**6 if command else 0)
        nodes = max(nodes, *(memory_bytes(node.pid) // 10**6 for node in cluster.nodes))
        if rate and not bench:
            bench = cluster.start(*puts, keyspace=KEYSPACE)
        if bench and bench.poll() is not None:
            rounds.append(json.loads(bench.communicate()[0]))
            bench = None
        time.sleep(0.2)
    line = f"{name:8} {time.monotonic() - began:4.0f} s, memory {own} MB, per node {nodes} MB"
    if command and command.returncode:
        raise SystemExit(f"{name} failed")
    rounds += [json.loads(bench.communicate()[0])] if bench else []
    p99: float = statistics.median([one["latency_us"]["p99"] / 1e3 for one in rounds] or [0])
    if rounds:
        line += f"; p99 {p99:.1f} ms ({p99 / (calm or p99):.1f}x)"
        line += f", {sum(one['errors'] for one in rounds)} puts failed"
    print(line, flush=True)
    return p99


def save(cluster: Cluster, directory: str, rate: int) -> None:
    """Measures puts alone, during a full backup, and during a continuous one."""
    # Wait for the loaded data to be flushed.
    during(cluster, "loaded", None, rate, 2)
    calm = during(cluster, "calm", None, rate, 4)
    during(
        cluster, "create", cluster.start("backup", "create", directory, keyspace=KEYSPACE), rate, None, calm
    )
    follower = cluster.start("backup", "follow", directory, keyspace=KEYSPACE)
    try:
        during(cluster, "follow", follower, rate, 5, calm)
        # The follower's first passes read all ranges again.
        during(cluster, "later", follower, rate, 10, calm)
        saved = json.loads(cluster.run("backup", "describe", directory))
        print(f"{saved['bytes'] / 1e6:.0f} MB saved, {time.time() - saved['revision'] / 1e6:.1f} s behind")
    finally:
        follower.terminate()


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rate", type=int, default=250, help="puts per second")
    options = parser.parse_args()
    keys = options.megabytes * 10**6 // VALUE_BYTES
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as directory:
        with local_cluster(options.binary) as cluster:
            cluster.create(KEYSPACE, "--partitioning", "hash(16)")
            load(cluster, keys)
            save(cluster, directory, options.rate)
        with local_cluster(options.binary) as cluster:
            during(cluster, "restore", cluster.start("backup", "restore", directory, keyspace=KEYSPACE), 0)
            scan = cluster.run("scan", "loaded/", "--keys-only", "--timeout", "60s", keyspace=KEYSPACE)
            found = len(scan.splitlines())
            print(f"{found} of {keys} keys restored")
    raise SystemExit(found != keys)


if __name__ == "__main__":
    main()
