#!/usr/bin/env python3
"""Compares query times with SQLite and DuckDB on the same rows, and measures the p99 of concurrent puts.

    cargo build --release
    python3 tests/bench/speed/sql.py target/release/quorate [--keys 10000000] [--rate 250]

Three nodes hold readings of 100 devices as JSON, in four ranges. They are exported to a key-value table:
as CSV for SQLite, and as Parquet for DuckDB. Each engine gets an index on one field. All three must return
the same results.
"""

import csv
import json
import os
import sqlite3
import statistics
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from backup import KEYSPACE, during
from harness.arguments import script_parser
from harness.cluster import Cluster, local_cluster
from harness.processes import BenchmarkError, output_of

Rows = Sequence[Sequence[object]]
# A name, a function that runs a query, and the expression for each field.
Engine = tuple[str, Callable[[str], Rows], dict[str, str]]

TIMEOUT = ["--timeout", "60s"]
DEVICES = 100
ROUNDS = 3
TXN_PUTS = 2500
CUTS = ["device/025", "device/050", "device/075"]
COUNT = "SELECT count(*) FROM {table} WHERE key >= 'device/0' AND key < 'device/1'"
GROUP = (
    "SELECT {site} AS s, count(*), max({level}) FROM {table} WHERE key < 'device/{below}' "
    "GROUP BY 1 ORDER BY 1"
)
QUERIES = [
    ("one key", "SELECT {level} FROM {table} WHERE key = 'device/042/00000007'"),
    ("count of a prefix, all keys", COUNT),
    ("group by, a tenth of the keys", GROUP.replace("{below}", "010")),
    ("one value of a field, by index", "SELECT key FROM {table} WHERE {serial} = 4207"),
]
CONCURRENT = [
    ("group by", f"SELECT site, max(level) FROM {KEYSPACE} GROUP BY site"),
    ("all rows", f"SELECT key FROM {KEYSPACE} WHERE level < 0"),
]
FIELDS = {"site": "text", "level": "integer", "serial": "integer"}
EXTRACTED = {name: f"CAST(value ->> '{name}' AS {kind})" for name, kind in FIELDS.items()}


def load(cluster: Cluster, keys: int) -> None:
    """Splits the keyspace, and writes this many readings."""
    each = keys // DEVICES

    def put(serial: int) -> dict[str, dict[str, str]]:
        device, number = divmod(serial, each)
        value = f'{{"site": "site-{serial % 7}", "level": {serial % 1000}, "serial": {serial}}}'
        return {"put": {"key": f"device/{device:03}/{number:08}", "value": value}}

    def write(first: int) -> None:
        path = f"{cluster.dir}/{first}.json"
        with open(path, "w", encoding="utf-8") as file:
            file.write(
                json.dumps({"then": [put(serial) for serial in range(first, min(first + TXN_PUTS, keys))]})
            )
        cluster.run("txn", path, *TIMEOUT, keyspace=KEYSPACE)
        os.remove(path)

    for cut in CUTS:
        cluster.run("range", "split", cut, *TIMEOUT, keyspace=KEYSPACE)
    with ThreadPoolExecutor(2) as writers:
        list(writers.map(write, range(0, keys, TXN_PUTS)))


def others(path: str) -> Iterator[Engine]:
    """Loads the exported rows into each other engine."""
    lite = sqlite3.connect(f"{path}.sqlite")
    lite.execute(f"CREATE TABLE {KEYSPACE} (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
    with open(f"{path}.csv", encoding="utf-8", newline="") as file:
        next(file)
        lite.executemany(f"INSERT INTO {KEYSPACE} VALUES (?, ?)", csv.reader(file))
    lite.execute(f"CREATE INDEX by_serial ON {KEYSPACE} ({EXTRACTED['serial']})")
    lite.commit()
    yield "SQLite", lambda query: lite.execute(query).fetchall(), EXTRACTED
    try:
        import duckdb
    except ImportError:
        raise SystemExit("the duckdb module is missing: pip install duckdb") from None
    duck = duckdb.connect(f"{path}.duckdb", config={"autoinstall_known_extensions": False})
    duck.execute(
        f"CREATE TABLE {KEYSPACE} AS SELECT *, {EXTRACTED['serial']} AS serial "
        f"FROM read_parquet('{path}.parquet')"
    )
    # DuckDB does not use expression indexes, so the field gets its own column.
    duck.execute(f"CREATE INDEX by_serial ON {KEYSPACE} (serial)")
    yield "DuckDB", lambda query: duck.execute(query).fetchall(), {**EXTRACTED, "serial": "serial"}


def timed(action: Callable[[], object]) -> float:
    """Returns the seconds that an action takes."""
    began = time.monotonic()
    action()
    return time.monotonic() - began


def compare(cluster: Cluster) -> None:
    """Runs the queries on each engine in turns, and prints the median times."""
    path = f"{cluster.dir}/rows"
    for form in ("csv", "parquet"):
        export = cluster.command("sql", f"SELECT key, value FROM {KEYSPACE}", *TIMEOUT, output=form)
        with open(f"{path}.{form}", "wb") as file:
            seconds = timed(partial(subprocess.check_call, export, stdout=file))
        print(f"all rows as {form}: {seconds:.1f} s", flush=True)

    def ours(query: str) -> Rows:
        text = output_of(cluster.command("sql", query, *TIMEOUT, output="csv"))
        return list(csv.reader(text.splitlines()))[1:]

    engines: list[Engine] = [("Quorate", ours, {name: name for name in FIELDS}), *others(path)]
    for name, query in QUERIES:
        times: dict[str, list[float]] = {}
        results = []
        for engine, execute, fields in engines * ROUNDS:
            began = time.monotonic()
            rows = execute(query.format(table=KEYSPACE, **fields))
            times.setdefault(engine, []).append(time.monotonic() - began)
            results.append([[str(cell) for cell in row] for row in rows])
        if any(result != results[0] or not result for result in results):
            raise BenchmarkError(f"{name}: the results differ: {results}")
        medians = [f"{engine} {statistics.median(runs):.3f} s" for engine, runs in times.items()]
        print(f"{name:32}", *medians, flush=True)


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--rate", type=int, default=250, help="puts per second")
    options = parser.parse_args()
    with local_cluster(options.binary) as cluster:
        cluster.create(KEYSPACE, "--mode", "strong", "--history", "20m", "--split", "by-hand")
        print(f"loaded in {timed(lambda: load(cluster, options.keys)):.0f} s", flush=True)
        index = ["index", "create", "by-serial", "--on", "$.serial"]
        seconds = timed(lambda: cluster.run(*index, *TIMEOUT, keyspace=KEYSPACE))
        print(f"indexed in {seconds:.0f} s", flush=True)
        compare(cluster)
        for name, query in CONCURRENT:
            calm = during(cluster, "calm", None, options.rate, 3)
            queries = cluster.start("sql", ";".join([query] * 500), *TIMEOUT)
            try:
                during(cluster, name, queries, options.rate, 3, calm)
            finally:
                queries.terminate()


if __name__ == "__main__":
    main()
