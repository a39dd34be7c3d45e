"""A client adds little to the load of a mock node that is overloaded or slow."""

import time

import grpc
import pytest

import quorate.aio
from quorate._proto import kv_pb2 as kv


async def test_refused_requests_share_a_few_retries(node, fail_with):
    code = grpc.StatusCode.RESOURCE_EXHAUSTED
    only = node(lambda request, context: fail_with(context, code, "OVERLOADED", effect="none"))
    calls, timeout = 5, 0.3
    async with quorate.aio.connect(only.endpoint) as client:
        started = time.monotonic()
        for _ in range(calls):
            with pytest.raises(quorate.ClientError):
                await client.put("k", "v", timeout=timeout)
        elapsed = time.monotonic() - started
    assert calls < len(only.requests) <= calls + 10 + 5 * elapsed


async def test_slow_attempt_outlasts_its_hedge(node):
    attempts = []

    def respond_late(request, context):
        attempts.append(context)
        while context.is_active() and (context is not attempts[0] or len(attempts) == 1):
            time.sleep(0.02)
        return kv.PutResponse()

    async with quorate.aio.connect(node(respond_late).endpoint) as client:
        await client.put("k", "v", timeout=30)
    assert len(attempts) >= 2
