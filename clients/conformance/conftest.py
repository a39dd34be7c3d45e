"""Fixtures: the cluster, its faults and the drivers."""

import contextlib
import os
import shutil
import signal

import pytest
import quorate

from balancer import Balancer
from processes import DEADLINE_SECONDS, KEYSPACE, Cluster, Driver, concurrently, frozen, running_drivers


def pytest_collection_modifyitems(items):
    # A killed node does not return.
    items.sort(key=lambda item: ("killed" in item.name, "frozen" in item.name))


@pytest.fixture(scope="session")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("home"))
    try:
        cluster.wait_ready()
        cluster.run(f"keyspace create {KEYSPACE} --mode strong")
        commands = [
            f"keyspace create {kind}s --mode eventual --conflict {kind}" for kind in ("counter", "set", "map")
        ]
        concurrently(
            cluster.run, [*commands, "index create by-term --on $.term --prefix indexed/", "role add app"]
        )
        cluster.run("role grant app --all-keyspaces read,write")
        cluster.run("user add app --role app")
        cluster.token = cluster.run("token create app").stdout.strip()
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(cluster.home)


@pytest.fixture(scope="module")
def plain_cluster(tmp_path_factory):
    """A cluster without TLS and access control, as the guides use."""
    cluster = Cluster(tmp_path_factory.mktemp("plain"), is_secure=False)
    try:
        cluster.wait_ready()
        yield cluster
    finally:
        cluster.stop()
        shutil.rmtree(cluster.home)


@pytest.fixture
def balance():
    """A function that starts a load balancer for some endpoints, and returns its address."""
    with contextlib.ExitStack() as stack:
        yield lambda endpoints: stack.enter_context(Balancer(endpoints)).address


@pytest.fixture(scope="session")
def root(cluster):
    """A client that prepares and inspects keys."""
    with quorate.connect(
        cluster.endpoints, certs_dir=cluster.root_certs, keyspace=KEYSPACE, timeout=DEADLINE_SECONDS
    ) as client:
        yield client


@pytest.fixture(scope="session")
def drivers(cluster):
    with running_drivers(cluster) as started:
        yield started


@pytest.fixture
def reconnect(drivers):
    """Restores the drivers' connections after a test that changes them."""
    yield
    concurrently(Driver.connect, drivers)


@pytest.fixture(params=["frozen", "killed"])
def fail_leader(request, cluster, root):
    """A function that freezes the node that leads the keyspace until the test ends, or kills it."""
    with contextlib.ExitStack() as stack:

        def fail():
            pid = cluster.pids[root.put("leader", "").receipt.node]
            if request.param == "killed":
                os.kill(pid, signal.SIGKILL)
            else:
                stack.enter_context(frozen(pid))

        yield fail
