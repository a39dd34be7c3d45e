"""Reads the 2,500 users of `postgres.rs` with psycopg, asyncpg and SQLAlchemy. Arguments: address, password."""

import asyncio
import datetime
import decimal
import socket
import struct
import sys
import threading
import uuid

import asyncpg
import psycopg
import sqlalchemy
from sqlalchemy import orm

ADDRESS, PASSWORD = sys.argv[1:]
URL = f"postgresql://anyuser:{PASSWORD}@{ADDRESS}/quorate"
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)"
TIME = datetime.datetime.fromisoformat("2026-03-01T12:07:00+02:00")
# These match user 7.
TYPED = (False, decimal.Decimal("7.5"), TIME, uuid.UUID(int=7), [8, None], [uuid.UUID(int=7)])


def fails(connection, query, state):
    try:
        connection.execute(query).fetchall()
    except psycopg.Error as error:
        assert error.sqlstate == state, (query, error.sqlstate, error)
        return connection.rollback()
    raise AssertionError(f"{query} did not fail")


def with_psycopg():
    connection = psycopg.connect(URL)
    query = "SELECT key, age, score, admin, tags FROM users WHERE age = %s AND key LIKE %s ORDER BY key LIMIT %s"
    for binary in (False, True):
        # Often enough for the driver to prepare it.
        for _ in range(7):
            rows = connection.execute(query, (7, "user/00%", 1), binary=binary).fetchall()
            assert rows == [("user/0007", 7, 7.5, True, [7])], rows
    for mark in ("%t", "%b"):
        query = """SELECT key FROM users WHERE admin <> ? AND score = ? AND made_at = ? AND token = ?
            AND age + 1 = ANY (?) AND token = ANY (?)"""
        assert connection.execute(query.replace("?", mark), TYPED).fetchall() == [("user/0007",)]
    given = ("it's'; --", -1, 0.25, b"\0\xff", None)
    assert connection.execute("SELECT %s, %s, %s, %s, %s", given).fetchone() == given
    assert len(connection.execute("SELECT * FROM users").fetchall()) == 2500
    cast = connection.execute("SELECT u.age::text, age::text AS years FROM users u LIMIT 1")
    assert [column.name for column in cast.description] == ["age", "years"] and cast.fetchone() == ("0", "0")
    fails(connection, "SELECT * FROM nowhere", "42P01")
    fails(connection, "DELETE FROM users", "0A000")
    fails(connection, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", "0A000")
    # A value of another type, long after the column's type was sent.
    fails(connection, "SELECT iif(key < 'user/2', age, 'x') FROM users", "0A000")

    # Rows come before the query ends, and leaving the loop cancels it.
    for (number,) in connection.cursor().stream(f"{ENDLESS} SELECT i FROM n WHERE i > %s", (0,)):
        if number == 5000:
            break
    connection.rollback()
    over = threading.Event()

    def cancel():
        while not over.wait(0.2):
            connection.cancel()

    canceller = threading.Thread(target=cancel)
    canceller.start()
    try:
        fails(connection, f"{ENDLESS} SELECT count(*) FROM n", "57014")
    finally:
        over.set()
        canceller.join()


async def with_asyncpg():
    connection = await asyncpg.connect(URL)
    query = "SELECT count(*), avg(age), sum(age) FROM users WHERE age < $1"
    assert tuple(await connection.fetchrow(query, 2)) == (100, 0.5, 50)
    query = """SELECT made_at::timestamptz, token::uuid FROM users WHERE admin <> $1 AND score = $2::numeric
        AND made_at = $3::timestamptz AND token = $4::uuid AND age + 1 = ANY ($5) AND token = ANY ($6::uuid[])"""
    assert [tuple(row) for row in await connection.fetch(query, *TYPED)] == [TYPED[2:4]]
    # Another query runs while a result is half read.
    async with connection.transaction():
        cursor = await connection.cursor("SELECT key FROM users ORDER BY key")
        first = await cursor.fetch(1200)
        assert await connection.fetchval("SELECT name FROM users WHERE key = $1", "user/0003") == "n3"
        keys = [row["key"] for row in first + await cursor.fetch(5000)]
        assert keys == [f"user/{number:04}" for number in range(2500)]
        assert await cursor.fetch(1) == []
    # More results are left half read than may be open.
    for _ in range(20):
        async with connection.transaction():
            await (await connection.cursor(f"{ENDLESS} SELECT i FROM n")).fetch(1)
    await connection.close()

    # A pool resets each connection that it takes back, to the settings with which it connected.
    settings = {"statement_timeout": "60000", "quorate.level": "linearizable"}
    async with asyncpg.create_pool(URL, min_size=1, max_size=1, server_settings=settings) as pool:
        try:
            await pool.execute(f"SET level = stale; SET statement_timeout = 100; {ENDLESS} SELECT count(*) FROM n")
            raise AssertionError("an endless query has ended")
        except asyncpg.QueryCanceledError as error:
            assert "statement timeout" in str(error)
        assert await pool.fetchval("SHOW statement_timeout") == "1m"
        assert await pool.fetchval("SHOW quorate.level") == "linearizable"


def with_sqlalchemy():
    engine = sqlalchemy.create_engine(URL.replace("postgresql", "postgresql+psycopg"))
    assert "users" in sqlalchemy.inspect(engine).get_table_names()
    key = sqlalchemy.Column("key", sqlalchemy.Text, primary_key=True)
    users = sqlalchemy.Table("users", sqlalchemy.MetaData(), key, autoload_with=engine)
    assert [str(users.c[name].type) for name in ("age", "admin", "tags")] == ["BIGINT", "BOOLEAN", "JSON"]

    class User:
        pass

    orm.registry().map_imperatively(User, users)
    with orm.Session(engine) as session:
        assert session.get(User, "user/0042").name == "n42"
        assert [user.key for user in session.query(User).filter(User.admin.is_(True))] == ["user/0007"]
        assert session.query(User).filter(User.age.in_([1, 2])).count() == 100


def without_the_password():
    """A query sent instead of the password is not executed."""
    host, port = ADDRESS.split(":")
    with socket.create_connection((host, int(port)), timeout=20) as plain:
        start = struct.pack("!I", 3 << 16) + b"user\0anyuser\0\0"
        plain.sendall(struct.pack("!I", len(start) + 4) + start)
        assert plain.recv(9) == b"R" + struct.pack("!II", 8, 3)
        query = b"SELECT name FROM users\0"
        plain.sendall(b"Q" + struct.pack("!I", len(query) + 4) + query)
        answer = plain.makefile("rb").read()
        assert answer.startswith(b"E") and b"n42" not in answer, answer


with_psycopg()
asyncio.run(with_asyncpg())
with_sqlalchemy()
without_the_password()
