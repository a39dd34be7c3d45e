"""Measurements that start and stop their own cluster of the given server binary."""

import filecmp
import json
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable
from typing import Any

import grow
import idle
from harness.cluster import Cluster, local_cluster
from harness.load import Load
from harness.processes import BenchmarkError, memory_bytes, wait_until, written_bytes
from report.settings import Settings
from report.table import Figures

RANDOM_KEYS = 10_000_000
READ_REPETITIONS = 3
ABSORBED_PER_SECOND = 10_000
JOIN_RANGES = 16
# A join counts as complete when the node holds this much of an equal share.
JOINED_SHARE = 0.8


def absorption(server: str, settings: Settings) -> Figures:
    """Measures how far absorption lags behind eventual puts at a fixed rate."""
    load = Load(settings.write_seconds, clients=8, depth=64, level="eventual:one")
    with settings.cluster(server) as cluster:
        result = load.with_options("--rate", str(ABSORBED_PER_SECOND)).run(cluster)
        backlog, lag = cluster.wait_for_absorption(), lag_p99(cluster.metrics())
    return {"rate": result.per_second, "lag": lag, "backlog": backlog, "errors": result.errors}


def lag_p99(metrics: Iterable[tuple[str, float]]) -> float:
    """Returns an upper bound of the p99 time from a write to its absorption at the leader, in seconds."""
    counts: dict[float, float] = {}
    for name, value in metrics:
        bound = re.fullmatch(r'quorate_absorption_lag_seconds_bucket\{le="(.*)"\}', name)
        if bound:
            counts[float(bound[1])] = counts.get(float(bound[1]), 0) + value
    if not counts:
        raise BenchmarkError("no write was absorbed")
    return min(bound for bound, total in counts.items() if total >= 0.99 * counts[float("inf")])


def _replicas(cluster: Cluster, keyspace: str) -> list[dict[str, Any]]:
    return [replica for one in cluster.ranges(keyspace) for replica in one["replicas"]]


def write_growth(server: str, settings: Settings) -> Figures:
    """Measures random puts in intervals. The last is the first that begins after `write_puts` puts."""
    load = Load(settings.write_seconds, keys=RANDOM_KEYS, warmup=False)
    puts: list[float] = []
    costs, errors = [], 0.0
    with settings.cluster(server) as cluster:
        after = statistics.mean(written_bytes(node.pid) for node in cluster.nodes)
        while sum(puts[:-1]) < settings.write_puts:
            # The generator's slots use consecutive seeds, so close seeds would repeat keys.
            result = load.with_options("--seed", str(len(puts) << 32)).run(cluster)
            before, after = after, statistics.mean(written_bytes(node.pid) for node in cluster.nodes)
            if after == before:
                raise BenchmarkError("no writes were counted: set TMPDIR to a directory on a disk")
            puts.append(result.requests)
            costs.append((after - before) / result.requests)
            errors += result.errors
            print(f"    {sum(puts):,.0f} puts, {errors:.0f} failed: {costs[-1]:,.0f} B each", file=sys.stderr)
    return {
        "first rate": puts[0] / load.seconds,
        "last rate": puts[-1] / load.seconds,
        "first": costs[0],
        "last": costs[-1],
        "highest": max(costs),
        "errors": errors,
    }


def transfer(server: str, settings: Settings) -> Figures:
    """Times the binary's own import, scan and export, and checks that the export equals the input."""
    with local_cluster(server) as cluster:
        source, target = cluster.dir / "in.jsonl", cluster.dir / "out.jsonl"
        with source.open("w", encoding="utf-8") as file:
            for number in range(settings.import_rows):
                value = json.dumps({"name": f"user-{number}", "age": number % 90})
                print(f'{{"key":"user/{number:012}","value":{json.dumps(value)}}}', file=file)

        def seconds(*arguments: str) -> float:
            with (cluster.dir / "stdout").open("wb") as output:
                began = time.monotonic()
                subprocess.run(cluster.command(*arguments, output="text"), stdout=output, check=True)
                return time.monotonic() - began

        rate = settings.import_rows / seconds("import", str(source))
        scans, exports = [], []
        for _ in range(READ_REPETITIONS):
            target.unlink(missing_ok=True)
            scans.append(seconds("scan"))
            exports.append(seconds("export", "--to", str(target)))
        if not filecmp.cmp(source, target, shallow=False):
            raise BenchmarkError("the export differs from the imported file")
    return {"import": rate, "scan": statistics.median(scans), "export": statistics.median(exports)}


def idle_memory(server: str, settings: Settings) -> Figures:
    """Measures the resident memory that an empty replica adds to a node, in kilobytes."""
    with settings.cluster(server) as cluster:
        before = statistics.mean(memory_bytes(node.pid) for node in cluster.nodes)
        ranges = max(idle.add_ranges(cluster, settings.idle_ranges, "strong"))
        time.sleep(min(idle.SECONDS, 2 * settings.seconds))
        after = statistics.mean(memory_bytes(node.pid) for node in cluster.nodes)
    return {"kilobytes": (after - before) / ranges / 1e3}


def joining_node(server: str, settings: Settings) -> Figures:
    """Measures the p99 of puts before a fourth node joins, and while it receives its replicas."""
    keys = settings.join_megabytes * 10**6 // grow.VALUE_BYTES
    with settings.cluster(server) as cluster:
        cluster.create(grow.KEYSPACE, "--split", "by-hand")
        for index in range(1, JOIN_RANGES):
            cluster.run("range", "split", f"bench/{keys * index // JOIN_RANGES:012}", keyspace=grow.KEYSPACE)
        scenario = grow.Scenario(
            cluster,
            keys,
            round_seconds=settings.seconds,
            log=lambda line: print(f"    {line}", file=sys.stderr),
        )
        scenario.load()
        cluster.wait_for_absorption()
        calm = scenario.phase("calm")
        with cluster.join(4):
            # Rounds before the first move or after the last would lower the median.
            wait_until(
                "the first move",
                lambda: any(one["node"] == 4 for one in _replicas(cluster, grow.KEYSPACE)),
                grow.PHASE_MAX_SECONDS,
            )
            joining = scenario.phase(
                "joining", lambda: grow.shares(scenario.held()).get(4, 0) >= JOINED_SHARE, rounds_min=1
            )
            scenario.check()
    return {"calm": calm, "joining": joining, "errors": scenario.errors}
