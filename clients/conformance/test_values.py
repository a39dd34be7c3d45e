"""Every reader of a client shows a key in every state as a get does. tests/cluster/matrix covers Rust."""

import pytest
from quorate import Change

from processes import DriverError, concurrently

READERS = ("get", "scan", "list", "query", "transaction", "condition", "watch")
POLICIES = ("siblings", "last_write_wins", "counter", "set", "map")
TTL_SECONDS = 3600


def put(value, **options):
    return lambda client, key, _: client.put(key, value, **options)


def update(change):
    return lambda client, key, _: client.update(key, change)


def touch(client, key, _):
    client.touch(key, TTL_SECONDS)


def put_leased(client, key, lease):
    client.put(key, "v", lease=lease)


CONCURRENT = [put("tea", context=b""), put("rice", context=b"")]
NAME_AND_VISITS = [{"name": Change.put("Ada")}, {"visits": Change.increment(3)}]

# The policy, the writes, and the contents and the number of siblings that a get returns.
STATES = {
    "plain": ("siblings", [put("grüße")], "grüße".encode().hex(), 0),
    "binary": ("siblings", [put(b"\x00\xff\n")], "00ff0a", 0),
    "empty": ("siblings", [put("")], "", 0),
    "large": ("siblings", [put(b"\xab" * 300_000)], "ab" * 300_000, 0),
    "siblings": ("siblings", CONCURRENT, b"rice".hex(), 1),
    "hidden-loser": ("last_write_wins", CONCURRENT, b"rice".hex(), 0),
    "counter": ("counter", [update(Change.increment(amount)) for amount in (40, 2)], 42, 0),
    "set": ("set", [update(Change.add(element)) for element in "ab"], ["a", "b"], 0),
    "map": ("map", [update(Change.fields(it)) for it in NAME_AND_VISITS], {"name": "Ada", "visits": 3}, 0),
    "expiring": ("siblings", [put("v", ttl=TTL_SECONDS)], "76", 0),
    "touched": ("siblings", [put("v", ttl=TTL_SECONDS / 2), touch], "76", 0),
    "leased": ("siblings", [put_leased], "76", 0),
    "secret": ("siblings", [put("v")], "76", 0),
}


@pytest.fixture(scope="module")
def lease(cluster, root):
    """A lease in the keyspace for siblings. Also creates the keyspaces."""
    for policy in POLICIES:
        cluster.run(f"keyspace create values-{policy} --mode mixed --conflict {policy}", keyspace=None)
    cluster.run("config secret mark secret/", keyspace="values-siblings")
    for policy in POLICIES[:2]:
        cluster.run("index create by-key --on key --prefix open/", keyspace=f"values-{policy}")
    with root.keyspace("values-siblings").lease(TTL_SECONDS) as granted:
        yield granted
    for policy in POLICIES:
        cluster.run(f"keyspace drop values-{policy} --yes", keyspace=None)


@pytest.mark.parametrize("state", STATES)
def test_every_reader_shows_what_a_get_does(root, drivers, lease, state):
    policy, writes, contents, siblings = STATES[state]
    keyspace, is_typed = f"values-{policy}", policy in POLICIES[2:]
    client, key = root.keyspace(keyspace), f"{'secret' if state == 'secret' else 'open'}/{state}"
    for write in writes:
        write(client, key, lease)
    got = client.get(key)
    assert bool(got.expires_at) == (state in ("expiring", "touched"))
    expected = [contents, siblings, got.revision, int(got.expires_at.timestamp()) if got.expires_at else 0]
    refusals = {"query": "INDEX_NOT_FOUND", "condition": "POLICY_MISMATCH"} if is_typed else {}

    def check(driver, readers, revision):
        for reader in readers:
            if reader in refusals:
                with pytest.raises(DriverError, match=refusals[reader]):
                    driver("read", keyspace, key=key, reader=reader, revision=revision)
            else:
                found = driver("read", keyspace, key=key, reader=reader, revision=revision)
                assert found == expected, (driver, reader)

    # No index may cover a secret.
    current = [it for it in READERS if (it, state) != ("query", "secret")]
    _, python, *_ = drivers
    concurrently(lambda driver: check(driver, current, got.revision), drivers[1:])
    check(python, ["history"], 0)
    deleted = client.delete(key).revision
    concurrently(lambda driver: check(driver, ["previous"], deleted), drivers[1:])
