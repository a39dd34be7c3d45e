#!/usr/bin/env python3
"""Compares query times with SQLite and DuckDB on the same rows, and measures the p99 of concurrent puts.

    cargo build --release
    python3 bench/speed/sql.py target/release/quorate [--keys 10000000] [--rate 250]

Three nodes hold readings of 100 devices as JSON, in four ranges. They are exported to a key-value table:
as CSV for SQLite, and as Parquet for DuckDB. Each engine gets an index on one field. All three must return
the same results.
"""

import argparse
import csv
import json
import os
import sqlite3
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

from backup import ROUND_SECONDS, beside
from eventual import Cluster
from grow import KEYSPACE, start

DEVICES = 100
ROUNDS = 3
TXN_PUTS = 2500
CUTS = ["device/025", "device/050", "device/075"]
COUNT = "SELECT count(*) FROM {table} WHERE key >= 'device/0' AND key < 'device/1'"
GROUP = "SELECT {site} AS s, count(*), max({level}) FROM {table} WHERE key < 'device/{below}' GROUP BY 1 ORDER BY 1"
QUERIES = [
    ("one key", "SELECT {level} FROM {table} WHERE key = 'device/042/00000007'"),
    ("count of a prefix, all keys", COUNT),
    ("group by, a tenth of the keys", GROUP.replace("{below}", "010")),
    ("one value of a field, by index", "SELECT key FROM {table} WHERE {serial} = 4207"),
]
BESIDE = [
    ("group by", f"SELECT site, max(level) FROM {KEYSPACE} GROUP BY site"),
    ("all rows", f"SELECT key FROM {KEYSPACE} WHERE level < 0"),
]
FIELDS = {"site": "text", "level": "integer", "serial": "integer"}
EXTRACTED = {name: f"CAST(value ->> '{name}' AS {kind})" for name, kind in FIELDS.items()}


def load(cluster, keys):
    each = keys // DEVICES

    def put(serial):
        device, number = divmod(serial, each)
        value = f'{{"site": "site-{serial % 7}", "level": {serial % 1000}, "serial": {serial}}}'
        return {"put": {"key": f"device/{device:03}/{number:08}", "value": value}}

    def write(first):
        path = f"{cluster.dir}/{first}.json"
        with open(path, "w", encoding="utf-8") as file:
            file.write(json.dumps({"then": [put(serial) for serial in range(first, min(first + TXN_PUTS, keys))]}))
        finish(cluster, "txn", path)
        os.remove(path)

    for cut in CUTS:
        finish(cluster, "range", "split", cut)
    with ThreadPoolExecutor(2) as writers:
        list(writers.map(write, range(0, keys, TXN_PUTS)))


def finish(cluster, *arguments):
    command = start(cluster, *arguments, "--timeout", "60s")
    command.communicate()
    if command.returncode:
        raise SystemExit(f"{arguments} failed")


def others(path):
    """Name, connection and fields of each other engine, with the exported rows."""
    lite = sqlite3.connect(f"{path}.sqlite")
    lite.execute(f"CREATE TABLE {KEYSPACE} (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
    with open(f"{path}.csv", encoding="utf-8", newline="") as file:
        next(file)
        lite.executemany(f"INSERT INTO {KEYSPACE} VALUES (?, ?)", csv.reader(file))
    lite.execute(f"CREATE INDEX by_serial ON {KEYSPACE} ({EXTRACTED['serial']})")
    lite.commit()
    yield "SQLite", lite, EXTRACTED
    try:
        import duckdb
    except ImportError:
        raise SystemExit("the duckdb module is missing: pip install duckdb")
    duck = duckdb.connect(f"{path}.duckdb", config={"autoinstall_known_extensions": False})
    duck.execute(f"CREATE TABLE {KEYSPACE} AS SELECT *, {EXTRACTED['serial']} AS serial FROM read_parquet('{path}.parquet')")
    # DuckDB does not use expression indexes, so the field gets its own column.
    duck.execute(f"CREATE INDEX by_serial ON {KEYSPACE} (serial)")
    yield "DuckDB", duck, {**EXTRACTED, "serial": "serial"}


def timed(ask):
    began = time.monotonic()
    answer = [[str(cell) for cell in row] for row in ask()]
    return time.monotonic() - began, answer


def compare(cluster):
    endpoints = ",".join(node["endpoint"] for node in cluster.nodes)
    sql = [cluster.binary, "--endpoints", endpoints, "--timeout", "60s", "sql", "--output"]
    path = f"{cluster.dir}/rows"
    for form in ("csv", "parquet"):
        with open(f"{path}.{form}", "wb") as file:
            export = [*sql, form, f"SELECT key, value FROM {KEYSPACE}"]
            seconds, _ = timed(lambda: subprocess.check_call(export, stdout=file) or [])
        print(f"all rows as {form}: {seconds:.1f} s", flush=True)
    plain = {name: name for name in FIELDS}

    def ours(query):
        text = subprocess.check_output([*sql, "csv", query.format(table=KEYSPACE, **plain)], text=True)
        return list(csv.reader(text.splitlines()))[1:]

    def theirs(engine, fields):
        return lambda query: engine.execute(query.format(table=KEYSPACE, **fields)).fetchall()

    engines = {"Quorate": ours, **{name: theirs(*engine) for name, *engine in others(path)}}
    for name, query in QUERIES:
        rounds = [[timed(lambda: ask(query)) for ask in engines.values()] for _ in range(ROUNDS)]
        if any(answer != rounds[0][0][1] or not answer for one in rounds for _, answer in one):
            raise SystemExit(f"{name}: the results differ: {rounds[0]}")
        medians = [statistics.median(seconds for seconds, _ in runs) for runs in zip(*rounds)]
        print(f"{name:32}", *(f"{engine} {seconds:.3f} s" for engine, seconds in zip(engines, medians)), flush=True)


def main():
    parser = argparse.ArgumentParser(description="Measures SQL query times.")
    parser.add_argument("binary")
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("--rate", type=int, default=250, help="puts per second")
    chosen = parser.parse_args()
    cluster = Cluster(chosen.binary, ROUND_SECONDS)
    try:
        cluster.run(cluster.nodes, ["keyspace", "create", KEYSPACE, "--mode", "strong", "--history", "20m"])
        print(f"loaded in {timed(lambda: load(cluster, chosen.keys) or [])[0]:.0f} s", flush=True)
        index = ["index", "create", "by-serial", "--on", "$.serial"]
        print(f"indexed in {timed(lambda: finish(cluster, *index) or [])[0]:.0f} s", flush=True)
        compare(cluster)
        for name, query in BESIDE:
            calm = beside(cluster, "calm", None, chosen.rate, 3)
            queries = start(cluster, "sql", ";".join([query] * 500), "--timeout", "60s")
            try:
                beside(cluster, name, queries, chosen.rate, 3, calm)
            finally:
                queries.terminate()
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
