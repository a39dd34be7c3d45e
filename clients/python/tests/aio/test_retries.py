"""Retries, failover and error reporting, against mock nodes."""

import time

import grpc
import pytest

import quorate.aio
from quorate._proto import kv_pb2 as kv


def assert_attempt_and_retry(*ids):
    assert len({(it.client, it.sequence, it.first_tried) for it in ids}) == 1
    assert sorted(it.retry_age_us > 0 for it in ids) == [False, True]


def drop_connection(request, context):
    context.abort(grpc.StatusCode.UNAVAILABLE, "the connection broke")


async def test_lost_write_is_retried_on_another_node_with_the_same_request_id(node):
    first, second = node(drop_connection), node(lambda request, context: kv.PutResponse(revision=7))
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        assert (await client.put("k", "v")).revision == 7
    assert len(first.requests) == len(second.requests) == 1
    assert_attempt_and_retry(first.requests[0].request_id, second.requests[0].request_id)
    assert first.requests[0].request_id.client != 0


async def test_increment_that_may_have_been_received_is_not_retried(node):
    first, second = node(drop_connection), node(lambda request, context: kv.UpdateResponse())
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        with pytest.raises(quorate.LostError) as failure:
            await client.increment("k")
    assert failure.value.effect == quorate.Effect.UNKNOWN
    assert len(first.requests) == 1
    assert not second.requests


async def test_caller_can_retry_a_lost_write_with_its_request_id(node):
    broken, healthy = node(drop_connection), node(lambda request, context: kv.PutResponse(revision=7))
    async with quorate.aio.connect(broken.endpoint) as client:
        with pytest.raises(quorate.LostError) as failure:
            await client.put("k", "v", timeout=0.2)
    assert failure.value.effect == quorate.Effect.UNKNOWN
    # The last attempt may time out before it reaches the node.
    assert failure.value.fate.attempts - len(broken.requests) in (0, 1)
    assert len(broken.requests) > 1
    async with quorate.aio.connect(healthy.endpoint) as client:
        await client.put("k", "v", request_id=failure.value.request)
    assert_attempt_and_retry(healthy.requests[0].request_id, broken.requests[0].request_id)


async def test_unreachable_endpoint_has_no_effect(node):
    gone = node(drop_connection)
    gone.stop()
    async with quorate.aio.connect(gone.endpoint) as client:
        started = time.monotonic()
        with pytest.raises(quorate.LostError) as failure:
            await client.put("k", "v", timeout=0.5)
        assert time.monotonic() - started < 1
    assert failure.value.effect == quorate.Effect.NONE
    assert gone.endpoint in str(failure.value)


async def test_hung_request_fails_over_after_the_attempt_timeout(node):
    def hang(request, context):
        while context.is_active():
            time.sleep(0.02)

    first, second = node(hang), node(lambda request, context: kv.GetResponse())
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        assert not await client.get("k")
    assert len(second.requests) == 1


async def test_transient_errors_are_retried_and_permanent_ones_returned(node, fail_with):
    reasons = ["NO_LEADER", "NO_LEADER", "KEY_TOO_LONG"]

    def handler(request, context):
        fail_with(context, grpc.StatusCode.UNAVAILABLE, reasons.pop(0), effect="none", field="key")

    only = node(handler)
    async with quorate.aio.connect(only.endpoint) as client:
        with pytest.raises(quorate.ServerError) as failure:
            await client.put("k", "v")
    assert (failure.value.reason, failure.value.effect) == ("KEY_TOO_LONG", quorate.Effect.NONE)
    assert failure.value.metadata == {"field": "key"}
    assert failure.value.fate.attempts == 3


