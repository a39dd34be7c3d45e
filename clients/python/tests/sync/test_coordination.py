# Generated from aio/test_coordination.py by `generate`. Do not edit.
"""Lost locks, elections and live configuration. clients/conformance has the cases that all clients share."""

import json
import time

import pytest

import quorate
from quorate._proto import kv_pb2 as kv

DEADLINE_SECONDS = 30


def test_observer_and_leader_notice_an_overwritten_key(strong):
    with quorate.connect(**strong) as client:
        election = client.election("election")
        leaders = election.observe()
        assert leaders.__next__() is None
        with election.campaign("me", ttl=60) as lock:
            assert (leaders.__next__()).revision == lock.token
            assert not lock.wait_lost(0)
            client.put("election", "other")
            assert lock.wait_lost(DEADLINE_SECONDS)
            with pytest.raises(quorate.LockLostError, match="overwritten"):
                lock.check()
        assert (leaders.__next__()).text == "other"


def test_rejected_version_is_reported_and_delivered_again(strong, tmp_path):
    failures = []

    def on_change(values):
        if failures:
            raise failures[0]

    def wait_for_health(reports, expected):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while json.loads((reports.next(DEADLINE_SECONDS)).text or "{}").get("healthy") != expected:
            assert time.monotonic() < deadline

    with quorate.connect(**strong) as client:
        with client.watch(".quorate/config/prefix/live/instance/") as reports:
            with client.live_config("live", on_change, cache_dir=tmp_path) as config:
                failures.append(ValueError("rejected"))
                client.put("live/port", "1")
                wait_for_health(reports, False)
                assert config.values.text("port", "none") == "none"
                with pytest.raises(ValueError, match="rejected"):
                    client.live_config("live", on_change)
                failures.clear()
                client.put("live/port", "1")  # Triggers the retry early.
                wait_for_health(reports, True)
                assert config.values == {"port": b"1"}


def test_invalid_arguments_are_rejected(strong):
    with quorate.connect(**strong) as client:
        for match in (None, float("nan"), [None], {"min": 1}):
            with pytest.raises(quorate.InvalidError):
                client.query("index", match)
        for prefix in ("/", "/app", ".quorate"):
            with pytest.raises(quorate.InvalidError):
                client.live_config(prefix)


def test_lost_result_of_a_transaction_is_not_a_missing_key(node):
    results = [kv.OperationResult(), kv.OperationResult(error=kv.Error(reason="REVISION_COLLECTED"))]
    mock = node(lambda *_: kv.TxnResponse(succeeded=True, results=results))
    with quorate.connect(mock.endpoint) as client:
        with pytest.raises(quorate.ClientError) as error:
            client.transaction(then=[quorate.Delete("a"), quorate.Get("b")])
    assert (error.value.reason, error.value.effect) == ("REVISION_COLLECTED", "applied")
