"""All four clients find the majority in a partition, keep waiting for locks, and merge concurrent values."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from processes import concurrently, eventually, frozen, running_drivers

READ_LADDER = "linearizable@500ms > stale"
WRITE_LADDER = "linearizable@500ms > eventual:one"
# More than there are nodes, so that round robin alone does not pass.
CONSECUTIVE_REQUESTS = 4


@pytest.fixture
def connect_both_ways(cluster, drivers, reconnect, balance):
    """A function that returns two drivers per client, which start at a given node. One lists all endpoints,
    and one has a balanced address.
    """
    with running_drivers(cluster) as balanced:

        def connect(node):
            endpoints = cluster.endpoints_from(node)
            concurrently(lambda driver: driver.connect(endpoints=endpoints), drivers)
            concurrently(lambda driver: driver.connect(endpoints=[balance(endpoints)]), balanced)
            return [*drivers, *balanced]

        yield connect


def test_ladders_return_to_their_first_rung(cluster, root, connect_both_ways):
    default = root.keyspace("default")
    leader = default.put("price", "old").receipt.node
    drivers = connect_both_ways(leader)

    def wait_for_first_rung(driver):
        """Any error fails the test: the ladders must stay available."""
        write = {"key": f"ladder/{drivers.index(driver)}", "value": "v", "level": WRITE_LADDER}

        def is_served(request):
            return all(driver("served", "default", **request) == 0 for _ in range(CONSECUTIVE_REQUESTS))

        for request in (write, {"key": "price", "level": READ_LADDER}):
            eventually(lambda request=request: (driver, is_served(request)), (driver, True))

    concurrently(wait_for_first_rung, drivers)
    with cluster.partitioned(leader):
        concurrently(wait_for_first_rung, drivers)
        default.put("price", "new")
        for driver in drivers:
            driver.expect("get", "new", keyspace="default", key="price", level=READ_LADDER)


@pytest.mark.slow
def test_holders_keep_their_locks_and_configurations_stay_current(cluster, root, connect_both_ways, tmp_path):
    ttl_ms = 20_000
    leader = root.put("isolated/version", "1").receipt.node
    drivers = connect_both_ways(leader)

    def begin(driver):
        driver("campaign", key=f"holder/{drivers.index(driver)}", value="held", ttl_ms=ttl_ms)
        driver.follow("isolated", tmp_path / str(drivers.index(driver)))

    def check(driver):
        assert not driver("is_lost"), driver
        assert driver("fenced_put", key="holder/fenced", value="v"), driver
        driver.expect("values", {"version": "2"})
        driver("unlock")
        driver("unfollow")

    concurrently(begin, drivers)
    with cluster.partitioned(leader):
        root.put("isolated/version", "2")
        time.sleep(ttl_ms / 1000)  # Outlasts a lease that is not renewed.
        concurrently(check, drivers)


@pytest.mark.slow
def test_standbys_outlast_an_outage_and_their_own_leases(cluster, root, drivers, reconnect):
    ttl_ms, timeout_ms = 3000, 2000
    pause_seconds = (ttl_ms + 2 * timeout_ms) / 1000

    def campaign(driver):
        return driver("campaign", key=f"standby/{driver}", value="standby", ttl_ms=ttl_ms)

    for driver in drivers:
        root.put(f"standby/{driver}", "leader")
        driver.connect(timeout_ms=timeout_ms)
    with ThreadPoolExecutor(len(drivers)) as pool:
        campaigns = [pool.submit(campaign, driver) for driver in drivers]
        try:
            time.sleep(1)  # Lets them begin to wait.
            with frozen(*(driver.process.pid for driver in drivers)):
                time.sleep(pause_seconds)
            with cluster.partitioned(*cluster.nodes):
                time.sleep(pause_seconds)
            assert not [item.result() for item in campaigns if item.done()]
        finally:
            root.delete_prefix("standby/")
        for driver, token in zip(drivers, campaigns):
            assert token.result() == root.get(f"standby/{driver}").revision, driver
            driver("unlock")


@pytest.mark.parametrize(
    ("keyspace", "options"), [("strong", {}), ("default", {}), ("default", {"level": WRITE_LADDER})]
)
def test_concurrent_merges_lose_no_item(drivers, keyspace, options):
    key = f"merged/{len(options)}"
    items = {driver: [f"{driver}{number}" for number in range(3)] for driver in drivers}

    def add(driver):
        assert driver("merge", keyspace, key=f"{key}/{driver}", value="first", **options) == "first"
        for item in items[driver]:
            assert item in driver("merge", keyspace, key=key, value=item, **options).split(",")

    concurrently(add, drivers)
    merged = ",".join(sorted(item for own in items.values() for item in own))
    for driver in drivers:
        driver.expect("merge", merged, keyspace=keyspace, key=key, value=items[driver][0], **options)


def test_a_linearizable_merge_replaces_all_siblings(root, drivers):
    default = root.keyspace("default")
    for driver in drivers:
        key = f"siblings/{driver}"
        for value in ("a", "b"):
            default.put(key, value, context=b"")
        assert driver("merge", "default", key=key, value="c", level="linearizable") == "a,b,c"
        assert default.get(key).values == (b"a,b,c",)
