"""Writes on the condition of a revision, to keys with siblings."""

import pytest

import quorate.aio
from quorate import Compare, Delete, Put
from quorate._proto import kv_pb2 as kv


@pytest.mark.parametrize("kind", ["cas", "delete", "transaction put", "transaction delete"])
async def test_a_revision_replaces_siblings_only_if_asked(mixed, kind):
    key, expected = f"siblings/{__name__}/{kind}", () if "delete" in kind else (b"c",)

    async def write(revision, **options):
        if kind == "cas":
            return await client.cas(key, "c", revision=revision, **options)
        if kind == "delete":
            return await client.delete(key, if_revision=revision, **options)
        step = Delete(key) if "delete" in kind else Put(key, "c")
        return await client.transaction([Compare(key, revision=revision)], [step], **options)

    async with quorate.aio.connect(**mixed, timeout=30) as client:
        await client.put(key, "a")
        assert (await client.get(key)).values == (b"a",)
        await client.put(key, "b", context=b"")
        revision = (await client.get(key)).revision
        with pytest.raises(quorate.ServerError, match="replace_siblings") as failure:
            await write(revision)
        assert (failure.value.reason, failure.value.effect) == ("TOO_MANY_SIBLINGS", "none")
        assert await client.transaction([Compare(key, revision=revision)], [Put(f"{key}/other", "")])
        assert sorted((await client.get(key)).values) == [b"a", b"b"]
        await write(revision, replace_siblings=True)
        assert (await client.get(key)).values == expected

        await write((await client.put(key, "single")).revision)
        assert (await client.get(key)).values == expected


async def test_only_an_unknown_revision_costs_a_read(node):
    def handler(request, context):
        if isinstance(request, kv.GetRequest):
            return kv.GetResponse(found=True, entry={"revision": 7})
        return kv.CompareAndSetResponse()

    mock = node(handler)
    async with quorate.aio.connect(mock.endpoint, timeout=30) as client:
        await client.cas("k", "v", revision=(await client.get("k")).revision)
        await client.cas("k", "v", revision=8)
    assert [isinstance(item, kv.GetRequest) for item in mock.requests] == [True, False, True, False]
