# Generated from aio/test_siblings.py by `generate`. Do not edit.
"""Writes on the condition of a revision, to keys with siblings."""

import pytest

import quorate
from quorate import Compare, Delete, Put
from quorate._proto import kv_pb2 as kv


@pytest.mark.parametrize("kind", ["cas", "delete", "transaction put", "transaction delete"])
def test_a_revision_replaces_siblings_only_if_asked(mixed, kind):
    key, expected = f"siblings/{__name__}/{kind}", () if "delete" in kind else (b"c",)

    def write(revision, **options):
        if kind == "cas":
            return client.cas(key, "c", revision=revision, **options)
        if kind == "delete":
            return client.delete(key, if_revision=revision, **options)
        step = Delete(key) if "delete" in kind else Put(key, "c")
        return client.transaction([Compare(key, revision=revision)], [step], **options)

    with quorate.connect(**mixed, timeout=30) as client:
        client.put(key, "a")
        assert (client.get(key)).values == (b"a",)
        client.put(key, "b", context=b"")
        revision = (client.get(key)).revision
        with pytest.raises(quorate.ServerError, match="replace_siblings") as failure:
            write(revision)
        assert (failure.value.reason, failure.value.effect) == ("TOO_MANY_SIBLINGS", "none")
        assert client.transaction([Compare(key, revision=revision)], [Put(f"{key}/other", "")])
        assert sorted((client.get(key)).values) == [b"a", b"b"]
        write(revision, replace_siblings=True)
        assert (client.get(key)).values == expected

        write((client.put(key, "single")).revision)
        assert (client.get(key)).values == expected


def test_only_an_unknown_revision_costs_a_read(node):
    def handler(request, context):
        if isinstance(request, kv.GetRequest):
            return kv.GetResponse(found=True, entry={"revision": 7})
        return kv.CompareAndSetResponse()

    mock = node(handler)
    with quorate.connect(mock.endpoint, timeout=30) as client:
        client.cas("k", "v", revision=(client.get("k")).revision)
        client.cas("k", "v", revision=8)
    assert [isinstance(item, kv.GetRequest) for item in mock.requests] == [True, False, True, False]
