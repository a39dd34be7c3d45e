"""A suite of 200 correct tests that share their key prefixes, in an order that depends on a seed.

`large_suite.py SEED BUG` hides one of the bugs of the clients' `examples/faults` among them. Like a test
runner, it prints the tests that fail, and goes on.
"""

import json
import random
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import quorate

CORRECT_TESTS = 200
LADDER = "linearizable@500ms > eventual:one"


db, other = quorate.connect(timeout=20), quorate.connect(timeout=20)


def new_key(prefix):
    return f"{prefix}/{uuid.uuid4()}"


def retry(call, *arguments, **options):
    for _ in range(10):
        try:
            return call(*arguments, **options)
        except quorate.ClientError:
            time.sleep(0.1)
    return call(*arguments, **options)


def stock(is_fixed):
    key = new_key("stock")
    retry(other.put, key, "10", level="eventual:all")
    for client in (db, other, db, other):
        if is_fixed:
            got = client.get(key)
            assert client.cas(key, str(int(got.text) - 1), revision=got.revision)
        else:
            left = int(client.get(key, level="eventual:one").text)
            client.put(key, str(left - 1), level="eventual:one")
    assert other.get(key, level="eventual:all").values == (b"6",)


def invoices(is_fixed):
    key = new_key("invoices")

    def issue(client):
        while True:
            try:
                with client.lock(f"locks/{key}", ttl=2) as lock:
                    number = int(client.get(key).text) + 1
                    (lock if is_fixed else client).put(key, str(number))
                    return number
            except quorate.LockLostError:
                continue

    db.put(key, "0")
    with ThreadPoolExecutor() as pool:
        assert len(set(pool.map(issue, (db, other)))) == 2


def profile(is_fixed):
    key, client = new_key("profiles"), db.session() if is_fixed else db
    for name in ("Ada", "Ada Lovelace"):
        client.put(key, name, level="eventual:one")
        assert client.get(key, level="eventual:one").text == name


def votes(is_fixed):
    key, client = new_key("polls"), db.keyspace("set" if is_fixed else "counter")
    for voter in "abc":
        retry(client.set_add, key, voter) if is_fixed else retry(client.increment, key)
    got = retry(client.get, key, level="eventual:all").typed
    assert (len(got) if is_fixed else got) == 3


def playlist(is_fixed):
    key = new_key("playlists")

    def songs(got):
        return sorted({song for value in got.values[: None if is_fixed else 1] for song in json.loads(value)})

    for client, song in ((db, "Bolero"), (other, "Finlandia")):
        got = client.get(key, level=LADDER)
        client.put(key, json.dumps([*songs(got), song]), level=LADDER, context=got.receipt.context)
    assert songs(db.get(key, level="eventual:all")) == ["Bolero", "Finlandia"]


def access(is_fixed):
    key = new_key("roles")
    db.put(key, "operator")
    db.put(key, "guest")
    assert other.get(key, level="linearizable" if is_fixed else "stale").text != "operator"


def edit(prefix):
    key = new_key(prefix)
    db.put(key, "old")
    assert db.cas(key, "new", revision=db.get(key).revision)
    db.delete(key)


def cached(prefix):
    key = new_key(prefix)
    db.put(key, "old")
    db.put(key, "new")
    assert other.get(key, level="stale").text in (None, "old", "new")


# Each with the finding that explains it.
BUGS = {
    "lost-update": stock,
    "unfenced-write": invoices,
    "missed-own-write": profile,
    "unknown-outcome": votes,
    "unmerged-siblings": playlist,
    "stale-read": access,
}


def main(seed, bug=None):
    for kind in ("counter", "set"):
        create = ["quorate", "keyspace", "create", kind, "--mode", "eventual", "--conflict", kind]
        subprocess.run(create, check=True, capture_output=True)
    prefixes = ("stock", "invoices", "profiles", "playlists", "roles")
    correct = [(test, True) for test in BUGS.values()]
    correct += [(test, prefix) for test in (edit, cached) for prefix in prefixes]
    tests = [correct[index % len(correct)] for index in range(CORRECT_TESTS)]
    tests += [(BUGS[bug], False)] if bug else []
    random.Random(seed).shuffle(tests)
    failures = 0
    for test, argument in tests:
        try:
            test(argument)
        except (AssertionError, TypeError, quorate.ClientError) as error:
            print(f"FAILED {test.__name__}({argument}): {error!r}")
            failures += 1
    return min(failures, 1)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
