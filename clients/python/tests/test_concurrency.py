"""Blocking, cancellation and concurrency, with threads and with asyncio."""

import asyncio
import os
import signal
import threading
import time

import grpc
import pytest

import quorate.aio
from quorate._calls import HEALTH_CHECK


def test_watch_fails_over_from_a_frozen_node(cluster):
    hung = cluster.ready["nodes"][2]
    with (
        quorate.connect([hung["endpoint"], cluster.endpoints[0]]) as client,
        client.watch(key="hung") as watch,
    ):
        os.kill(hung["pid"], signal.SIGSTOP)
        try:
            client.put("hung", "well")
            started = time.monotonic()
            assert watch.next(timeout=15).text == "well"
            assert time.monotonic() - started < 10
        finally:
            os.kill(hung["pid"], signal.SIGCONT)


def test_closing_a_watch_ends_iteration(cluster):
    with quorate.connect(cluster.endpoints) as client:
        watch = client.watch("quiet/")
        threading.Timer(0.1, watch.close).start()
        assert list(watch) == []


def test_closing_a_client_ends_its_watches(cluster):
    client = quorate.connect(cluster.endpoints)
    watch = client.watch("quiet/")
    threading.Timer(0.1, client.close).start()
    with pytest.raises(quorate.ClientError, match="closed"):
        next(watch)


async def test_closing_an_asyncio_watch_or_client_ends_pending_reads(cluster):
    client = quorate.aio.connect(cluster.endpoints)
    closed, left = await client.watch("quiet/"), await client.watch("quiet/")
    reading = [asyncio.ensure_future(item.next()) for item in (closed, left)]
    await asyncio.sleep(0.1)
    await closed.close()
    assert await reading[0] is None
    await client.close()
    with pytest.raises(quorate.ClientError, match="closed"):
        await reading[1]


async def test_cancelling_next_loses_no_events(cluster):
    async with quorate.aio.connect(cluster.endpoints) as client, client.watch("timeout/") as watch:
        puts = [asyncio.ensure_future(client.put("timeout/k", str(number))) for number in range(50)]
        revisions = []
        while len(revisions) < len(puts):
            try:
                revisions.append((await asyncio.wait_for(watch.next(), 0.001)).entry.revision)
            except asyncio.TimeoutError:
                continue
        assert revisions == sorted([(await put).revision for put in puts])


async def test_concurrent_requests_succeed(cluster):
    async with quorate.aio.connect(cluster.endpoints) as client:
        written = await asyncio.gather(*(client.put(f"many/{number}", "v") for number in range(200)))
        assert len({item.revision for item in written}) == 200
        assert await client.delete_prefix("many/") == 200


async def test_requests_to_stalled_nodes_share_their_health_checks():
    requests, methods = 40, []

    async def hang(request, context):
        await asyncio.Event().wait()

    class Stalled(grpc.GenericRpcHandler):
        def service(self, call):
            methods.append(call.method)
            return grpc.unary_unary_rpc_method_handler(hang)

    server = grpc.aio.server(handlers=[Stalled()])
    endpoints = [f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}" for _ in range(2)]
    await server.start()
    try:
        async with quorate.aio.connect(endpoints, timeout=1) as client:
            await asyncio.gather(*(client.get("k") for _ in range(requests)), return_exceptions=True)
    finally:
        await server.stop(None)
    assert 0 < methods.count(HEALTH_CHECK) < requests / 2
