# Generated from aio/test_expiry.py by `generate`. Do not edit.
"""Changing a key's TTL without its value, and its value without its TTL."""

import time

import grpc
import pytest

import quorate
from quorate._proto import kv_pb2 as kv


def test_touch_sets_the_ttl_and_keeps_the_value(mixed):
    with quorate.connect(**mixed, timeout=30) as client:
        missing = client.touch("expiry/touch", 600)
        assert (bool(missing), missing.revision) == (False, 0)
        written = client.put("expiry/touch", "v", ttl=600)
        touched = client.touch("expiry/touch", 6000)
        got = client.get("expiry/touch")
        assert touched and touched.receipt.level == "linearizable"
        assert written.revision < touched.revision == got.revision
        assert got.text == "v"
        assert got.expires_at.timestamp() - time.time() == pytest.approx(6000, abs=300)
        with pytest.raises(quorate.ServerError, match="TTL"):
            client.touch("expiry/touch")  # The keyspace has no default.


def test_touch_is_retried_under_its_request_id(node):
    def lose_the_first(request, context):
        if len(mock.requests) == 1:
            context.abort(grpc.StatusCode.UNAVAILABLE, "it broke")
        return kv.TouchResponse(found=True)

    mock = node(lose_the_first)
    with quorate.connect(mock.endpoint, timeout=30) as client:
        assert client.touch("k")
    assert {(item.request_id.sequence, item.ttl_ms) for item in mock.requests} == {(1, 0)}


def test_keep_ttl_keeps_the_expiry_or_fails(mixed):
    key = "expiry/keep"
    with quorate.connect(**mixed, timeout=30) as client:
        client.put(key, "1", ttl=600, keep_ttl=True)
        first = client.get(key)
        client.put(key, "2", ttl=6000, keep_ttl=True)
        assert client.cas(key, "3", expect="2", keep_ttl=True)
        with pytest.raises(quorate.ServerError, match="linearizable"):
            client.put(key, "4", keep_ttl=True, level="eventual:one")
        last = client.get(key)
    assert first.expires_at is not None
    assert (last.text, last.expires_at) == ("3", first.expires_at)
