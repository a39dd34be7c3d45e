"""Comparisons with etcd and Cassandra in which all stores get their load from Quorate's generator."""

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from harness import etcd
from harness.cassandra import local_cassandra
from harness.load import ForeignTarget, Load, Target
from harness.processes import BenchmarkError, memory_bytes, output_of, reset_peak_memory
from report.native_loads import KEYSPACES, STREAMED, UNARY, measure, on_one_cluster
from report.rounds import Steps
from report.settings import Settings
from report.table import CASSANDRA, ETCD, Figures

SINGLE = replace(UNARY, clients=1)
CALLS = {
    "linearizable gets, 64 clients": replace(UNARY, workload="get"),
    "stale gets, 64 clients": replace(UNARY, workload="get", level="stale"),
    "puts, 1 client": SINGLE,
    "puts, 64 clients": UNARY,
}
NATIVE = CALLS | {
    "linearizable gets, 256 in flight": replace(STREAMED, workload="get"),
    "puts, 256 in flight": STREAMED,
}
WATCHES = {"put to watch event, 1 client": SINGLE, "put to watch event, 64 clients": UNARY}
# Cheapest first, because memory retained after an expensive read would hide a cheap one's usage.
READ_METHODS = ["streamed", "pages", "whole"]


@contextmanager
def native(store: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Calls each store through its own API. etcd has no streams of requests, so it gets more clients."""
    if store != ETCD:
        with on_one_cluster(NATIVE, store, server, settings) as steps:
            yield steps
        return
    with _etcd_api(store, server, settings) as target:
        Load().fill(target)
        unary = {name: replace(one, clients=one.clients * one.depth, depth=1) for name, one in NATIVE.items()}
        yield _steps(unary, target, settings)


@contextmanager
def etcd_latency(store: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Calls and watches each store through etcd's API."""
    with _etcd_api(store, server, settings) as target:
        Load().fill(target)
        watched = replace(target, command="etcd-watch")
        yield {**_steps(CALLS, target, settings), **_steps(WATCHES, watched, settings)}


@contextmanager
def etcd_memory(store: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Measures the memory for stored keys, and its growth while a client reads them all, in megabytes."""

    def read_all(method: str) -> None:
        output = output_of([settings.side_by_side, "etcd-read-all", target.endpoints[0], method])
        if json.loads(output)["rows"] < settings.memory_keys:
            raise BenchmarkError(f"failed to read all keys: {output.strip()}")

    def growth(method: str) -> Figures:
        # Fills the caches. Freed memory then takes a while to return to the system.
        read_all("pages")
        time.sleep(settings.seconds / 2)
        for pid in target.pids:
            reset_peak_memory(pid)
        before = {pid: memory_bytes(pid) for pid in target.pids}
        read_all(method)
        return {method: max(memory_bytes(pid, peak=True) - used for pid, used in before.items()) / 1e6}

    with _etcd_api(store, server, settings) as target:
        resident = partial(_resident, Load(), target, settings)
        yield {"resident": resident, **{method: partial(growth, method) for method in READ_METHODS}}


def eventual_loads(is_durable: bool) -> dict[str, Load]:
    """Returns the loads that are compared with Cassandra. Reads do not depend on durability."""
    return {
        f"`{level}` {workload}s, {4 * depth} in flight": Load(
            1, workload, 4, depth, "eventual-hash-16", level
        )
        for workload in (["get", "put"] if is_durable else ["put"])
        for level in (f"eventual:{copies}{'' if is_durable else ',memory'}" for copies in ("one", "quorum"))
        for depth in (16, 64)
    }


@contextmanager
def cassandra(is_durable: bool, store: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Compares eventual stores. Cassandra sets durability per node, and Quorate per write."""
    loads = eventual_loads(is_durable)
    keys = Load(keyspace="eventual-hash-16", level="eventual:quorum")
    if store == CASSANDRA:
        loads = {name: replace(one, level=one.level.removesuffix(",memory")) for name, one in loads.items()}
    with _eventual_store(is_durable, store, server, settings) as target:
        keys.fill(target)
        steps = _steps(loads, target, settings)
        # Java compiles its hot paths only after a while.
        for step in steps.values():
            step()
        yield {**steps, "resident": partial(_resident, keys, target, settings)}


@contextmanager
def _eventual_store(is_durable: bool, store: str, server: str, settings: Settings) -> Iterator[Target]:
    if store == CASSANDRA:
        with local_cassandra(server, settings.side_by_side, settings.heap_mib, is_durable) as target:
            yield target
        return
    with settings.cluster(server) as cluster:
        cluster.create("eventual-hash-16", *KEYSPACES["eventual-hash-16"])
        yield cluster


@contextmanager
def _etcd_api(store: str, server: str, settings: Settings) -> Iterator[ForeignTarget]:
    with etcd.local_etcd(server) if store == ETCD else settings.etcd_api(server) as servers:
        yield ForeignTarget(settings.side_by_side, "etcd", servers.endpoints, servers.pids)


def _steps(loads: Mapping[str, Load], target: Target, settings: Settings) -> Steps:
    return {name: partial(measure, name, load, target, settings) for name, load in loads.items()}


def _resident(load: Load, target: Target, settings: Settings) -> Figures:
    replace(load, keys=settings.memory_keys).with_options("--value-bytes", "100").fill(target)
    # Wait for background writes.
    time.sleep(2 * settings.seconds)
    return {"resident": max(map(memory_bytes, target.pids)) / 1e6}
