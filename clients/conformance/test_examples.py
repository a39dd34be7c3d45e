"""The examples of the guides work through a partition, with all endpoints and with one balanced address."""

import contextlib
import os
import re
import subprocess
import sys
import time

import pytest
import quorate

from processes import CLIENTS, DEADLINE_SECONDS, Driver, concurrently, eventually

GUIDES = CLIENTS.parent / "docs/guide"
ISOLATED = 1
# The TTL of the leases in discovery.py.
DISCOVERY_TTL_SECONDS = 10


@pytest.fixture
def ways(plain_cluster, balance):
    """Functions that return the endpoints of a program. Its first connection goes to the node ISOLATED."""
    endpoints = plain_cluster.endpoints_from(ISOLATED)
    return {"listed": lambda: endpoints, "balanced": lambda: [balance(endpoints)]}


def environment(cluster, endpoints):
    return {**cluster.environment, "QUORATE_ENDPOINTS": ",".join(endpoints)}


def test_carts_stay_writable_on_both_sides_and_merge(plain_cluster, ways):
    programs = {
        "rust": [os.environ["RUST_CART"]],
        "python": [sys.executable, CLIENTS / "python/examples/cart.py"],
        "go": [os.environ["GO_CART"]],
        "typescript": ["node", CLIENTS / "typescript/examples/cart.mjs"],
    }
    users = [(language, way) for language in Driver.NAMES for way in ways]
    isolated, *majority = plain_cluster.endpoints_from(ISOLATED)

    def cart(user, *item, endpoints=None):
        language, way = user
        done = subprocess.run(
            [*programs[language], "-".join(user), *item],
            env=environment(plain_cluster, endpoints or ways[way]()),
            capture_output=True,
            text=True,
            timeout=DEADLINE_SECONDS,
        )
        assert done.returncode == 0, f"{user}: {done.stderr}"
        return done.stdout.strip().split(",")

    def add_on_both_sides(user):
        assert "tea" in cart(user, "tea", endpoints=[isolated]), user
        assert "eggs" in cart(user, "eggs", endpoints=majority), user
        cart(user, "milk")  # This client may move to the majority while it runs.

    with plain_cluster.partitioned(ISOLATED):
        concurrently(add_on_both_sides, users)
    concurrently(lambda user: eventually(lambda: (user, cart(user)), (user, ["eggs", "milk", "tea"])), users)


class Instance:
    """A running discovery.py."""

    def __init__(self, cluster, endpoints, service, name):
        self._log = cluster.home / f"{service}-{name}.log"
        command = [sys.executable, CLIENTS / "python/examples/discovery.py", service, name, f"{name}:80"]
        with self._log.open("w") as log:
            self.process = subprocess.Popen(command, env=environment(cluster, endpoints), stdout=log)

    def printed(self, label):
        """The text of all lines with this label."""
        return re.findall(rf"^{label}: ?(.*)\n", self._log.read_text(), re.MULTILINE)

    def expect(self, label, text):
        eventually(lambda: self.printed(label)[-1:], [text])

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.mark.slow
def test_discovery_keeps_its_list_and_its_leader(plain_cluster, ways):
    with contextlib.ExitStack() as stack:

        def start(way, name):
            instance = Instance(plain_cluster, ways[way](), way, name)
            stack.callback(instance.kill)
            return instance

        def before(way):
            leader = start(way, "a")
            leader.expect("role", "leader")
            standby = start(way, "b")
            for instance in (leader, standby):
                instance.expect("instances", "a=a:80 b=b:80")
            return way, leader, standby

        def during(service):
            way, leader, standby = service
            late = start(way, "c")
            for instance in (leader, standby, late):
                instance.expect("instances", "a=a:80 b=b:80 c=c:80")
            late.kill()  # Its lease expires, and so would those of the others if they were not renewed.
            time.sleep(DISCOVERY_TTL_SECONDS)
            standby.expect("instances", "a=a:80 b=b:80")
            assert (leader.printed("role"), standby.printed("role")) == (["leader"], []), way
            leader.process.terminate()
            assert leader.process.wait(DEADLINE_SECONDS) == 0
            standby.expect("role", "leader")
            standby.expect("instances", "b=b:80")

        with quorate.connect(plain_cluster.endpoints, timeout=DEADLINE_SECONDS) as client:
            client.put("ready", "")  # The range has a leader again after an earlier partition.
        services = concurrently(before, list(ways))
        with plain_cluster.partitioned(ISOLATED):
            concurrently(during, services)


@pytest.mark.parametrize(("guide", "count"), [("cart.md", 4), ("service-discovery.md", 3)])
def test_the_code_of_a_guide_is_that_of_its_examples(guide, count):
    """Each code block is an excerpt of the example that was last linked before it."""
    pattern = r"\]\((\.\./\S*examples/\S*)\)|```(?:python|go|js|rust)\n(.*?)```"
    example, blocks = "", 0
    for link, code in re.findall(pattern, (GUIDES / guide).read_text(), re.DOTALL):
        if link:
            example = (GUIDES / link).read_text()
        else:
            assert code in example, f"{guide} differs from its example:\n{code}"
            blocks += 1
    assert blocks == count
