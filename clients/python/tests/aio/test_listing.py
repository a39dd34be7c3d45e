"""Listing one level below a prefix."""

import pytest

import quorate.aio
from quorate._proto import kv_pb2 as kv


async def test_list_merges_keys_and_sub_prefixes(strong):
    async with quorate.aio.connect(**strong, timeout=30) as client:
        puts = [quorate.Put(f"ls/{key}", "v") for key in ("a", "a/1", "a/2/x", "b::c")]
        await client.transaction(then=puts)
        listed = [(item.key_text, item.is_prefix, item.text) async for item in client.list("ls/")]
        assert listed == [("ls/a", False, "v"), ("ls/a/", True, ""), ("ls/b::c", False, "v")]
        assert [item.key async for item in client.list("ls/b", "::")] == [b"ls/b::"]
        with pytest.raises(quorate.InvalidError):
            client.list("ls/", "")


async def test_list_continues_after_short_pages(node):
    pages = {
        b"": kv.ScanResponse(entries=[{"key": b"b"}], prefixes=[b"a/"], next_page_token=b"1"),
        b"1": kv.ScanResponse(next_page_token=b"2"),
        b"2": kv.ScanResponse(prefixes=[b"c/"], next_page_token=b"3"),
        b"3": kv.ScanResponse(entries=[{"key": b"d"}]),
    }
    mock = node(lambda request, context: pages[request.page_token])
    async with quorate.aio.connect(mock.endpoint, timeout=30) as client:
        listed = [(item.key_text, item.is_prefix) async for item in client.list()]
    assert listed == [("a/", True), ("b", False), ("c/", True), ("d", False)]
    assert {item.delimiter for item in mock.requests} == {b"/"}
