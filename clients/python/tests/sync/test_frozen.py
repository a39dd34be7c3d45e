# Generated from aio/test_frozen.py by `generate`. Do not edit.
"""A frozen endpoint, which accepts connections and never responds, does not use up a short timeout."""

import socket
import time

import pytest

import quorate

# No longer than one attempt may take, so a retry after a timeout would come too late.
TIMEOUT_SECONDS = 0.5


def test_a_first_connection_to_a_frozen_endpoint_is_abandoned(cluster):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", *cluster.endpoints]

        def connect(**options):
            return quorate.connect(endpoints, timeout=TIMEOUT_SECONDS, **options)

        with connect() as client:
            client.put("frozen/first", "v")
        with connect() as client:
            assert (client.get("frozen/first")).text == "v"
        with connect() as client, client.watch(key="frozen/first"):
            pass
        # It is not safe to resend, so it is not sent to the frozen endpoint at all.
        with connect(keyspace="counters") as client:
            assert client.increment(f"frozen/{__name__}") == 1


def test_an_established_connection_to_a_frozen_endpoint_is_abandoned(cluster):
    key, level = "frozen/established", "eventual:one"
    with quorate.connect(cluster.endpoints) as client:
        # Eventual requests stay with the first endpoint.
        before = client.put(key, "before", level=level)
        context = before.receipt.context
        with cluster.frozen(cluster.endpoints[0]):
            # Without a context, the retry would first wait until the abandoned attempt can erase nothing.
            client.put(key, "after", level=level, context=context, timeout=TIMEOUT_SECONDS)


def test_an_open_watch_leaves_a_frozen_endpoint_although_its_reader_waits_only_briefly(cluster):
    key = f"frozen/watched/{__name__}"
    with quorate.connect(cluster.endpoints, timeout=30) as client, client.watch(key=key) as watch:
        with cluster.frozen(cluster.endpoints[0]):
            client.put(key, "v")
            # The stream's idle timeout is longer.
            deadline = time.monotonic() + 15
            while watch.next(timeout=0.3) is None:
                assert time.monotonic() < deadline


def test_an_increment_that_was_sent_to_a_frozen_endpoint_is_not_resent(cluster):
    key, level = f"frozen/once/{__name__}", "eventual:one"
    with quorate.connect(cluster.endpoints, keyspace="counters") as client:
        client.increment(key, level=level)
        with cluster.frozen(cluster.endpoints[0]), pytest.raises(quorate.LostError) as failure:
            client.increment(key, level=level, timeout=TIMEOUT_SECONDS)
    assert (failure.value.effect, failure.value.fate.attempts) == ("unknown", 1)
