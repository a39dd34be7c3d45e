# Generated from aio/test_merging.py by `generate`. Do not edit.
"""Read, merge, write at every kind of level, and in every kind of keyspace."""

import sys
import time

import pytest

import quorate
from quorate._proto import kv_pb2 as kv


def append(item):
    return lambda values: b"".join(sorted(values)) + item


@pytest.mark.parametrize(
    "level", ["eventual:quorum", "linearizable@5s > eventual:one", "eventual:all,strict,memory"]
)
def test_a_concurrent_value_is_kept_as_a_sibling_and_merged_later(mixed, level):
    key = f"merging/{level}"

    def interrupted(values):
        assert values == []
        other.read_modify_write(key, append(b"a"), level=level)
        return b"b"

    with quorate.connect(**mixed, timeout=30) as other:
        with quorate.connect(**mixed, timeout=30) as client:
            client.read_modify_write(key, interrupted, level=level)
            assert sorted((client.get(key, level="eventual:all")).values) == [b"a", b"b"]
            client.read_modify_write(key, append(b"c"), level=level)
            assert (client.get(key, level="eventual:all")).values == (b"abc",)


@pytest.mark.parametrize(
    ("mode", "level"),
    [("strong", None), ("strong", "linearizable"), ("mixed", None), ("mixed", "linearizable")],
)
def test_a_linearizable_merge_runs_again_after_a_conflict(request, mode, level):
    key, seen, arguments = f"merging/{level}", [], request.getfixturevalue(mode)

    def interrupted(values):
        seen.append(values)
        if len(seen) < 3:
            other.put(key, str(len(seen)), ttl=600)
        return append(b"!")(values)

    with quorate.connect(**arguments, timeout=30) as other:
        with quorate.connect(**arguments, timeout=30) as client:
            written = client.read_modify_write(key, interrupted, level=level)
            got = client.get(key)
    assert seen == [[], [b"1"], [b"2"]]
    assert (got.text, got.revision) == ("2!", written.revision)
    assert got.expires_at.timestamp() - time.time() == pytest.approx(600, abs=60)


def test_a_merge_in_a_session_has_the_level_of_the_keyspace(mixed, eventual):
    for arguments, level in [(mixed, "linearizable"), (eventual, "eventual:quorum")]:
        with quorate.connect(**arguments, timeout=30) as client:
            written = client.session().read_modify_write("merging/session", append(b"a"))
            assert written.receipt.level == level


def test_a_merge_keeps_the_lease_or_is_refused(mixed):
    key = "merging/leased"
    with quorate.connect(**mixed, timeout=30) as client:
        with client.lease(60) as lease:
            client.put(key, "a", lease=lease)
            assert (client.read_modify_write(key, append(b"b"))).receipt.level == "linearizable"
            with pytest.raises(quorate.ServerError, match="lease"):
                client.read_modify_write(key, append(b"c"), level="eventual:quorum")
            assert (client.get(key)).text == "ab"
        assert not client.get(key)


def test_conflicts_end_with_the_timeout(node, monkeypatch):
    def conflict(request, context):
        if isinstance(request, kv.GetRequest):
            return kv.GetResponse(receipt={"level": {"level": kv.LEVEL_LINEARIZABLE}})
        return kv.CompareAndSetResponse()

    with quorate.connect(node(conflict).endpoint) as client:
        # This leaves two seconds for conflicts, and ample time for each request, even the last one.
        monkeypatch.setattr(sys.modules[type(client).__module__], "RETRY_SECONDS_MIN", 60)
        started = time.monotonic()
        with pytest.raises(quorate.ServerError) as failure:
            client.read_modify_write("k", b"".join, level="linearizable", timeout=62)
    assert failure.value.reason == "COMPARE_FAILED"
    assert 1 < time.monotonic() - started < 60


def test_nothing_is_written_if_merge_raises(mixed, strong):
    for arguments in (mixed, strong):
        with quorate.connect(**arguments) as client:
            with pytest.raises(IndexError):
                client.read_modify_write("merging/error", lambda values: values[0])
            assert (client.get("merging/error")).values == ()
