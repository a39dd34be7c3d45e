"""One round of each performance goal, on a new cluster of the given server binary."""

import filecmp
import json
import statistics
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import grow
import idle
from harness import etcd
from harness.cluster import Cluster, local_cluster
from harness.load import Load
from harness.processes import BenchmarkError, memory_bytes, wait_until, written_bytes
from planes import lag_p99, overlay_rows
from report.settings import Settings
from report.table import Figures

RANDOM_KEYS = 10_000_000
READ_REPETITIONS = 3
JOIN_RANGES = 16
# A join counts as complete when the node holds this much of an equal share.
JOINED_SHARE = 0.8
APPENDS_SENT = "quorate_raft_appends_sent_total"
ENTRIES_SENT = "quorate_raft_entries_sent_total"


def eventual_puts(server: str, settings: Settings) -> Figures:
    """Compares puts at eventual:one with linearizable puts."""
    results = {}
    for mode, level in [("mixed", "linearizable"), ("eventual", "eventual:one"), ("mixed", "eventual:one")]:
        # Background work for one load must not slow down the next.
        with settings.cluster(server) as cluster:
            cluster.create(mode, "--mode", mode)
            results[mode, level] = Load(settings.seconds, keyspace=mode, level=level).run(cluster)
            if (mode, level) == ("mixed", "eventual:one"):
                backlog_seconds = wait_until("absorption", lambda: overlay_rows(cluster) == 0)
                lag_seconds = lag_p99(cluster)
    # Upper bounds: with replication, the same cores must do this work and more.
    alone = {}
    for mode in ("eventual", "mixed"):
        with local_cluster(server, ["--nodes", "1"], client=settings.binary) as cluster:
            cluster.create("alone", "--mode", mode)
            alone[mode] = Load(settings.seconds, keyspace="alone", level="eventual:one").run(cluster)
    strong, eventual, mixed = (result.per_second for result in results.values())
    return {
        "strong": strong,
        "mixed": mixed,
        "eventual": eventual,
        "unreplicated": alone["eventual"].per_second,
        "unreplicated mixed": alone["mixed"].per_second,
        "lag": lag_seconds,
        "backlog": backlog_seconds,
        "errors": sum(result.errors for result in [*results.values(), *alone.values()]),
    }


def _replicas(cluster: Cluster, keyspace: str) -> list[dict[str, Any]]:
    return [replica for one in cluster.ranges(keyspace) for replica in one["replicas"]]


def many_ranges(names: Sequence[str], server: str, settings: Settings) -> Figures:
    """Measures linearizable puts. Each name is a partitioning, optionally with `, fixed` or `, doubled`."""
    load = Load(settings.seconds, keyspace="ranges")
    variants = {
        "": load,
        # The requests that one commit completes return to the same range together, in larger batches.
        "fixed": replace(load, options=("--distribution", "fixed")),
        "doubled": replace(load, depth=2 * load.depth),
    }
    figures = {"errors": 0.0}
    for name in names:
        partitioning, _, variant = name.partition(", ")
        # The flush of one load must not slow down the next.
        with settings.cluster(server) as cluster:
            cluster.create("ranges", "--partitioning", partitioning, "--split", "by-hand")
            # Let the new ranges settle after their elections.
            time.sleep(settings.seconds / 2)
            _record_puts(figures, name, variants[variant], cluster)
    return figures


def _record_puts(figures: Figures, name: str, load: Load, cluster: Cluster) -> None:
    """Runs a load, and adds its rate, its errors and its puts per AppendEntries request to `figures`."""
    before = _replication_counts(cluster)
    result = load.run(cluster)
    sent = _replication_counts(cluster) - before
    figures[name] = result.per_second
    figures["errors"] += result.errors
    if sent[APPENDS_SENT]:
        figures[f"{name}, batch"] = sent[ENTRIES_SENT] / sent[APPENDS_SENT]


