"""Retries, failover and error reporting, against mock nodes."""

import time

import grpc
import pytest

import quorate.aio
from quorate._proto import kv_pb2 as kv


def lose(request, context):
    context.abort(grpc.StatusCode.UNAVAILABLE, "the connection broke")


async def test_a_write_whose_answer_was_lost_goes_elsewhere_under_the_same_name(node):
    first, second = node(lose), node(lambda request, context: kv.PutResponse(revision=7))
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        assert (await client.put("k", "v")).revision == 7
    assert len(first.requests) == len(second.requests) == 1
    assert first.requests[0].request_id == second.requests[0].request_id
    assert first.requests[0].request_id.client != 0


async def test_an_increment_that_may_have_arrived_is_not_repeated(node):
    first, second = node(lose), node(lambda request, context: kv.UpdateResponse())
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        with pytest.raises(quorate.LostError) as failure:
            await client.increment("k")
    assert failure.value.effect == quorate.Effect.UNKNOWN
    assert len(first.requests) == 1
    assert not second.requests


async def test_a_lost_write_can_be_taken_up_under_its_name(node):
    broken, well = node(lose), node(lambda request, context: kv.PutResponse(revision=7))
    async with quorate.aio.connect(broken.endpoint) as client:
        with pytest.raises(quorate.LostError) as failure:
            await client.put("k", "v", timeout=0.2)
    assert failure.value.effect == quorate.Effect.UNKNOWN
    assert failure.value.fate.attempts == len(broken.requests) > 1
    async with quorate.aio.connect(well.endpoint) as client:
        await client.put("k", "v", request_id=failure.value.request)
    assert well.requests[0].request_id == broken.requests[0].request_id


async def test_where_nothing_listens_nothing_was_applied(node):
    gone = node(lose)
    gone.stop()
    async with quorate.aio.connect(gone.endpoint) as client:
        began = time.monotonic()
        with pytest.raises(quorate.LostError) as failure:
            await client.put("k", "v", timeout=0.5)
        assert time.monotonic() - began < 1
    assert failure.value.effect == quorate.Effect.NONE
    assert gone.endpoint in str(failure.value)


async def test_a_node_that_hangs_is_left_after_a_second(node):
    def hang(request, context):
        while context.is_active():
            time.sleep(0.02)

    first, second = node(hang), node(lambda request, context: kv.GetResponse())
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        assert not await client.get("k")
    assert len(second.requests) == 1


async def test_a_refusal_that_may_pass_is_tried_again_and_another_one_is_told(node, refuse):
    answers = ["NO_LEADER", "NO_LEADER", "KEY_TOO_LONG"]

    def answer(request, context):
        refuse(context, grpc.StatusCode.UNAVAILABLE, answers.pop(0), effect="none", field="key")

    only = node(answer)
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


async def test_the_access_token_goes_with_each_call(node):
    shown = []

    def answer(request, context):
        shown.append(dict(context.invocation_metadata()).get("authorization"))
        return kv.GetResponse()

    only = node(answer)
    async with quorate.aio.connect(only.endpoint, access_token="qt_1_secret\n") as client:
        await client.get("k")
    assert shown == ["Bearer qt_1_secret"]


async def test_a_closed_client_says_so(node):
    only = node(lambda request, context: kv.GetResponse())
    client = quorate.aio.connect(only.endpoint)
    await client.close()
    with pytest.raises(quorate.ClientError, match="closed"):
        await client.get("k")


async def test_a_write_with_a_reused_request_id_is_resent_under_a_new_client_id(node, refuse):
    def reject_first(request, context):
        if len(only.requests) == 1:
            refuse(context, grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_ID_REUSED", effect="none")
        return kv.UpdateResponse()

    only = node(reject_first)
    async with quorate.aio.connect(only.endpoint) as client:
        await client.increment("k")
        await client.increment("k")
    shared, resent, later = (it.request_id.client for it in only.requests)
    assert shared != resent == later


async def test_a_write_with_a_reused_request_id_is_not_resent_if_it_may_have_been_applied(node, refuse):
    def reject(request, context):
        refuse(context, grpc.StatusCode.FAILED_PRECONDITION, "REQUEST_ID_REUSED", effect="none")

    first, second = node(lose), node(reject)
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        with pytest.raises(quorate.ServerError) as failure:
            await client.put("k", "v")
    assert (failure.value.reason, failure.value.effect) == ("REQUEST_ID_REUSED", "unknown")
    assert len(first.requests) == len(second.requests) == 1


async def test_a_slow_request_at_a_running_endpoint_is_not_abandoned(node):
    def slowly(request, context):
        time.sleep(0.7)
        return kv.PutResponse(revision=7)

    first, second = node(slowly), node(lose)
    async with quorate.aio.connect([first.endpoint, second.endpoint]) as client:
        assert (await client.put("k", "v", timeout=2)).revision == 7
    assert not second.requests
