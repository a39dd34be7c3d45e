"""The scenario: all four clients work on the same keys while the leader is frozen or killed."""

import json
import time
import uuid

import pytest
import quorate

from processes import DriverError, concurrently, eventually

INCREMENTS = 4


def test_scenario(cluster, root, drivers, fail_leader, tmp_path):
    run = uuid.uuid4().hex
    root.put(f"{run}/config/version", "1")
    # Connections, locks and watches are open when the node fails.
    concurrently(lambda driver: driver.follow(f"{run}/config", tmp_path), drivers)
    concurrently(lambda driver: driver("campaign", key=f"{run}/{driver}", value="held"), drivers)
    fail_leader()
    check_counters(drivers, run)
    check_transactions(drivers, run)
    check_sets_and_maps(drivers, run)
    check_queries(root, drivers, run)
    check_lost_locks(root, drivers, run)
    check_elections(drivers, run)
    root.put(f"{run}/config/version", "2")
    for driver in drivers:
        driver.expect("values", {"version": "2"})
        driver("unfollow")


def check_counters(drivers, run):
    def count(driver):
        """Each increment has its own base-4 digit, so the sum shows how often it was applied."""
        key, allowed = f"{run}/{driver}", []
        while allowed.count({1}) < INCREMENTS:
            assert len(allowed) < 20, f"{driver} does not fail over"
            try:
                driver("update", "counters", key=key, change={"increment": -(4 ** len(allowed))})
                allowed.append({1})
            except DriverError as error:
                assert error.effect == "unknown"
                allowed.append({0, 1})
        total = -driver("typed", "counters", key=key)
        assert all(total // 4**digit % 4 in times for digit, times in enumerate(allowed)), driver

    concurrently(count, drivers)


def check_transactions(drivers, run):
    shared = f"{run}/total"
    drivers[0]("put", key=shared, value="0")

    def transact(driver):
        a, b = f"{run}/{driver}/a", f"{run}/{driver}/b"
        revision = driver("put", key=a, value="é")
        branches = {"then": [{"get": a}, {"delete": a}, {"put": b, "value": "b", "ttl": 100}]}
        branches["otherwise"] = [{"get": a}, {"get": b}]
        for condition in ([a, "e"], [a, revision + 1], [a, False], [b, True]):
            assert driver("transaction", compare=[condition], **branches) == [False, ["é", None]]
        conditions = [[a, "é"], [a, revision], [a, True], [b, False]]
        assert driver("transaction", compare=conditions, **branches) == [True, ["é", None, None]]
        assert driver("get", key=a) is None

        def add_one():
            old = driver("get", key=shared)
            put = {"put": shared, "value": str(int(old) + 1)}
            return driver("transaction", compare=[[shared, old]], then=[put])[0]

        for _ in range(INCREMENTS):
            eventually(add_one, True)
        driver.expect("get", None, key=b)

    concurrently(transact, drivers)
    assert drivers[0]("get", key=shared) == str(INCREMENTS * len(drivers))


def check_sets_and_maps(drivers, run):
    def update(driver):
        name = driver.name
        assert name in driver("update", "sets", key=run, change={"add": [name, f"old {name}"]})
        fields = {"a": {"put": "1"}, "b": {"putLatest": "2"}, "c": {"add": ["3"]}, "old": {"put": "4"}}
        driver("update", "maps", key=run, change={"fields": {name: {"fields": fields}}})
        with pytest.raises(DriverError, match="POLICY_MISMATCH"):
            driver("update", "counters", key=run, change={"add": [name]})

        # A removal covers only the additions that its node has seen, so it may have to be repeated.
        def remove():
            driver("update", "sets", key=run, change={"remove": [f"old {name}"]})
            driver(
                "update", "maps", key=run, change={"fields": {name: {"fields": {"old": {"delete": True}}}}}
            )
            return driver("typed", "sets", key=run), driver("typed", "maps", key=run)

        eventually(remove, (names, {name: {"a": "1", "b": "2", "c": ["3"]} for name in names}))

    names = sorted(driver.name for driver in drivers)
    concurrently(update, drivers)


def check_queries(root, drivers, run):
    prefix = f"indexed/{run}/"
    terms = {"e": -1.5, "d": 0, "c": 7, "b": 1e21, "a": "7", "f": "é"}
    root.transaction(
        then=[quorate.Put(prefix + key, json.dumps({"term": term})) for key, term in terms.items()]
    )

    def query(driver):
        for spans, limit, keys in [
            ([[7, 7]], 9, "c"),
            ([["7", "7"], [0, 0], [1e21, 1e21]], 9, "dba"),
            ([[-1.5, 7]], 9, "edc"),
            ([[0, None]], 9, "dcb"),
            ([[None, "é"]], 9, "af"),
            ([[None, None]], 5, "edcba"),
        ]:
            found = driver("query", key="by-term", spans=spans, prefix=prefix, limit=limit)
            assert found == [prefix + key for key in keys], (driver, spans)
        with pytest.raises(DriverError, match="INDEX_NOT_FOUND"):
            driver("query", key="missing", spans=[[7, 7]], limit=1)

    concurrently(query, drivers)


def check_lost_locks(root, drivers, run):
    def lose(driver):
        name, key = f"{run}/{driver}", f"{run}/{driver}/fenced"
        assert not driver("is_lost")
        assert driver("fenced_put", key=key, value="held")
        root.delete(name)
        with root.lock(name, "next", ttl=60):
            driver.expect("is_lost", True)
            assert not driver("fenced_put", key=key, value="lost")
            driver("unlock")
            assert (root.get(name).text, root.get(key).text) == ("next", "held")

    concurrently(lose, drivers)


def check_elections(drivers, run):
    name, tokens = f"{run}/election", []

    def lead(driver):
        tokens.append(driver("campaign", key=name, value=driver.name))
        time.sleep(0.05)  # Makes the other candidates wait.
        assert driver("leader", key=name) == driver.name
        driver("unlock")

    concurrently(lead, drivers)
    assert tokens == sorted(set(tokens))
    rust, *observers = drivers
    for driver in observers:
        driver("observe", key=name)
        assert driver("next_leader") is None
    rust("campaign", key=name, value="rust")
    assert {driver("next_leader") for driver in observers} == {"rust"}
    rust("unlock")
    assert {driver("next_leader") for driver in observers} == {None}


@pytest.mark.slow
def test_the_cli_respects_a_leader_and_its_token(cluster, drivers):
    def lead(driver):
        name = f"cli/{driver}"
        token = driver("campaign", key=name, value="client")
        assert cluster.run(f"elect {name} cli --wait 0s", check=False).returncode == 4
        cluster.run(f"put {name}/fenced value --lock {name}={token}")
        driver("unlock")

    concurrently(lead, drivers)


def test_an_empty_list_of_terms_matches_nothing(root, drivers):
    root.put("indexed/any", '{"term": 1}')
    for driver in drivers[1:]:  # In Rust, it is documented to match everything.
        assert driver("query", key="by-term", spans=[], limit=9) == []


@pytest.mark.slow
def test_a_query_spans_pages_and_ranges(cluster, root, drivers):
    keys = [f"indexed/large/{number:02}" for number in range(24)]
    for key in keys:
        root.put(key, json.dumps({"term": "large", "padding": "x" * 500_000}))
    cluster.run("range split indexed/large/10")
    assert len(list(root.query("by-term", "large", limit=23).pages())) > 1
    for driver in drivers:
        assert driver("query", key="by-term", spans=[["large", "large"]], limit=23) == keys[:23]
    root.delete_prefix("indexed/large/")
