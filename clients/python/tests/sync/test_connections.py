# Generated from aio/test_connections.py by `generate`. Do not edit.
"""After a failure that is specific to a node, a client reaches another one through the same endpoint."""

import socket
import time

import grpc
import pytest

import quorate
from quorate._proto import kv_pb2 as kv

DEADLINE_SECONDS = 30


def serve(request, context):
    return kv.GetResponse(found=True)


def reconnect(client):
    connections = client._link.transport.connections
    candidate = connections.candidate(0)
    connections.adopt(candidate)
    connections.release(candidate)


@pytest.fixture
def isolated(fail_with):
    return lambda _, context: fail_with(context, grpc.StatusCode.UNAVAILABLE, "NO_MAJORITY", effect="none")


@pytest.fixture
def addresses(monkeypatch):
    """The addresses of `localhost`, which a test may change."""
    hosts = []

    def resolve(host, port, **_):
        assert host == "localhost"
        return [(0, 0, 0, "", (item, port)) for item in hosts]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return hosts


def test_a_node_without_a_majority_is_left_and_its_connection_closed(node, relay, isolated):
    endpoint = relay([node(isolated).endpoint, node(serve).endpoint])
    with quorate.connect(endpoint, timeout=DEADLINE_SECONDS) as client:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while client.get("k") and len(relay.connections) > 1:
            assert time.monotonic() < deadline


def test_a_connection_is_replaced_at_most_twice_a_second(node, isolated):
    peers = set()
    only = node(lambda request, context: peers.add(context.peer()) or isolated(request, context))
    started = time.monotonic()
    with quorate.connect(only.endpoint) as client:
        while len(only.requests) < 10:
            with pytest.raises(quorate.ClientError):
                client.get("k", timeout=0.2)
    assert 2 <= len(peers) <= 2 + (time.monotonic() - started) / 0.5


def test_a_call_in_flight_finishes_on_a_replaced_connection(cluster):
    with quorate.connect(cluster.endpoints[0]) as client, client.watch("replaced/") as watch:
        old = client._link.transport.connections.current(0)
        reconnect(client)
        client.put("replaced/key", "v")
        assert (watch.next(DEADLINE_SECONDS)).text == "v"
        assert old.is_retired and watch._connection is old


def test_a_frozen_node_behind_one_address_is_left_within_the_timeout(node, relay):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoint = relay([f"127.0.0.1:{silent.getsockname()[1]}", node(serve).endpoint])
        with quorate.connect(endpoint, timeout=3) as client:
            assert client.get("k")


def test_a_name_fails_over_between_its_current_addresses(node, isolated, addresses):
    first = node(isolated)
    port = first.endpoint.rpartition(":")[2]
    second, third = (node(serve, f"127.0.0.{last}:{port}") for last in (2, 3))
    addresses[:] = ["127.0.0.2", "127.0.0.1"]
    with quorate.connect(f"localhost:{port}", timeout=DEADLINE_SECONDS) as client:
        assert client.get("k")
        assert second.requests
        second.stop()
        addresses[:] = ["127.0.0.3"]
        assert client.get("k")
    assert third.requests


def test_a_name_works_if_only_one_family_listens(node, addresses):
    addresses[:] = ["::1", "127.0.0.1"]
    with quorate.connect(node(serve).endpoint.replace("127.0.0.1", "localhost")) as client:
        for _ in range(2):
            assert client.get("k")
            reconnect(client)
