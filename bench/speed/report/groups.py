"""The rows of the table and their goals, grouped by the measurement that produces them."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial

from report import measurements, ycsb
from report.etcd_loads import LISTS, OTHERS, Suite
from report.settings import Settings
from report.table import BASELINE, CURRENT, ETCD, Figures, Row

# Prepares a server, and yields the function that measures one turn.
Measurement = Callable[[str, Settings], AbstractContextManager[Callable[[], Figures]]]
# Starts and stops its own clusters.
Standalone = Callable[[str, Settings], Figures]


@dataclass(frozen=True)
class Group:
    """The measurement for each store, the rows that show its figures, and the turns in a round."""

    stores: dict[str, Measurement]
    rows: list[Row]
    turns: int = 1


def _standalone(measure: Standalone) -> Measurement:
    return lambda server, settings: nullcontext(partial(measure, server, settings))


def _both(measure: Standalone) -> dict[str, Measurement]:
    return dict.fromkeys((CURRENT, BASELINE), _standalone(measure))


def _ranges(*loads: str) -> dict[str, Measurement]:
    return _both(partial(measurements.many_ranges, loads))


def _against_etcd(suite: Suite) -> Group:
    stores: dict[str, Measurement] = {
        CURRENT: suite.on_quorate,
        BASELINE: suite.on_quorate,
        ETCD: suite.on_etcd,
    }
    return Group(stores, list(suite.rows()), turns=3)


GROUPS = {
    "eventual": Group(
        _both(measurements.eventual_puts),
        [
            Row("linearizable puts/s", "strong"),
            Row("`eventual:one` puts/s, `mixed` keyspace", "mixed"),
            Row("… relative to linearizable", "mixed", per="strong", at_least=1),
            Row("… p99 absorption lag, upper bound in s", "lag"),
            Row("… s from the last put until the overlay is empty", "backlog"),
            Row("the same on a single node, without replication", "unreplicated mixed"),
            Row("… relative to linearizable on three nodes", "unreplicated mixed", per="strong"),
            Row("`eventual:one` puts/s, `eventual` keyspace", "eventual"),
            Row("… relative to linearizable", "eventual", per="strong", at_least=1.5),
            Row("the same on a single node, without replication", "unreplicated"),
            Row("… relative to linearizable on three nodes", "unreplicated", per="strong"),
        ],
    ),
    "ranges": Group(
        _ranges("hash(16), doubled", "hash(16)", "ordered", "hash(16), fixed"),
        [
            Row("puts/s, one range", "ordered"),
            Row("puts/s, `hash(16)`", "hash(16)"),
            Row("… relative to one range", "hash(16)", per="ordered", at_least=0.85),
            Row("… puts per AppendEntries request", "hash(16), batch"),
            Row(
                "… with fixed keys, relative to one range with random keys", "hash(16), fixed", per="ordered"
            ),
            Row("… with fixed keys, puts per AppendEntries request", "hash(16), fixed, batch"),
            Row("… with 512 in flight, relative to one range with 256", "hash(16), doubled", per="ordered"),
        ],
    ),
    "ranges-256": Group(
        _ranges("hash(256)", "ordered", "hash(256), doubled"),
        [
            Row("puts/s, `hash(256)`", "hash(256)"),
            Row("… relative to one range", "hash(256)", per="ordered", at_least=0.4),
            Row("… with 512 in flight, relative to one range with 256", "hash(256), doubled", per="ordered"),
        ],
    ),
    "writes": Group(
        _both(measurements.write_amplification),
        [
            Row("puts/s, 10 million random keys", "rate"),
            Row("… bytes written per put and replica", "first", at_most=2000),
            Row("puts/s in the last interval of `--write-growth`", "last rate"),
            Row("… bytes written per put and replica", "last", at_most=2000),
            Row("… relative to the first interval", "last", per="first"),
            Row("… in the whole run", "mean"),
            Row("… in the highest interval", "highest"),
        ],
    ),
    "transfer": Group(
        _both(measurements.transfer),
        [
            Row("`import`, rows/s", "import"),
            Row("… relative to the baseline", "import", per_store=BASELINE, at_least=5),
            Row("`export`, s", "export"),
            Row("… relative to `scan`", "export", per="scan", at_most=2),
        ],
    ),
    "memory": Group(
        _both(measurements.idle_memory), [Row("memory per idle range, KB", "kilobytes", at_most=64)]
    ),
    "etcd": Group(
        {**_both(measurements.etcd_api), ETCD: _standalone(measurements.etcd_itself)},
        [
            Row("etcd's benchmark, puts/s", "puts"),
            Row("… relative to etcd", "puts", per_store=ETCD, at_least=3),
            Row("the same on a single node, without replication", "unreplicated puts"),
            Row("… relative to three nodes of etcd", "unreplicated puts", per="puts", per_store=ETCD),
        ],
    ),
    # Reads leave no background work, so the stores can stay up and take short turns. That cancels more drift.
    "reads": Group(
        {
            CURRENT: measurements.quorate_reads,
            BASELINE: measurements.quorate_reads,
            ETCD: measurements.etcd_reads,
        },
        [
            Row("etcd's benchmark, linearizable reads/s", "reads"),
            Row("… relative to etcd", "reads", per_store=ETCD, at_least=1.8),
        ],
        turns=10,
    ),
    "lists": _against_etcd(Suite("`Range` over 10,000 values of 4 KB", LISTS, 10_000)),
    "lists-large": _against_etcd(Suite("`Range` over 100,000 values of 4 KB", LISTS, 100_000)),
    "etcd-loads": _against_etcd(Suite("etcd's benchmark", OTHERS)),
    "join": Group(
        _both(measurements.joining_node),
        [
            Row("p99 of puts while a node joins, ms", "joining"),
            Row("… relative to before", "joining", per="calm", at_most=3),
        ],
    ),
    "ycsb": Group(
        _both(ycsb.throughput),
        [
            Row(f"YCSB {workload}, `{level}`, requests/s", f"{workload} {level}")
            for workload in ycsb.WORKLOADS
            for level in ycsb.LEVELS
        ],
    ),
    "plot": Group({CURRENT: _standalone(ycsb.curves)}, []),
}
