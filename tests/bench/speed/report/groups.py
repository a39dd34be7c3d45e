"""The rows of the table and their goals, grouped by the measurement that produces them.

A title can name a field of `Settings` in braces.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial

from harness.load import Load
from report import etcd_loads, measurements, native_loads, other_stores, ycsb
from report.native_loads import STREAMED, UNARY, on_new_clusters, on_one_cluster
from report.rounds import Group
from report.settings import Settings
from report.table import BASELINE, CASSANDRA, CURRENT, ETCD, Figures, Row, headline

WITH_ETCD = (CURRENT, BASELINE, ETCD)
LINEARIZABLE = {"gets": Load(workload="get"), "puts": Load()}
PUTS = {
    "`linearizable`, one range": Load(keyspace="ordered"),
    "`linearizable`, `hash(16)`": Load(keyspace="hash-16"),
    "`linearizable`, `hash(256)`": Load(keyspace="hash-256"),
    "`eventual:one`, `mixed` keyspace": Load(level="eventual:one"),
    "`eventual:one`, `eventual` keyspace": Load(keyspace="eventual", level="eventual:one"),
}
# The linearizable loads come first, while no key has eventual writes.
LEVELS = {
    f"{workload}s in `{keyspace}`, `{level}`": Load(workload=workload, keyspace=keyspace, level=level)
    for keyspace, level in [
        ("strong", "linearizable"),
        *(
            ("default", level)
            for level in ("linearizable", "eventual:one", "eventual:quorum", "eventual:all")
        ),
        ("default", "linearizable@2s > eventual:one"),
        ("eventual", "eventual:one"),
        ("eventual", "eventual:quorum"),
    ]
    for workload in ("get", "put")
}
LADDER = "linearizable@500ms > eventual:one"
# Keyspace, workload and level of each load, and its goal relative to `linearizable`.
LOG_FIRST_GOALS = {
    ("default", "put", LADDER): 0.8,
    ("default", "put", "eventual:quorum"): 0.8,
    ("default", "put", "eventual:one"): 0.85,
    ("default", "get", "eventual:quorum"): 0.9,
}
WEAKER_GOALS = LOG_FIRST_GOALS | {
    ("default", "put", "eventual:all"): 0.6,
    ("default", "get", "eventual:all"): 0.5,
    ("eventual", "put", "eventual:quorum"): 0.45,
    ("eventual", "get", "eventual:quorum"): 0.55,
}
PIPELINED = Load()
FIXED_RATE = Load(options=("--rate", "500"))
RANGES = {
    title: {f"{title}, `{it}`": replace(load, keyspace=it) for it in ("ordered", "hash-16", "hash-256")}
    for title, load in [("pipelined puts", PIPELINED), ("unary puts", UNARY), ("500 puts/s", FIXED_RATE)]
}
ONE_CLIENT = {level: Load(depth=1, level=level) for level in ("linearizable", "eventual:one")}
SMALL_PUTS = {"puts, 64 clients": UNARY, "puts, 256 in flight": STREAMED}
REQUESTS = SMALL_PUTS | {"gets, 64 clients": replace(UNARY, workload="get")}
GETS = {
    "gets, 1 client": replace(UNARY, workload="get", clients=1),
    "gets, 256 in flight": Load(workload="get"),
}
# Over 16 ranges, nearly all pairs of keys lie in two of them.
TRANSACTIONS = {
    f"transactions, {clients} client(s){suffix}": Load(1, workload, clients, 1, "strong-hash-16")
    for clients in (1, 16)
    for suffix, workload in [("", "txn:1"), (", two ranges", "txn:2")]
}


def _standalone(measure: Callable[[str, Settings], Figures], rows: Sequence[Row]) -> Group:
    return Group(lambda _, server, settings: nullcontext({"all": partial(measure, server, settings)}), rows)


def _etcd_benchmark(
    title: str,
    loads: Sequence[etcd_loads.Load],
    keys: Callable[[Settings], int] = lambda settings: settings.list_keys,
) -> Group:
    return Group(
        lambda store, server, settings: etcd_loads.steps(loads, keys(settings), store, server, settings),
        list(etcd_loads.rows(title, loads)),
        WITH_ETCD,
        turns=3,
        tool="etcd-benchmark",
    )


def _against(store: str, names: Iterable[str], title: str = "") -> list[Row]:
    """Returns the throughput, latency and CPU time of each load, relative to `store`."""
    return [
        row
        for name in names
        for row in (
            Row(f"{title}{name}, per s", name),
            Row(f"… relative to {store}", name, per_store=store),
            Row("… p50, ms", f"{name}, p50"),
            Row(f"… CPU time per request, relative to {store}", f"{name}, CPU", per_store=store),
        )
    ]


def _variants(loads: Mapping[str, Load], titles: Mapping[str, str]) -> list[Row]:
    """Returns the throughput of each load, and the relative throughput of its variants, by suffix."""
    return [
        row
        for name in loads
        for row in (
            Row(f"{name}, per s", name),
            *(Row(f"… {title}", f"{name}, {suffix}", per=name) for suffix, title in titles.items()),
        )
    ]


def _cassandra(is_durable: bool) -> Group:
    rows = _against(CASSANDRA, other_stores.eventual_loads(is_durable))
    rows.append(Row("memory per node, {memory_keys:,} keys of 100 B, MB", "resident"))
    return Group(partial(other_stores.cassandra, is_durable), rows, (CURRENT, CASSANDRA), tool="side-by-side")


def _weaker(
    goals: Mapping[tuple[str, str, str], float],
    mixed: str = "default",
    is_large: bool = False,
    base: Load = PIPELINED,
) -> Group:
    """Compares levels with `linearizable` on one cluster. The keyspace `mixed` stands in for `default`."""
    loads = {workload: replace(base, workload=workload, keyspace=mixed) for workload in ("get", "put")}
    rows = [Row(f"linearizable {workload}s/s in `{mixed}`", workload) for workload in loads]
    for (keyspace, workload, level), goal in goals.items():
        load = replace(base, workload=workload, keyspace=keyspace.replace("default", mixed), level=level)
        name = f"{workload}s in `{load.keyspace}`, `{level}`"
        loads[name] = load
        rows.append(Row(f"{name}, relative to linearizable", name, per=workload, at_least=goal))
        rows.append(Row("… CPU time per request", f"{name}, CPU", per=f"{workload}, CPU"))
    return Group(partial(native_loads.over_many_keys if is_large else on_one_cluster, loads), rows, turns=3)


def _put_rows(name: str) -> list[Row]:
    first = next(iter(PUTS))
    relative = [] if name == first else [Row("… relative to linearizable in one range", name, per=first)]
    return headline(f"puts/s, {name}", name) + relative


HEADLINE = {
    # Turns differ by a tenth, so it takes many to resolve a twentieth.
    "linearizable": Group(
        partial(on_one_cluster, LINEARIZABLE),
        [row for name in LINEARIZABLE for row in headline(f"linearizable {name}/s in `default`", name)],
        turns=6,
    ),
    "puts": Group(partial(on_new_clusters, PUTS), [row for name in PUTS for row in _put_rows(name)]),
    "ycsb": Group(
        partial(on_one_cluster, ycsb.LOADS),
        [row for name in ycsb.LOADS for row in headline(f"YCSB {name}, requests/s", name)],
    ),
    "etcd": _etcd_benchmark("etcd's benchmark", etcd_loads.HEADLINE),
    "transfer": _standalone(
        measurements.transfer,
        [
            *headline("`import`, rows/s", "import"),
            Row("`export`, s", "export"),
            Row("… relative to `scan`", "export", per="scan", at_most=2),
        ],
    ),
}
WORKLOADS = {
    "lists": _etcd_benchmark("`Range` over {list_keys:,} values of 4 KB", etcd_loads.LISTS),
    "lists-large": _etcd_benchmark(
        "`Range` over {large_list_keys:,} values of 4 KB",
        etcd_loads.LISTS,
        lambda settings: settings.large_list_keys,
    ),
    "etcd-loads": _etcd_benchmark("etcd's benchmark", etcd_loads.OTHERS),
    "nine-nodes": Group(
        native_loads.nine_nodes,
        [
            row
            for name in native_loads.SCALED
            for row in (
                Row(f"nine nodes, `hash(36)`, {name}/s", name),
                Row("… relative to three clusters, `hash(12)`", name, f"{name}, independent", at_least=0.8),
                Row("… at equal depth per connection", f"{name}, equal depth", f"{name}, independent"),
            )
        ],
        turns=2,
    ),
    "weaker": _weaker(WEAKER_GOALS),
    "weaker-16-ranges": _weaker(LOG_FIRST_GOALS, "hash-16"),
    "weaker-contexts": _weaker(
        {load: goal for load, goal in LOG_FIRST_GOALS.items() if load[1] == "put"},
        base=Load(options=("--with-context",)),
    ),
    "weaker-unary": _weaker(LOG_FIRST_GOALS, base=UNARY),
    "weaker-rate": _weaker(LOG_FIRST_GOALS, base=FIXED_RATE),
    "ranges": Group(
        partial(on_new_clusters, {name: load for loads in RANGES.values() for name, load in loads.items()}),
        [
            row
            for loads in RANGES.values()
            for name in loads
            for row in (Row(f"{name}, per s", name), Row("… CPU time, µs each", f"{name}, CPU"))
        ],
    ),
    "million-keys": _weaker(LOG_FIRST_GOALS, is_large=True),
    "weaker-latency": Group(
        partial(on_one_cluster, ONE_CLIENT),
        [
            Row(
                "one client's `eventual:one` put, p50 relative to linearizable",
                "eventual:one, p50",
                "linearizable, p50",
            )
        ],
        turns=3,
    ),
    "writes": replace(
        _standalone(
            measurements.write_growth,
            [
                Row("random puts/s, 10 million keys, first {write_seconds:g} s", "first rate"),
                Row("… bytes written per put and replica", "first", at_most=2000),
                Row("random puts/s after {write_puts:,} puts", "last rate"),
                Row("… relative to the first interval", "last rate", per="first rate", at_least=0.5),
                Row("… bytes written per put and replica", "last", at_most=2000),
                Row("… the same in the highest interval", "highest"),
            ],
        ),
        is_repeated=False,
    ),
}
STORES = {
    "native": Group(
        other_stores.native, _against(ETCD, other_stores.NATIVE, "own API, "), WITH_ETCD, tool="side-by-side"
    ),
    "etcd-latency": Group(
        other_stores.etcd_latency,
        _against(ETCD, other_stores.CALLS | other_stores.WATCHES, "etcd's API, "),
        WITH_ETCD,
        tool="side-by-side",
    ),
    "etcd-memory": Group(
        other_stores.etcd_memory,
        [
            Row("memory per node, {memory_keys:,} keys of 100 B, MB", "resident"),
            *(Row(f"… growth while all are read: {method}", method) for method in other_stores.READ_METHODS),
        ],
        WITH_ETCD,
        tool="side-by-side",
    ),
    "cassandra": _cassandra(is_durable=True),
    "cassandra-periodic": _cassandra(is_durable=False),
}
COSTS = {
    "cpu": Group(
        partial(on_one_cluster, {name: replace(load, keyspace="strong") for name, load in REQUESTS.items()}),
        _against(BASELINE, REQUESTS),
        turns=3,
    ),
    "levels": Group(partial(on_one_cluster, LEVELS), _against(BASELINE, LEVELS)),
    "fence": Group(
        partial(
            on_one_cluster,
            GETS | {f"{name}, fence": one.with_options("--fence") for name, one in GETS.items()},
        ),
        _variants(GETS, {"fence": "with a fence"}),
        turns=3,
    ),
    "transactions": Group(
        partial(on_one_cluster, TRANSACTIONS),
        [
            Row(
                f"p50 of {name}, relative to one", f"{name}, p50", f"{name.removesuffix(', two ranges')}, p50"
            )
            for name in TRANSACTIONS
            if name.endswith("two ranges")
        ],
    ),
    "tls": Group(
        partial(native_loads.tls, SMALL_PUTS),
        _variants(SMALL_PUTS, {"TLS": "with TLS", "users": "with TLS and permission checks"}),
        turns=3,
    ),
    "absorption": _standalone(
        measurements.absorption,
        [
            Row("`eventual:one` puts/s at a fixed rate", "rate"),
            Row("… p99 absorption lag, upper bound in s", "lag"),
            Row("… s from the last put until the overlay is empty", "backlog"),
        ],
    ),
    "disturbances": Group(
        native_loads.disturbances,
        [
            Row("linearizable puts/s, 64 clients", "alone"),
            Row("… during 10,000 eventual puts/s without a log", "during eventual", per="alone"),
            Row("… during 10,000 eventual puts/s that are absorbed", "during default", per="alone"),
            Row("`eventual:one` puts/s through two nodes, 64 clients", "all up"),
            Row("… while the third is stopped", "one stopped", per="all up"),
        ],
    ),
    "memory": _standalone(
        measurements.idle_memory, [Row("memory per idle range, KB", "kilobytes", at_most=64)]
    ),
    "join": _standalone(
        measurements.joining_node,
        [
            Row("p99 of puts while a node joins, ms", "joining"),
            Row("… relative to before", "joining", per="calm", at_most=3),
        ],
    ),
    "plot": replace(_standalone(ycsb.curves, []), stores=(CURRENT,)),
}
SETS = {"headline": HEADLINE, "workloads": WORKLOADS, "stores": STORES, "costs": COSTS}
GROUPS = {name: group for groups in SETS.values() for name, group in groups.items()}


def select(names: Iterable[str]) -> list[str]:
    """Replaces the names of sets with their groups, and omits repetitions."""
    return list(dict.fromkeys(group for name in names for group in SETS.get(name, [name])))