def _replication_counts(cluster: Cluster) -> Counter[str]:
    """Sums the nodes' replication counters. Earlier releases do not have them."""
    counts: Counter[str] = Counter()
    for name, value in cluster.metrics():
        if name in (APPENDS_SENT, ENTRIES_SENT):
            counts[name] += int(value)
    return counts


def write_amplification(server: str, settings: Settings) -> Figures:
    """Measures the bytes written per put and replica, in intervals, until the data has grown enough."""
    load = Load(settings.write_seconds, keys=RANDOM_KEYS, warmup=False)
    puts: list[float] = []
    costs, errors = [], 0.0
    with settings.cluster(server) as cluster:
        after = statistics.mean(written_bytes(node.pid) for node in cluster.nodes)
        while not puts or sum(puts) < settings.write_growth * puts[0]:
            # The generator's slots use consecutive seeds, so close seeds would repeat keys.
            result = replace(load, options=("--seed", str(len(puts) << 32))).run(cluster)
            before, after = after, statistics.mean(written_bytes(node.pid) for node in cluster.nodes)
            if after == before:
                raise BenchmarkError("no writes were counted: set TMPDIR to a directory on a disk")
            puts.append(result.requests)
            costs.append((after - before) / result.requests)
            errors += result.errors
            print(f"    {sum(puts):,.0f} puts, {errors:.0f} failed: {costs[-1]:,.0f} B each", file=sys.stderr)
    figures = {"rate": puts[0] / load.seconds, "first": costs[0], "errors": errors}
    if len(puts) > 1:
        figures["mean"] = sum(cost * count for cost, count in zip(costs, puts, strict=True)) / sum(puts)
        figures |= {"last": costs[-1], "highest": max(costs), "last rate": puts[-1] / load.seconds}
    return figures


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


def etcd_api(server: str, settings: Settings) -> Figures:
    """Measures puts to Quorate with etcd's benchmark."""
    with settings.cluster(server) as cluster:
        figures = _etcd_puts(cluster.etcd_endpoints, settings)
    # An upper bound: with replication, the same cores must do this work and more.
    with local_cluster(server, ["--nodes", "1"]) as cluster:
        figures["unreplicated puts"] = _etcd_puts(cluster.etcd_endpoints, settings)["puts"]
    return figures


def etcd_itself(server: str, settings: Settings) -> Figures:
    """Measures puts to etcd with its benchmark."""
    with etcd.local_etcd(server) as servers:
        return _etcd_puts(servers.endpoints, settings)


def _etcd_puts(endpoints: Sequence[str], settings: Settings) -> Figures:
    etcd.prepare(endpoints)
    _etcd_rate(endpoints, etcd.PUTS, replace(settings, seconds=settings.seconds / 4))
    return {"puts": _etcd_rate(endpoints, etcd.PUTS, settings)}


@contextmanager
def quorate_reads(server: str, settings: Settings) -> Iterator[Callable[[], Figures]]:
    """Starts Quorate, and yields a turn of linearizable reads with etcd's benchmark."""
    with settings.cluster(server) as cluster:
        yield _read_turn(cluster.etcd_endpoints, settings)


@contextmanager
def etcd_reads(server: str, settings: Settings) -> Iterator[Callable[[], Figures]]:
    """Starts etcd, and yields a turn of linearizable reads with its benchmark."""
    with etcd.local_etcd(server) as servers:
        yield _read_turn(servers.endpoints, settings)


def _read_turn(endpoints: Sequence[str], settings: Settings) -> Callable[[], Figures]:
    etcd.prepare(endpoints)
    return lambda: {
        "reads": _etcd_rate(endpoints, etcd.READS, replace(settings, seconds=settings.seconds / 2))
    }


def _etcd_rate(endpoints: Sequence[str], workload: Sequence[str], settings: Settings) -> float:
    requests = etcd.requests_for(settings.seconds)
    return etcd.benchmark(settings.etcd_benchmark, endpoints, workload, requests)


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
        wait_until("absorption", lambda: overlay_rows(cluster) == 0)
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
