"""All four clients and `quorate resolve` keep the lifetime of what they merge, by one table of cases."""

import contextlib
import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import quorate

from processes import DriverError, concurrently, eventually

MIXED, STRONG = "merges-mixed", "merges-strong"
LADDER = "linearizable@20s > eventual:one"
ALL = "eventual:all"
DEFAULT_TTL_SECONDS = 7200
LEASE = {"lease": True}

# The options of the puts of a key's siblings, and the index of the one whose expiry the result has. The
# result has the lease if one of them has.
CASES = {
    "expiring": ([{"ttl": 600}], 0),
    "the first expires last": ([{"ttl": 900}, {"ttl": 600}], 0),
    "the second expires last": ([{"ttl": 600}, {"ttl": 900}], 1),
    "permanent": ([{}], 0),
    "expiring and permanent": ([{"ttl": 600}, {}], 1),
    "leased": ([LEASE], 0),
    "leased with a TTL": ([{**LEASE, "ttl": 600}], 0),
    "leased and permanent": ([LEASE, {}], 0),
    "leased and expiring": ([LEASE, {"ttl": 600}], 0),
    "leased with a TTL, and permanent": ([{**LEASE, "ttl": 600}, {}], 1),
}
LEVELS = [(MIXED, None), (MIXED, "eventual:quorum"), (MIXED, LADDER), (MIXED, "eventual:one"), (STRONG, None)]


@pytest.fixture(scope="module")
def spaces(cluster, root):
    """The keyspaces by name. A lease's home is in another range than some of the keys."""
    cluster.run(f"keyspace create {MIXED}")
    cluster.run(f"keyspace create {STRONG} --mode strong")
    cluster.run("range split 8", keyspace=STRONG)
    return {name: root.keyspace(name) for name in (MIXED, STRONG)}


@contextlib.contextmanager
def default_ttl(cluster, client):
    """Gives a keyspace a TTL for a while. Its existing values keep their lifetimes."""

    def alter(seconds):
        def is_applied(endpoint):
            with connect(endpoint) as direct:
                direct.put("probe", "")
                return (direct.get("probe").expires_at is not None) == (seconds > 0)

        cluster.run(f"keyspace alter {client.keyspace_name} --ttl {seconds}s")
        eventually(lambda: all(map(is_applied, cluster.endpoints)), True)

    def connect(endpoint):
        return quorate.connect(endpoint, certs_dir=cluster.root_certs, keyspace=client.keyspace_name)

    alter(DEFAULT_TTL_SECONDS)
    try:
        yield
    finally:
        alter(0)


def values_of(client, key):
    """Maps each value of a key to its expiry."""
    got = client.get(key, level=ALL if client.keyspace_name == MIXED else None)
    return {item.text: item.expires_at for item in (got, *got.siblings)} if got else {}


def create(client, lease, puts):
    """Writes a new key with the values `0`, `1`, … as siblings, and returns its name."""
    key = uuid.uuid4().hex
    for number, options in enumerate(puts):
        sibling = {"context": b"", "level": ALL} if number else {}
        leased = lease if options.get("lease") else None
        client.put(key, str(number), ttl=options.get("ttl"), lease=leased, **sibling)
    if client.keyspace_name == MIXED:
        client.get(key, fence=True)
    return key


def merge_around(driver, gate, action, keyspace, **arguments):
    """Merges `new` into a key, and runs `action` between the first read and the write."""
    with ThreadPoolExecutor(1) as pool:
        merged = pool.submit(driver, "merge", keyspace, value="new", gate=str(gate), **arguments)
        eventually(lambda: gate.exists() or merged.done(), True)
        try:
            action()
        finally:
            gate.unlink(missing_ok=True)
        return merged.result()


@pytest.mark.parametrize(("keyspace", "level"), LEVELS)
def test_a_merge_keeps_the_lifetime(cluster, spaces, drivers, keyspace, level):
    client = spaces[keyspace]
    cases = [case for case in CASES.items() if keyspace == MIXED or len(case[1][0]) == 1]

    def merge(driver, name, key, puts, last):
        before = values_of(client, key)
        if puts[0].get("lease") and "eventual" in (level or ""):
            with pytest.raises(DriverError, match=r"lease.*FIELD_INVALID"):
                driver("merge", keyspace, key=key, value="new", level=level)
            assert values_of(client, key) == before, (driver, name)
            return
        merged = driver("merge", keyspace, key=key, value="new", level=level)
        assert merged == ",".join([*sorted(before), "new"]), (driver, name)
        assert values_of(client, key) == {merged: before[str(last)]}, (driver, name)

    with client.lease(600) as lease:
        keys = {it: [(name, create(client, lease, case[0]), *case) for name, case in cases] for it in drivers}
        with default_ttl(cluster, client):
            concurrently(lambda driver: [merge(driver, *case) for case in keys[driver]], drivers)
    for driver in drivers:
        for name, key, puts, _ in keys[driver]:
            assert ("0" in "".join(values_of(client, key))) != ("lease" in puts[0]), (driver, name)


