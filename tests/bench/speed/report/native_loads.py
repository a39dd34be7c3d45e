"""Loads of `quorate bench` that are compared with each other, and with an earlier release."""

import os
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from harness.cluster import Cluster
from harness.load import Load, Result, Target
from report.rounds import Steps
from report.settings import Settings
from report.table import Figures

# The options of each keyspace that loads name, other than `default`.
KEYSPACES = {
    "strong": ["--mode", "strong"],
    "eventual": ["--mode", "eventual"],
    "ordered": ["--split", "by-hand"],
    "strong-hash-16": ["--mode", "strong", "--partitioning", "hash(16)"],
    "eventual-hash-16": ["--mode", "eventual", "--partitioning", "hash(16)"],
    **{f"hash-{n}": ["--partitioning", f"hash({n})", "--split", "by-hand"] for n in (12, 16, 36, 256)},
}
# One slow put, such as one during an election or a flush, must not fail the whole group.
FILL_TIMEOUT = ("--timeout", "60s")
UNARY = Load(clients=64, depth=1)
STREAMED = Load(clients=4, depth=64)
# Three generators share about the usual 256 requests in flight. Writes come last: they leave background work.
GENERATORS = 3
SCALED = {
    "linearizable gets": Load(workload="get", depth=85),
    "`eventual:one` gets": Load(workload="get", depth=85, level="eventual:one"),
    "linearizable puts": Load(depth=85),
    "`eventual:quorum` puts": Load(depth=85, level="eventual:quorum"),
}


def figures(name: str, result: Result) -> Figures:
    """Names the rate, `p50` and `p99` in milliseconds, and `CPU` in microseconds per request."""
    return {
        name: result.per_second,
        f"{name}, p50": result.p50_us / 1e3,
        f"{name}, p99": result.p99_us / 1e3,
        f"{name}, CPU": result.cpu_us,
        "errors": result.errors,
    }


def measure(name: str, load: Load, target: Target, settings: Settings) -> Figures:
    """Runs a load on existing keys, after a warm-up."""
    result = replace(load, seconds=settings.seconds).with_options("--load", "never").run(target)
    if isinstance(target, Cluster):
        _settle(target, load)
    return figures(name, result)


def _settle(cluster: Cluster, load: Load) -> None:
    """Waits for absorption, which would slow down the next load on any cluster."""
    if "eventual" in load.level and load.workload != "get" and "eventual" not in load.keyspace:
        cluster.wait_for_absorption()


def _create(cluster: Cluster, loads: Sequence[Load], settings: Settings) -> None:
    """Creates the keyspaces of the loads, and writes the keys that they read."""
    keyspaces = {load.keyspace for load in loads} - {"default"}
    for keyspace in sorted(keyspaces):
        cluster.create(keyspace, *KEYSPACES[keyspace])
    for keyspace, keys in {(load.keyspace, load.keys) for load in loads if load.workload != "put"}:
        level = "eventual:all" if "eventual" in keyspace else "linearizable"
        Load(keyspace=keyspace, keys=keys, level=level).fill(cluster, *FILL_TIMEOUT)
    if keyspaces:
        # Let the new ranges settle after their elections.
        time.sleep(settings.seconds / 2)


