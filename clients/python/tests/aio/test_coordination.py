"""Lost locks, elections and live configuration. clients/conformance has the cases that all clients share."""

import json
import time

import pytest

import quorate.aio
from quorate._proto import kv_pb2 as kv

DEADLINE_SECONDS = 30


async def test_observer_and_leader_notice_an_overwritten_key(strong):
    async with quorate.aio.connect(**strong) as client:
        election = client.election("election")
        leaders = election.observe()
        assert await leaders.__anext__() is None
        async with election.campaign("me", ttl=60) as lock:
            assert (await leaders.__anext__()).revision == lock.token
            assert not await lock.wait_lost(0)
            await client.put("election", "other")
            assert await lock.wait_lost(DEADLINE_SECONDS)
            with pytest.raises(quorate.LockLostError, match="overwritten"):
                lock.check()
        assert (await leaders.__anext__()).text == "other"


async def test_rejected_version_is_reported_and_delivered_again(strong, tmp_path):
    failures = []

    async def on_change(values):
        if failures:
            raise failures[0]

    async def wait_for_health(reports, expected):
        deadline = time.monotonic() + DEADLINE_SECONDS
        while json.loads((await reports.next(DEADLINE_SECONDS)).text or "{}").get("healthy") != expected:
            assert time.monotonic() < deadline

    async with quorate.aio.connect(**strong) as client:
        async with client.watch(".quorate/config/prefix/live/instance/") as reports:
            async with client.live_config("live", on_change, cache_dir=tmp_path) as config:
                failures.append(ValueError("rejected"))
                await client.put("live/port", "1")
                await wait_for_health(reports, False)
                assert config.values.text("port", "none") == "none"
                with pytest.raises(ValueError, match="rejected"):
                    await client.live_config("live", on_change)
                failures.clear()
                await client.put("live/port", "1")  # Triggers the retry early.
                await wait_for_health(reports, True)
                assert config.values == {"port": b"1"}


async def test_invalid_arguments_are_rejected(strong):
    async with quorate.aio.connect(**strong) as client:
        for match in (None, float("nan"), [None], {"min": 1}):
            with pytest.raises(quorate.InvalidError):
                client.query("index", match)
        for prefix in ("/", "/app", ".quorate"):
            with pytest.raises(quorate.InvalidError):
                await client.live_config(prefix)


async def test_lost_result_of_a_transaction_is_not_a_missing_key(node):
    results = [kv.OperationResult(), kv.OperationResult(error=kv.Error(reason="REVISION_COLLECTED"))]
    mock = node(lambda *_: kv.TxnResponse(succeeded=True, results=results))
    async with quorate.aio.connect(mock.endpoint) as client:
        with pytest.raises(quorate.ClientError) as error:
            await client.transaction(then=[quorate.Delete("a"), quorate.Get("b")])
    assert (error.value.reason, error.value.effect) == ("REVISION_COLLECTED", "applied")
