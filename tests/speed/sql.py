#!/usr/bin/env python3
"""What queries take, beside SQLite and DuckDB on the same rows, and the p99 of puts beside one.

    cargo build --release
    python3 tests/speed/sql.py target/release/quorate [--keys 1000000] [--rate 250]

Three nodes hold readings of 100 devices as JSON. They are exported as CSV into a table of keys and values
for SQLite, and for DuckDB where its module is installed. All three must give the same answers.
"""

import argparse
import csv
import json
import sqlite3
import statistics
import subprocess
import time

from backup import ROUND_SECONDS, beside
from eventual import Cluster
from grow import KEYSPACE, start

DEVICES = 100
ROUNDS = 3
COUNT = "SELECT count(*) FROM {table} WHERE key >= 'device/0' AND key < 'device/1'"
GROUP = "SELECT {site} AS s, count(*), max({level}) FROM {table} WHERE key < 'device/{below}' GROUP BY 1 ORDER BY 1"
QUERIES = [
    ("one key", "SELECT {level} FROM {table} WHERE key = 'device/042/00000007'"),
    ("count of a prefix, all keys", COUNT),
    ("group by, a tenth of the keys", GROUP.replace("{below}", "010")),
    ("one value of a field, all keys", "SELECT key FROM {table} WHERE {serial} = 4207"),
]
FIELDS = {"site": "text", "level": "integer", "serial": "integer"}


def load(cluster, keys):
    path = f"{cluster.dir}/keys.jsonl"
    with open(path, "w", encoding="utf-8") as file:
        for serial in range(keys):
            device, number = divmod(serial, keys // DEVICES)
            value = json.dumps({"site": f"site-{serial % 7}", "level": serial % 1000, "serial": serial})
            file.write(json.dumps({"key": f"device/{device:03}/{number:08}", "value": value}) + "\n")
    if start(cluster, "import", path, "--timeout", "60s").wait():
        raise SystemExit("the load failed")


def others(path):
    """Name and connection of each other engine, with the rows of a CSV file."""
    lite = sqlite3.connect(f"{path}.sqlite")
    lite.execute(f"CREATE TABLE {KEYSPACE} (key TEXT PRIMARY KEY, value TEXT) WITHOUT ROWID")
    with open(path, encoding="utf-8", newline="") as file:
        next(file)
        lite.executemany(f"INSERT INTO {KEYSPACE} VALUES (?, ?)", csv.reader(file))
    lite.commit()
    yield "SQLite", lite
    try:
        import duckdb
    except ImportError:
        return print("SKIPPED DuckDB: pip install duckdb")
    duck = duckdb.connect(f"{path}.duckdb", config={"autoinstall_known_extensions": False})
    duck.execute(f"CREATE TABLE {KEYSPACE} AS FROM read_csv('{path}', header = true, all_varchar = true)")
    yield "DuckDB", duck


def timed(ask):
    began = time.monotonic()
    answer = [[str(cell) for cell in row] for row in ask()]
    return time.monotonic() - began, answer


def compare(cluster):
    endpoints = ",".join(node["endpoint"] for node in cluster.nodes)
    sql = [cluster.binary, "--endpoints", endpoints, "--timeout", "60s", "--output", "csv", "sql"]
    path = f"{cluster.dir}/rows.csv"
    with open(path, "wb") as file:
        seconds, _ = timed(lambda: subprocess.check_call([*sql, f"SELECT key, value FROM {KEYSPACE}"], stdout=file) or [])
    print(f"all rows as CSV: {seconds:.1f} s", flush=True)
    plain = {name: name for name in FIELDS}
    extracted = {name: f"CAST(value ->> '{name}' AS {kind})" for name, kind in FIELDS.items()}

    def ours(query):
        text = subprocess.check_output([*sql, query.format(table=KEYSPACE, **plain)], text=True)
        return list(csv.reader(text.splitlines()))[1:]

    def theirs(engine):
        return lambda query: engine.execute(query.format(table=KEYSPACE, **extracted)).fetchall()

    engines = {"Quorate": ours, **{name: theirs(engine) for name, engine in others(path)}}
    for name, query in QUERIES:
        rounds = [[timed(lambda: ask(query)) for ask in engines.values()] for _ in range(ROUNDS)]
        if any(answer != rounds[0][0][1] or not answer for one in rounds for _, answer in one):
            raise SystemExit(f"{name}: the answers differ: {rounds[0]}")
        medians = [statistics.median(seconds for seconds, _ in runs) for runs in zip(*rounds)]
        print(f"{name:32}", *(f"{engine} {seconds:.3f} s" for engine, seconds in zip(engines, medians)), flush=True)


def main():
    parser = argparse.ArgumentParser(description="What queries take.")
    parser.add_argument("binary")
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rate", type=int, default=250, help="puts a second")
    chosen = parser.parse_args()
    cluster = Cluster(chosen.binary, ROUND_SECONDS)
    try:
        cluster.run(cluster.nodes, ["keyspace", "create", KEYSPACE, "--mode", "strong"])
        print(f"loaded in {timed(lambda: load(cluster, chosen.keys) or [])[0]:.0f} s", flush=True)
        compare(cluster)
        calm = beside(cluster, "calm", None, chosen.rate, 4)
        scan = QUERIES[-1][1].format(table=KEYSPACE, serial="serial")
        queries = start(cluster, "sql", ";".join([scan] * 500), "--timeout", "60s")
        try:
            beside(cluster, "query", queries, chosen.rate, 4, calm)
        finally:
            queries.terminate()
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
