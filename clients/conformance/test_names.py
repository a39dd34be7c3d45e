"""All four clients and the CLI reach a cluster through one name, whatever its name server does."""

import contextlib
import itertools
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from balancer import Balancer
from name_server import NameServer
from processes import DEADLINE_SECONDS, DriverError, concurrently, eventually, running_drivers

PORT = 7450
# Each case has its own name, so that it shares no lookup with an earlier one.
NUMBERS = itertools.count()


class Service:
    """A name with one address per node, like a headless Service of Kubernetes."""

    def __init__(self, cluster, name_server, stack):
        self._cluster, self.name_server, self._stack = cluster, name_server, stack
        self._name = f"service-{next(NUMBERS)}.test"
        self.endpoint = f"{self._name}:{PORT}"
        self.relays = []

    def publish(self, subnet=1):
        """Closes the present addresses and their connections, and gives the nodes new ones."""
        for relay in self.relays:
            relay.close()
        self.relays = [self.listen(node, subnet) for node in self._cluster.nodes]
        self.name_server.names[self._name] = [relay.address.split(":")[0] for relay in self.relays]

    def listen(self, node, subnet=1):
        """Starts the relay at a node's address."""
        endpoint = self._cluster.nodes[node]["endpoint"]
        return self._stack.enter_context(Balancer([endpoint], f"127.0.{subnet}.{node}", PORT))

    def connect(self, driver, timeout_ms=20_000):
        driver("connect", endpoints=[self.endpoint], timeout_ms=timeout_ms)

    def start(self, *words):
        """Starts a command of the CLI."""
        command = [self._cluster.program, "--endpoints", self.endpoint, *words]
        process = subprocess.Popen(command, env=self._cluster.environment, stdout=subprocess.PIPE, text=True)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process


@pytest.fixture(scope="module")
def name_server():
    with NameServer() as server:
        yield server


@pytest.fixture(scope="module")
def drivers(plain_cluster, name_server):
    """They stop before the name server, because Node.js does not exit during a lookup."""
    with running_drivers(plain_cluster) as started:
        started[0]("put", "default", key="greeting", value="hello", level="eventual:all")
        yield started


@pytest.fixture
def service(plain_cluster, name_server):
    with contextlib.ExitStack() as stack:
        stack.callback(name_server.recover)
        yield Service(plain_cluster, name_server, stack)


def read(driver, **options):
    assert driver("get", "default", key="greeting", **options) == "hello", driver


def connect_and_read(service, drivers, **options):
    def is_served(driver):
        # With a short timeout, a read can fail while the cluster recovers from an earlier case.
        with contextlib.suppress(DriverError):
            return driver("get", "default", key="greeting") == "hello"

    concurrently(lambda driver: service.connect(driver, **options), drivers)
    concurrently(lambda driver: eventually(lambda: (driver, is_served(driver)), (driver, True)), drivers)


def test_clients_start_at_different_addresses(service, drivers):
    for subnet, driver in enumerate(drivers):
        service.publish(subnet + 1)
        for _ in range(60):
            service.connect(driver)
            read(driver)
            if all(relay.accepted for relay in service.relays):
                break
        else:
            pytest.fail(f"{driver}: {[relay.accepted for relay in service.relays]}")


@pytest.mark.parametrize("outage", ["failing", "silent"])
def test_clients_fail_over_while_the_name_server_is_down(plain_cluster, service, drivers, outage):
    service.publish()
    for relay in service.relays[1:]:
        relay.close()
    connect_and_read(service, drivers)
    service.name_server.outage = outage
    service.relays[1:] = [service.listen(node) for node in list(plain_cluster.nodes)[1:]]
    with plain_cluster.partitioned(1):
        concurrently(read, drivers)


def test_a_connection_stays_until_its_replacement_works(plain_cluster, service, drivers):
    service.publish()
    connect_and_read(service, drivers, timeout_ms=1500)
    for relay in service.relays:
        relay.stop_listening()

    def fail_and_read(driver):
        with pytest.raises(DriverError):
            for _ in range(1000):  # The partition takes a moment.
                driver("put", "default", key="other", value="v")
        read(driver, level="eventual:one")

    with plain_cluster.partitioned(*plain_cluster.nodes):
        concurrently(fail_and_read, drivers)


def test_slow_lookups_only_delay_connections(service, drivers):
    service.publish()
    service.name_server.delay_seconds = 1.2  # More than the timeouts of a connection and of an attempt.
    command = service.start("--timeout", "20s", "get", "greeting")
    connect_and_read(service, drivers)
    assert command.communicate(timeout=DEADLINE_SECONDS)[0] == "hello\n"
    service.publish(subnet=2)
    concurrently(read, drivers)


def test_standbys_wait_for_a_cluster_that_starts_later(service, drivers):
    def campaign(driver):
        service.connect(driver, timeout_ms=1000)
        driver("campaign", "default", key=f"early/{driver}", value="standby")

    def lock(*options):
        return service.start("--timeout", "1s", "lock", "early/cli", *options, "--", "echo", "ran")

    with ThreadPoolExecutor(len(drivers)) as pool:
        campaigns = [pool.submit(campaign, driver) for driver in drivers]
        started, patient = time.monotonic(), lock("--wait", f"{DEADLINE_SECONDS}s")
        try:
            others = [lock(), lock("--wait", "0s"), lock("--wait", "2500ms")]
            assert [item.wait(DEADLINE_SECONDS) for item in others] == [5, 5, 5]
            assert time.monotonic() - started >= 2.5
        finally:
            service.publish()
        for item in campaigns:
            item.result()
    assert patient.communicate(timeout=DEADLINE_SECONDS)[0] == "ran\n"
    assert service.start("--timeout", "20s", "lock", "once", "--wait", "0s", "--", "true").wait() == 0