async def test_no_request_goes_through_a_proxy(node, monkeypatch):
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    for name in ("no_proxy", "no_grpc_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    only = node(lambda request, context: kv.GetResponse())
    async with quorate.aio.connect(only.endpoint) as client:
        assert not await client.get("k")


async def test_access_token_is_sent_with_each_call(node):
    headers = []

    def handler(request, context):
        headers.append(dict(context.invocation_metadata()).get("authorization"))
        return kv.GetResponse()

    only = node(handler)
    async with quorate.aio.connect(only.endpoint, access_token="qt_1_secret\n") as client:
        await client.get("k")
    assert headers == ["Bearer qt_1_secret"]


async def test_closed_client_rejects_requests(node):
    only = node(lambda request, context: kv.GetResponse())
    client = quorate.aio.connect(only.endpoint)
    await client.close()
    with pytest.raises(quorate.ClientError, match="closed"):
        await client.get("k")


async def test_a_write_with_a_reused_request_id_is_resent_under_a_new_client_id(node, fail_with):
    def reject_first(request, context):
        if len(only.requests) == 1:
            fail_with(context, grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_ID_REUSED", effect="none")
        return kv.UpdateResponse()

    only = node(reject_first)
    async with quorate.aio.connect(only.endpoint) as client:
        await client.increment("k")
        await client.increment("k")
    shared, resent, later = (item.request_id.client for item in only.requests)
    assert shared != resent == later


async def test_a_write_with_a_reused_request_id_is_not_resent_if_it_may_have_been_applied(node, fail_with):
    def reject(request, context):
        fail_with(context, grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_ID_REUSED", effect="none")

    first, second = node(drop_connection), node(reject)
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        with pytest.raises(quorate.ServerError) as failure:
            await client.put("k", "v")
    assert (failure.value.reason, failure.value.effect) == ("REQUEST_ID_REUSED", "unknown")
    assert len(first.requests) == len(second.requests) == 1


@pytest.mark.parametrize("skew_seconds", [-3600, 3600])
async def test_clock_skew_corrects_the_write_and_later_ones(node, fail_with, skew_seconds):
    cluster_time = int(time.time() + skew_seconds) * 10**6

    def reject_first(request, context):
        if len(home.requests) == 1:
            code = grpc.StatusCode.FAILED_PRECONDITION
            fail_with(context, code, "CLOCK_SKEW", effect="none", cluster_time=str(cluster_time))
        return kv.PutResponse() if isinstance(request, kv.PutRequest) else kv.UpdateResponse()

    home, other = node(reject_first), node(drop_connection)
    async with quorate.aio.connect([home.endpoint, other.endpoint]) as client:
        await client.increment("k", level="eventual:one")
        await client.increment("k", level="eventual:one")
        await client.put("k", "v", level="eventual:one", request_id=quorate.RequestId(7, 1, cluster_time))
    assert not other.requests
    refused, resent, later, given = (item.request_id for item in home.requests)
    assert refused.clock == later.clock == kv.CLIENT_CLOCK_ESTIMATED
    assert (resent.clock, given.clock) == (kv.CLIENT_CLOCK_CORRECTED, kv.CLIENT_CLOCK_UNSPECIFIED)
    assert (resent.client, resent.sequence) == (refused.client, refused.sequence)
    assert (resent.first_tried, resent.retry_age_us) == (cluster_time, 0)
    assert 0 <= later.first_tried - cluster_time < 60 * 10**6
    assert 0 < given.retry_age_us < 60 * 10**6


async def test_a_slow_request_at_a_running_endpoint_is_not_abandoned(node):
    def slowly(request, context):
        time.sleep(0.7)
        return kv.PutResponse(revision=7)

    first, second = node(slowly), node(drop_connection)
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        assert (await client.put("k", "v", timeout=2)).revision == 7
    assert not second.requests


@pytest.mark.parametrize("remaining_us", [-5_000_000, 0, 60_000_000])
async def test_merge_keeps_the_expiry_although_the_local_clock_is_wrong(node, remaining_us):
    now_us = int(time.time() - 3600) * 10**6

    def handler(request, context):
        if isinstance(request, kv.PutRequest):
            return kv.PutResponse()
        return kv.GetResponse(
            found=True,
            entry=kv.KeyValue(value=b"v", expires_at=now_us + remaining_us),
            read_at=now_us,
            receipt=kv.Receipt(level=kv.Rung(level=kv.LEVEL_EVENTUAL, copies=kv.COPIES_QUORUM)),
        )

    only = node(handler)
    async with quorate.aio.connect(only.endpoint) as client:
        await client.read_modify_write("k", b"".join)
    assert (only.requests[-1].expires_at, only.requests[-1].ttl_ms) == (now_us + remaining_us, 0)
