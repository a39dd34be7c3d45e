# Generated from aio/test_routing.py by `generate`. Do not edit.
"""Requests go straight to the node that serves them, and work when they cannot."""

import socket
import time

import quorate

LEVELS = ("linearizable", "stale", "eventual:one", "eventual:quorum")
KEYS = [f"routed/{number}" for number in range(40)]


def test_requests_are_not_forwarded(five_nodes, relay):
    received = []
    nodes = five_nodes.ready["nodes"]
    endpoints = [relay([it["endpoint"]], lambda id=it["id"]: received.append(id)) for it in nodes]
    for keyspace in ("hashed", "split"):
        with quorate.connect(endpoints, keyspace=keyspace) as client:
            for level in LEVELS:
                deadline, forwarded = time.monotonic() + 40, len(KEYS)
                while forwarded:
                    assert time.monotonic() < deadline, f"{keyspace}, {level}: {forwarded} were forwarded"
                    forwarded = 0
                    for key in KEYS:
                        receipt = (client.get(key, level=level)).receipt
                        forwarded += receipt.node != received[-1]
                        if level == "linearizable":
                            forwarded += receipt.role != "leader"


def test_requests_work_through_load_balancers_and_one_reachable_endpoint(five_nodes, relay):
    nodes = five_nodes.endpoints
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        unreachable = f"127.0.0.1:{closed.getsockname()[1]}"
        for endpoints in ([relay(nodes)], [relay(nodes), relay(nodes[::-1])], [unreachable, nodes[2]]):
            with quorate.connect(endpoints, keyspace="hashed") as client:
                for key in KEYS:
                    client.put(key, "v", level="eventual:quorum")
                    assert (client.get(key, level="eventual:quorum")).text == "v"