@contextmanager
def on_one_cluster(loads: Mapping[str, Load], _: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Runs the loads on one cluster, in their order."""
    with settings.cluster(server) as cluster:
        _create(cluster, list(loads.values()), settings)
        yield {name: partial(measure, name, load, cluster, settings) for name, load in loads.items()}


@contextmanager
def on_new_clusters(loads: Mapping[str, Load], _: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Runs each load on its own cluster, so that the flushes of one do not slow down the next."""

    def step(name: str) -> Figures:
        with on_one_cluster({name: loads[name]}, _, server, settings) as steps:
            return steps[name]()

    yield {name: partial(step, name) for name in loads}


@contextmanager
def over_many_keys(loads: Mapping[str, Load], _: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Runs the loads on one cluster, over `many_keys` existing keys in `default`."""
    filled = Load(keys=settings.many_keys)
    seeds = iter(range(1 << 32, 1 << 63, 1 << 32))

    def step(name: str) -> Figures:
        # Some loads read their key, so its page must be as likely to be cached in every turn.
        warm = replace(filled, workload="get", seconds=settings.seconds / 2, warmup=False)
        warm.with_options("--load", "never", "--seed", str(next(seeds))).run(cluster)
        # With the same seed, each turn would use only the keys of the previous one.
        load = replace(loads[name], keys=filled.keys).with_options("--seed", str(next(seeds)))
        return measure(name, load, cluster, settings)

    with settings.cluster(server) as cluster:
        filled.fill(cluster, *FILL_TIMEOUT)
        yield {name: partial(step, name) for name in loads}


@contextmanager
def nine_nodes(_: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Compares nine nodes with three clusters of three. Both have the same keys and ranges per node."""
    with ExitStack() as stack:
        large = stack.enter_context(settings.cluster(server, "--nodes", "9"))
        small = [stack.enter_context(settings.cluster(server)) for _ in range(GENERATORS)]
        steps = {}
        for suffix, clusters, keyspace in [("", [large], "hash-36"), (", independent", small, "hash-12")]:
            keys = GENERATORS * settings.cluster_keys // len(clusters)
            loads = {name: replace(load, keyspace=keyspace, keys=keys) for name, load in SCALED.items()}
            for cluster in clusters:
                _create(cluster, list(loads.values()), settings)
            for name, load in loads.items():
                steps[name + suffix] = partial(_at_once, name + suffix, load, clusters, settings)
                if clusters == [large]:
                    # A generator spreads its requests over three times as many connections.
                    title, deeper = f"{name}, equal depth", replace(load, depth=GENERATORS * load.depth)
                    steps[title] = partial(_at_once, title, deeper, clusters, settings)
        suffixes = ("", ", independent", ", equal depth")
        yield {name + suffix: steps[name + suffix] for name in SCALED for suffix in suffixes}


def _at_once(name: str, load: Load, clusters: Sequence[Cluster], settings: Settings) -> Figures:
    """Spreads the generators over the clusters, and adds up their rates."""

    def generate(index: int) -> Result:
        own = load.with_options("--load", "never", "--seed", str(index << 32))
        return replace(own, seconds=settings.seconds).run(clusters[index % len(clusters)])

    with ThreadPoolExecutor(GENERATORS) as pool:
        results = list(pool.map(generate, range(GENERATORS)))
    for cluster in clusters:
        _settle(cluster, load)
    return {name: sum(one.per_second for one in results), "errors": sum(one.errors for one in results)}


@contextmanager
def tls(loads: Mapping[str, Load], _: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Runs each load without TLS, with it (`NAME, TLS`), and with permission checks too (`NAME, users`)."""
    with (
        settings.cluster(server) as plain,
        settings.cluster(server, "--secure") as encrypted,
        settings.cluster(server, "--secure") as users,
    ):
        encrypted.run("auth", "disable", "--yes")
        encrypted.run("user", "remove", "admin", "--yes")
        yield {
            name + suffix: partial(measure, name + suffix, load, cluster, settings)
            for name, load in loads.items()
            for suffix, cluster in [("", plain), (", TLS", encrypted), (", users", users)]
        }


@contextmanager
def disturbances(_: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Measures strong puts during eventual ones, and eventual puts while a node is stopped (SIGSTOP)."""
    strong = replace(UNARY, keyspace="strong")
    eventual = replace(UNARY, keyspace="eventual", level="eventual:one")

    def during(keyspace: str) -> Figures:
        other = Load(clients=8, depth=64, keyspace=keyspace, level="eventual:one")
        with ThreadPoolExecutor() as pool:
            running = pool.submit(measure, "", other.with_options("--rate", "10000"), cluster, settings)
            own = measure(f"during {keyspace}", strong, cluster, settings)
        return own | {"errors": own["errors"] + running.result()["errors"]}

    def stopped() -> Figures:
        os.kill(cluster.pids[-1], signal.SIGSTOP)
        try:
            return measure("one stopped", eventual, two_nodes, settings)
        finally:
            os.kill(cluster.pids[-1], signal.SIGCONT)
            # Wait for the node to catch up.
            time.sleep(settings.seconds)

    with settings.cluster(server) as cluster:
        _create(cluster, [strong, eventual], settings)
        two_nodes = replace(cluster, nodes=cluster.nodes[:-1])
        yield {
            "alone": partial(measure, "alone", strong, cluster, settings),
            "during eventual": partial(during, "eventual"),
            "during default": partial(during, "default"),
            "all up": partial(measure, "all up", eventual, two_nodes, settings),
            "one stopped": stopped,
        }
