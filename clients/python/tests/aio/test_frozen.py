"""A frozen endpoint, which accepts connections and never responds, does not use up a short timeout."""

import socket
import time

import pytest

import quorate.aio

# No longer than one attempt may take, so a retry after a timeout would come too late.
TIMEOUT_SECONDS = 0.5


async def test_a_first_connection_to_a_frozen_endpoint_is_abandoned(cluster):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = [f"127.0.0.1:{silent.getsockname()[1]}", *cluster.endpoints]

        def connect(**options):
            return quorate.aio.connect(endpoints, timeout=TIMEOUT_SECONDS, **options)

        async with connect() as client:
            await client.put("frozen/first", "v")
        async with connect() as client:
            assert (await client.get("frozen/first")).text == "v"
        async with connect() as client, client.watch(key="frozen/first"):
            pass
        # It is not safe to resend, so it is not sent to the frozen endpoint at all.
        async with connect(keyspace="counters") as client:
            assert await client.increment(f"frozen/{__name__}") == 1


async def test_an_established_connection_to_a_frozen_endpoint_is_abandoned(cluster):
    key, level = "frozen/established", "eventual:one"
    async with quorate.aio.connect(cluster.endpoints) as client:
        # Eventual requests stay with the first endpoint.
        before = await client.put(key, "before", level=level)
        context = before.receipt.context
        with cluster.frozen(cluster.endpoints[0]):
            # Without a context, the retry would first wait until the abandoned attempt can erase nothing.
            await client.put(key, "after", level=level, context=context, timeout=TIMEOUT_SECONDS)


async def test_an_open_watch_leaves_a_frozen_endpoint_although_its_reader_waits_only_briefly(cluster):
    key = f"frozen/watched/{__name__}"
    async with quorate.aio.connect(cluster.endpoints, timeout=30) as client, client.watch(key=key) as watch:
        with cluster.frozen(cluster.endpoints[0]):
            await client.put(key, "v")
            # The stream's idle timeout is longer.
            deadline = time.monotonic() + 15
            while await watch.next(timeout=0.3) is None:
                assert time.monotonic() < deadline


async def test_an_increment_that_was_sent_to_a_frozen_endpoint_is_not_resent(cluster):
    key, level = f"frozen/once/{__name__}", "eventual:one"
    async with quorate.aio.connect(cluster.endpoints, keyspace="counters") as client:
        await client.increment(key, level=level)
        with cluster.frozen(cluster.endpoints[0]), pytest.raises(quorate.LostError) as failure:
            await client.increment(key, level=level, timeout=TIMEOUT_SECONDS)
    assert (failure.value.effect, failure.value.fate.attempts) == ("unknown", 1)
