"""A caller that waits for a lock outlasts outages and its own lease, against a mock node."""

import time

import grpc
import pytest

import quorate.aio
from quorate._proto import kv_pb2 as kv


@pytest.fixture
def lock_node(node, fail_with):
    """Starts a node with one lock. `before` and `after` may fail a request before or after it is applied."""

    def start(before=lambda request: None, after=lambda request: None):
        def apply(request):
            if isinstance(request, kv.LeaseGrantRequest):
                return kv.LeaseGrantResponse(id=len(mock.requests), ttl_ms=request.ttl_ms)
            if isinstance(request, kv.LeaseKeepAliveRequest):
                return kv.LeaseKeepAliveResponse(kept=[{"ttl_ms": 60_000 * (request.ids[0] != 1)}])
            if isinstance(request, kv.LeaseRevokeRequest):
                mock.holder = None if mock.holder == request.id else mock.holder
                return kv.LeaseRevokeResponse()
            if isinstance(request, kv.GetRequest):
                return kv.GetResponse(found=True, entry={"revision": 7})
            is_free, mock.holder = mock.holder is None, mock.holder or request.lease
            return kv.CompareAndSetResponse(succeeded=is_free, revision=7)

        def handle(request, context):
            if reason := before(request):
                fail_with(context, grpc.StatusCode.UNAVAILABLE, reason, effect="none")
            response = apply(request)
            if reason := after(request):
                fail_with(context, grpc.StatusCode.UNAVAILABLE, reason, effect="unknown")
            return response

        mock = node(handle)
        mock.holder = None
        return mock

    return start


def uses_first_lease(request):
    return isinstance(request, kv.CompareAndSetRequest) and request.lease == 1


async def test_a_waiter_outlasts_the_request_timeout(lock_node):
    until = time.monotonic() + 0.8
    mock = lock_node(before=lambda _: time.monotonic() < until and "NO_MAJORITY")
    async with quorate.aio.connect(mock.endpoint, timeout=0.3) as client:
        lock = await client.lock("job", ttl=60)
        assert lock.lease.id == mock.holder
        await lock.lease._abandon()


async def test_a_waiter_replaces_a_lease_that_has_ended(lock_node):
    mock = lock_node(before=lambda request: uses_first_lease(request) and "LEASE_NOT_FOUND")
    async with quorate.aio.connect(mock.endpoint) as client, client.lock("job", ttl=60) as lock:
        assert lock.lease.id == mock.holder != 1


async def test_a_waiter_does_not_wait_for_its_own_key_after_an_unknown_outcome(lock_node):
    def lose_response(request):
        if uses_first_lease(request):
            time.sleep(0.6)

    mock = lock_node(after=lose_response)
    async with quorate.aio.connect(mock.endpoint, timeout=0.5) as client:
        lock = await client.lock("job", ttl=60, wait=30)
        assert lock.lease.id == mock.holder
        await lock.lease._abandon()


async def test_a_lock_is_not_returned_under_a_lease_that_has_ended(lock_node):
    mock = lock_node(after=lambda request: uses_first_lease(request) and time.sleep(0.65))
    async with quorate.aio.connect(mock.endpoint) as client, client.lock("job", ttl=0.6) as lock:
        assert lock.lease.id == mock.holder != 1


@pytest.mark.parametrize(("reason", "wait"), [("PERMISSION_DENIED", None), ("NO_MAJORITY", 0.1)])
async def test_a_permanent_error_or_the_deadline_ends_the_wait(lock_node, reason, wait):
    async with quorate.aio.connect(lock_node(before=lambda _: reason).endpoint, timeout=0.3) as client:
        with pytest.raises(quorate.ClientError) as failure:
            await client.lock("job", wait=wait)
    assert failure.value.reason in (reason, None)
