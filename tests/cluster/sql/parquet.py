"""Reads the file of `commands.rs` with DuckDB. Argument: its path."""

import sys

import duckdb

rows = duckdb.connect(config={"autoinstall_known_extensions": False}).execute("FROM read_parquet(?)", [sys.argv[1]])
types = [str(column[1]) for column in rows.description]
assert types == ["BIGINT", "DOUBLE", "VARCHAR", "BLOB", "VARCHAR"], types
found = rows.fetchall()
expected = [(i, i / 2, None if i % 3 == 0 else f"é{i}", b"\0\xff", "0" * 20_000) for i in range(1, 2001)]
assert found == expected, found[0][:4]