def test_the_ttl_of_the_caller_replaces_the_expiry_but_not_the_lease(cluster, spaces, drivers):
    client = spaces[MIXED]

    def hours_left(key):
        got = client.get(key, level=ALL)
        return round((got.expires_at.timestamp() - got.revision / 10**6) / 3600)

    with client.lease(600) as lease, default_ttl(cluster, client):
        keys = [create(client, lease, [{**LEASE, "ttl": 600}]) for _ in drivers]
        for driver, key in zip(drivers, keys):
            driver("merge", MIXED, key=key, value="new", ttl_ms=3_600_000)
            driver("merge", MIXED, key=f"{key}/missing", value="new")
            assert (hours_left(key), hours_left(f"{key}/missing")) == (1, 2), driver
    assert not any(values_of(client, key) for key in keys)


@pytest.mark.parametrize(("keyspace", "level"), LEVELS)
def test_a_value_that_expires_during_a_merge_stays_gone(spaces, drivers, tmp_path, keyspace, level):
    client = spaces[keyspace]

    def merge(driver):
        key = create(client, None, [{"ttl": 2}])

        def await_expiry():
            eventually(lambda: bool(client.get(key)), False)

        merged = merge_around(driver, tmp_path / driver.name, await_expiry, keyspace, key=key, level=level)
        # An atomic merge starts again, without values.
        assert merged == "new" or level is not None, driver
        eventually(lambda: values_of(client, key), {"new": None} if merged == "new" else {})

    concurrently(merge, drivers)


@pytest.mark.parametrize("keyspace", [MIXED, STRONG])
def test_a_value_whose_lease_ends_during_a_merge_stays_gone(spaces, drivers, tmp_path, keyspace):
    client = spaces[keyspace]
    for driver in drivers:
        for key in (f"0/{driver}", f"z/{driver}"):
            lease = client.lease(600)
            client.put(key, "old", lease=lease)
            assert merge_around(driver, tmp_path / "gate", lease.revoke, keyspace, key=key) == "new", driver


@pytest.mark.parametrize("puts", [[], [{}], [{}, {}]])
def test_only_a_linearizable_merge_includes_a_concurrent_write(spaces, drivers, tmp_path, puts):
    client = spaces[MIXED]
    old = [str(number) for number in range(len(puts))]
    for driver in drivers:
        for level, expected in [
            ("linearizable", [[*old, "new", "other"]]),
            (LADDER, [[*old, "new"], ["other"]]),
            (None, [[*old, "new", "other"]]),
            ("eventual:quorum", [[*old, "new"], ["other"]]),
        ]:
            key = create(client, None, puts)

            def write(key=key):
                client.put(key, "other", context=b"")

            merge_around(driver, tmp_path / "gate", write, MIXED, key=key, level=level)
            assert sorted(values_of(client, key)) == sorted(map(",".join, expected)), (driver, level)


def test_concurrent_merges_without_a_level_leave_one_value(spaces, drivers):
    key, items = uuid.uuid4().hex, {it: [f"{it}{number}" for number in range(5)] for it in drivers}

    def merge(driver):
        return [driver("merge", MIXED, key=key, value=item) for item in items[driver]]

    lengths = sorted(value.count(",") for values in concurrently(merge, drivers) for value in values)
    assert lengths == list(range(5 * len(drivers)))
    assert len(values_of(spaces[MIXED], key)) == 1


def test_resolve_keeps_the_lifetime(cluster, spaces):
    client = spaces[MIXED]
    cases = [(name, *case) for name, case in CASES.items() if len(case[0]) > 1]

    def resolve(name, key, choice, source, _):
        before = values_of(client, key)
        shown = json.loads(cluster.run(f"get {key} --level {ALL} -o json", keyspace=MIXED).stdout)
        dots = {item["value"]: item["dot"] for item in (shown, *shown["siblings"])}
        option = f"--pick {dots[choice]}" if choice in dots else f"--value {choice}"
        cluster.run(f"resolve {key} {option}", keyspace=MIXED)
        assert values_of(client, key) == {choice: before[source]}, (name, choice)

    with client.lease(600) as lease:
        steps = [
            (name, create(client, lease, puts), choice, source, "lease" in puts[0] and choice != "1")
            for name, puts, last in cases
            for choice, source in [("new", str(last)), ("0", "0"), ("1", "1")]
        ]
        key = create(client, lease, [LEASE, {}])
        refused = cluster.run(f"resolve {key} --value new --level {ALL}", keyspace=MIXED, check=False)
        assert (refused.returncode, len(values_of(client, key))) == (2, 2), refused.stderr
        with default_ttl(cluster, client):
            for step in steps:
                resolve(*step)
    for name, key, choice, _, is_leased in steps:
        assert bool(values_of(client, key)) != is_leased, (name, choice)


def test_a_change_to_a_flag_keeps_its_lifetime(cluster, spaces):
    client, key = spaces[MIXED], "flags/brief"
    cluster.run("flag set brief true", keyspace=MIXED)
    with client.lease(600) as lease:
        client.put(key, client.get(key).value, ttl=600, lease=lease)
        before = client.get(key)
        cluster.run("flag set brief --disable", keyspace=MIXED)
        after = client.get(key)
        assert after.value != before.value
        assert after.expires_at == before.expires_at
    assert not client.get(key)
