#!/usr/bin/env python3
"""Checks that time and memory grow no faster than the job.

    cargo build --release
    python3 tests/bench/speed/growth.py target/release/quorate [--keys 20000] [--mode strong]

Runs each command that handles many keys, events, steps or ranges at one size and at ten times that size, each
in a new cluster. A job's CPU time is that of the command and of all nodes, until these are idle again. Its
memory is the sum of the command's peak and the largest peak of a node. Exits with 1 if a limit is exceeded.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from harness.arguments import count, script_parser
from harness.cluster import Cluster, local_cluster
from harness.processes import BenchmarkError, memory_bytes, reset_peak_memory, wait_until

MODES = ["strong", "mixed", "eventual"]
KEYSPACE = "grows"
FACTOR = 10
CPU_RATIO_MAX = 15
MEMORY_RATIO_MAX = 10
# Less CPU time is within the noise of the clock's ticks and of background work.
CPU_SECONDS_MIN = 0.1
# Nodes that use less than this share of a core are idle.
IDLE_CORES = 0.15
KEYS_PER_SETTING = 50
KEYS_PER_STEP = 1000
KEYS_PER_RANGE = 500

# The name and the commands of a job.
Job = tuple[str, list[list[str]]]


@dataclass(frozen=True)
class Cost:
    """What a job has used."""

    cpu_seconds: float
    memory_bytes: int


def key_jobs(cluster: Cluster, mode: str, keys: int) -> Iterator[Job]:
    """Yields the jobs on `keys` keys and their events, each after the previous one has run."""
    rows, here = cluster.dir / "rows.jsonl", str(cluster.dir)
    with rows.open("w", encoding="utf-8") as file:
        for number in range(keys):
            # Writes do not arrive in key order.
            key = f"k/{number * 7919 % keys:07}/v"
            print(json.dumps({"key": key, "value": json.dumps({"n": number, "text": "x" * 80})}), file=file)
    has_log = mode != "eventual"
    since = str(json.loads(cluster.run("put", "first", "v", keyspace=KEYSPACE)).get("revision"))
    yield "import", [["import", str(rows)]]
    yield "import, unchanged", [["import", str(rows)]]
    yield "scan", [["scan", "k/"]]
    yield "scan --reverse", [["scan", "k/", "--reverse"]]
    yield "ls", [["ls", "k/"]]
    yield "export", [["export", "k/", "--to", f"{here}/out.jsonl"]]
    yield "sql, aggregate", [["sql", f"SELECT count(*), sum(n) FROM {KEYSPACE} WHERE key LIKE 'k/%'"]]
    yield "sql, sort", [["sql", f"SELECT key FROM {KEYSPACE} ORDER BY value"]]
    yield "ranges --hash", [["ranges", "--of", KEYSPACE, "--hash"]]
    if has_log:
        yield "watch --from", [["watch", "k/", "--from", since, "--limit", str(keys)]]
        yield "index create", [["index", "create", "by-n", "--on", "$.n"]]
        yield "query", [["query", "--index", "by-n", "--from", "0"]]
        yield "index drop", [["index", "drop", "by-n"]]
    if mode != "strong":
        yield "repair", [["repair"]]
    yield "backup create", [["backup", "create", f"{here}/backup"]]
    yield "backup verify", [["backup", "verify", f"{here}/backup"]]
    yield "backup restore", [["backup", "restore", f"{here}/backup", "--keyspace", f"{KEYSPACE}=restored"]]
    yield "keyspace drop", [["keyspace", "drop", "restored", "--yes"]]
    yield "range split", [["range", "split", f"k/{keys // 2:07}"]]
    if has_log:
        yield "range merge", [["range", "merge", f"k/{keys // 2:07}"]]
    yield "delete --prefix", [["delete", "--prefix", "k/"]]
    yield "scan, all deleted", [["scan", "k/"]]


def config_jobs(cluster: Cluster, keys: int) -> Iterator[Job]:
    """Yields the jobs on many settings and on many steps."""

    def bundle(name: str, settings: int, value: int) -> str:
        path = Path(cluster.dir, f"{name}-{value}.json")
        path.write_text(json.dumps({f"s{number}": value for number in range(settings)}), encoding="utf-8")
        return str(path)

    settings, steps = keys // KEYS_PER_SETTING, keys // KEYS_PER_STEP
    yield "config apply", [["config", "apply", "app", bundle("app", settings, it)] for it in range(2)]
    yield "config export", [["config", "export", "app", f"{cluster.dir}/app.yaml", "--step", "1"]]
    yield "config rollback", [["config", "rollback", "app"]]
    yield "config apply, steps", [["config", "apply", "old", bundle("old", 1, it)] for it in range(steps)]
    yield "config history", [["config", "history", "old", "--limit", str(steps)]]
    yield "history", [["history", "old/s0"]]
    yield "config rollback, far", [["config", "rollback", "old", "1"]]


def range_jobs(mode: str, keys: int) -> Iterator[Job]:
    """Yields the jobs on many ranges."""
    partitioning = f"hash({keys // KEYS_PER_RANGE})"
    yield "keyspace create", [["keyspace", "create", "wide", "--mode", mode, "--partitioning", partitioning]]
    yield "ranges", [["ranges", "--of", "wide", "--no-hash"]]
    yield "status", [["status"], ["explain"], ["advise"]]
    yield "keyspace drop, ranges", [["keyspace", "drop", "wide", "--yes"]]


def run(cluster: Cluster, arguments: list[str]) -> Cost:
    """Runs a command, and returns what its process has used."""
    # In a backup, `--keyspace` selects what is saved or restored.
    keyspace = [] if "--keyspace" in arguments else ["--keyspace", KEYSPACE]
    endpoints = ",".join(node.endpoint for node in cluster.nodes)
    command = [cluster.client, *arguments, *keyspace, "--endpoints", endpoints, "--timeout", "120s"]
    with tempfile.TemporaryFile() as errors:
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=errors)
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            errors.seek(0)
            raise BenchmarkError(f"failed to run `{' '.join(arguments)}`: {errors.read()[-500:].decode()}")
    return Cost(usage.ru_utime + usage.ru_stime, usage.ru_maxrss << 10)


def measure(cluster: Cluster, commands: list[list[str]]) -> Cost:
    """Runs the commands of a job, and waits for the work that they leave to the nodes."""

    def is_idle() -> bool:
        before = cluster.cpu_seconds()
        time.sleep(0.5)
        return cluster.cpu_seconds() - before < 0.5 * IDLE_CORES

    for pid in cluster.pids:
        reset_peak_memory(pid)
    before = cluster.cpu_seconds()
    costs = [run(cluster, arguments) for arguments in commands]
    wait_until("idle nodes", is_idle, 120)
    node_bytes = max(memory_bytes(pid, peak=True) for pid in cluster.pids)
    cpu_seconds = cluster.cpu_seconds() - before + sum(cost.cpu_seconds for cost in costs)
    return Cost(cpu_seconds, node_bytes + max(cost.memory_bytes for cost in costs))


def measure_all(binary: str, mode: str, keys: int) -> dict[str, Cost]:
    """Returns the cost of each job, by its name."""
    with local_cluster(binary) as cluster:
        history = [] if mode == "eventual" else ["--history", "1h"]
        cluster.create(KEYSPACE, "--mode", mode, "--split", "by-hand", *history)
        groups = [key_jobs(cluster, mode, keys), range_jobs(mode, keys)]
        if mode != "eventual":
            groups.insert(1, config_jobs(cluster, keys))
        return {name: measure(cluster, commands) for jobs in groups for name, commands in jobs}


def main() -> int:
    """Prints one line for each mode and job."""
    parser = script_parser(__doc__)
    parser.add_argument("--keys", type=count, default=20_000, help="the smaller size, at least 2000")
    parser.add_argument("--mode", choices=MODES, action="append")
    arguments = parser.parse_args()
    misses = 0
    print(f"{'mode':9}{'job':24}{'CPU s':>8}{'at 10x':>8}{'ratio':>7}{'MiB':>7}{'at 10x':>8}{'ratio':>7}")
    for mode in arguments.mode or MODES:
        small, large = (measure_all(arguments.binary, mode, arguments.keys * it) for it in (1, FACTOR))
        for name, (one, ten) in zip(small, zip(small.values(), large.values(), strict=True), strict=True):
            cpu = ten.cpu_seconds / max(one.cpu_seconds, CPU_SECONDS_MIN)
            memory = ten.memory_bytes / one.memory_bytes
            is_missed = cpu > CPU_RATIO_MAX or memory > MEMORY_RATIO_MAX
            misses += is_missed
            print(
                f"{mode:9}{name:24}{one.cpu_seconds:8.2f}{ten.cpu_seconds:8.2f}{cpu:7.1f}"
                f"{one.memory_bytes >> 20:7}{ten.memory_bytes >> 20:8}{memory:7.1f}{'  MISS' * is_missed}",
                flush=True,
            )
    return 1 if misses else 0


if __name__ == "__main__":
    sys.exit(main())
