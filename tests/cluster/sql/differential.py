"""Compares generated queries on Quorate and on a PostgreSQL server that it starts.

Arguments: the `quorate` program, the URL of `quorate sql --listen`, a seed, and the number of queries.
`QUORATE_ENDPOINTS` names the cluster. Each quarter of the queries runs on another layout of the same records.
"""

import collections
import contextlib
import decimal
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

import psycopg
from generator import FIELDS, Query, records

PROGRAM, URL, SEED, COUNT = sys.argv[1:]
GUIDE = (Path(__file__).parents[3] / "docs/guide/sql.md").read_text(encoding="utf-8")
TABLES = {"a": 40, "b": 16}
INDEXED = ["n", "x", "name", "ok", "id", "token"]
# Types that count as the same: the widths of numbers differ, and a field of UUIDs is text.
FAMILIES = {"int2": "numeric", "int4": "numeric", "int8": "numeric", "float8": "numeric", "varchar": "text", "uuid": "text"}


def quorate(*arguments: str) -> None:
    subprocess.run([PROGRAM, *arguments], check=True, stdout=subprocess.DEVNULL)


@contextlib.contextmanager
def postgres() -> Iterator[psycopg.Connection]:
    """Runs a server on a Unix socket in a temporary directory."""
    installed = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    assert installed, "this test needs a PostgreSQL server (Debian: postgresql)"
    # PostgreSQL does not run as root.
    user = "postgres" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as directory:
        if user:
            shutil.chown(directory, user)

        def run(program: str, *arguments: str) -> None:
            command = [installed[-1].with_name(program), "-D", "data", *arguments]
            subprocess.run(command, check=True, user=user, cwd=directory, stdout=subprocess.DEVNULL)

        run("initdb", "--no-sync", "--auth=trust", "--username=test", "--locale=C.UTF-8")
        run("pg_ctl", "start", "-l", "log", "-o", f"-h '' -k {directory} -c timezone=UTC -c jit=off -F")
        try:
            yield psycopg.connect(host=directory, user="test", dbname="postgres", autocommit=True)
        finally:
            run("pg_ctl", "stop", "-m", "immediate")


def load(reference: psycopg.Connection, rng: random.Random) -> None:
    columns = ", ".join(f'"{name}" {kind}' for name, (kind, _) in FIELDS.items())
    for table, count in TABLES.items():
        quorate("keyspace", "create", table, "--mode=strong", "--replication=1")
        reference.execute(f"CREATE TABLE {table} (key text, value text, {columns})")
        with tempfile.NamedTemporaryFile("w", suffix=".jsonl") as file:
            for at, record in enumerate(records(rng, count)):
                line = {"key": ["7", "07", "10"][at] if at < 3 else f"k/{at:02}", "value": record}
                print(json.dumps(line), file=file, flush=True)
                insert = f"INSERT INTO {table} SELECT * FROM json_populate_record(NULL::{table}, %s)"
                reference.execute(insert, [json.dumps(line | record)])
            quorate("import", file.name, "--keyspace", table)


def layouts() -> Iterator[tuple[str, list[list[str]]]]:
    """Yields each layout's name, and the commands that lead to it from the previous one."""
    yield "plain", []
    yield "indexed", [["index", "create", f"by-{name}", "--on", f"$.{name}"] for name in INDEXED]
    yield "indexed and split", [["range", "split", key] for key in ("k/05", "k/12")]
    yield "split", [["index", "drop", f"by-{name}"] for name in INDEXED]


def normalize(value: object) -> str:
    if isinstance(value, (float, decimal.Decimal)):
        return repr(int(value) if value == int(value) else float(f"{value:.12g}"))
    return repr(str(value)) if isinstance(value, (str, uuid.UUID)) else str(value)


def result(connection: psycopg.Connection, text: str, query: Query, binary: bool) -> object:
    """Returns the column types and rows, or the server's error."""
    try:
        cursor = psycopg.RawCursor(connection).execute(text, query.parameters, binary=binary)
    except psycopg.Error as error:
        if error.sqlstate is None:
            raise
        return error
    types = [psycopg.postgres.types[column.type_code].name for column in cursor.description]
    rows = [[normalize(value) for value in row] for row in cursor]
    return [FAMILIES.get(name, name) for name in types], rows if " LIMIT " in text else sorted(rows)


def compare(subject: psycopg.Connection, reference: psycopg.Connection, query: Query, binary: bool) -> str:
    found, expected = (result(it, query.text, query, binary) for it in (subject, reference))
    if found == expected:
        return "equal"
    if query.may_be_refused and isinstance(found, (psycopg.NotSupportedError, psycopg.DataError)):
        return "refused"
    if found == result(reference, query.adjusted, query, binary):
        assert all(f"| {name} |" in GUIDE for name in query.differences), query.differences
        return "documented difference"
    print(f"{query.text}\n  {query.parameters}\n  Quorate:    {found}\n  PostgreSQL: {expected}")
    return "wrong"


def main() -> None:
    rng = random.Random(int(SEED))
    total: collections.Counter[str] = collections.Counter()
    with postgres() as reference, psycopg.connect(URL, autocommit=True) as subject:
        load(reference, rng)
        for layout, commands in layouts():
            for table in TABLES:
                for command in commands:
                    quorate(*command, "--keyspace", table)
            (plan,) = subject.execute("EXPLAIN SELECT key FROM a WHERE n = %s", ["7"]).fetchone()
            assert ("index by-n" in plan) == ("indexed" in layout), plan
            outcomes = (compare(subject, reference, Query(rng), at % 2 == 0) for at in range(int(COUNT) // 4))
            counts = collections.Counter(outcomes)
            print(f"{layout}: {dict(counts)}")
            total += counts
    print(f"seed {SEED}: {dict(total)}")
    sys.exit(total["wrong"] > 0)


main()
