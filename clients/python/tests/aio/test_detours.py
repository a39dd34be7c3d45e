"""A client leaves a node that falls back to a lower rung, and returns when that node has recovered."""

import time

import grpc
import pytest

import quorate.aio
from quorate import _detours
from quorate._proto import kv_pb2 as kv
from quorate._proto import topology_pb2 as topology

DEADLINE_SECONDS = 30
LADDER = "linearizable@500ms > eventual:one"


@pytest.fixture
def replica(node, fail_with):
    """Starts a mock node that serves only a ladder's second rung while it `is_isolated`."""

    def start(number, *, is_isolated=False, region="", may_read=True):
        def handle(request, context):
            if isinstance(request, topology.StatusRequest):
                return topology.StatusResponse(answered_by=number, nodes=[{"id": number, "region": region}])
            if isinstance(request, topology.RangesRequest):
                return topology.RangesResponse()
            is_get = isinstance(request, kv.GetRequest)
            if is_get and not may_read:
                fail_with(context, grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED", effect="none")
            if mock.is_isolated and len(request.consistency.rungs) == 1:
                fail_with(context, grpc.StatusCode.UNAVAILABLE, "NO_MAJORITY", effect="none")
            receipt = kv.Receipt(node=number, rung=int(mock.is_isolated), region=region)
            return (kv.GetResponse if is_get else kv.PutResponse)(receipt=receipt)

        mock = node(handle)
        mock.is_isolated = is_isolated
        return mock

    return start


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(_detours, "ROUND_INTERVAL_SECONDS_MIN", 0.02)
    monkeypatch.setattr(_detours, "RECHECK_SECONDS", 0.02)


def probes(mock):
    return [request for request in mock.requests if isinstance(request, kv.GetRequest)]


async def write_until(client, is_done, level=LADDER):
    """Returns the nodes that served the writes."""
    deadline, nodes = time.monotonic() + DEADLINE_SECONDS, []
    while not nodes or not is_done(nodes[-1]):
        assert time.monotonic() < deadline, set(nodes)
        nodes.append((await client.put("cart", "v", level=level)).receipt.node)
    return nodes


async def test_a_ladder_takes_a_detour_until_its_node_has_recovered(replica):
    home, other = replica(1, is_isolated=True), replica(2)
    async with quorate.aio.connect([home.endpoint, other.endpoint]) as client:
        await write_until(client, lambda node: node == 2)
        before = len(probes(home))
        assert set(await write_until(client, lambda _: len(probes(home)) > before + 3)) == {2}
        home.is_isolated = False
        await write_until(client, lambda node: node == 1)


async def test_a_probe_reads_the_key_at_the_first_rung_without_a_session(replica):
    only = replica(1, is_isolated=True)
    async with quorate.aio.connect(only.endpoint, keyspace="shop") as client:
        level = "eventual:quorum,strict,memory@300ms > eventual:one"
        await write_until(client.session(), lambda _: probes(only), level)
    rung = kv.Rung(level=kv.LEVEL_EVENTUAL, copies=kv.COPIES_QUORUM, budget_ms=300)
    consistency = kv.Consistency(rungs=[rung], no_session=True)
    assert probes(only)[0] == kv.GetRequest(keyspace="shop", key=b"cart", consistency=consistency)


async def test_a_client_stays_if_no_node_is_better(replica):
    home, other = replica(1, is_isolated=True), replica(2, is_isolated=True)
    async with quorate.aio.connect([home.endpoint, other.endpoint]) as client:
        assert set(await write_until(client, lambda _: len(probes(other)) > 2)) == {1}


async def test_a_client_stays_if_its_own_probe_succeeds(node, replica):
    def fall_back_on_writes(request, context):
        is_get = isinstance(request, kv.GetRequest)
        return kv.GetResponse() if is_get else kv.PutResponse(receipt=kv.Receipt(node=1, rung=1))

    home, other = node(fall_back_on_writes), replica(2)
    # A probe must not time out on a busy machine.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_detours, "PROBE_SECONDS_MAX", DEADLINE_SECONDS)
        async with quorate.aio.connect([home.endpoint, other.endpoint]) as client:
            level = "linearizable@30s > eventual:one"
            assert set(await write_until(client, lambda _: len(probes(home)) > 6, level)) == {1}


async def test_a_detour_that_is_cut_off_or_fails_is_replaced(replica):
    nodes = [replica(1, is_isolated=True), replica(2), replica(3, is_isolated=True)]
    async with quorate.aio.connect([item.endpoint for item in nodes]) as client:
        await write_until(client, lambda node: node == 2)
        nodes[1].is_isolated, nodes[2].is_isolated = True, False
        await write_until(client, lambda node: node == 3)
        nodes[2].stop()
        nodes[1].is_isolated = False
        await write_until(client, lambda node: node == 2)


async def test_a_local_level_stays_in_its_region(replica):
    home, near = (replica(number, is_isolated=True, region="near") for number in (1, 2))
    far, level = replica(3, region="far"), "eventual:local_quorum@500ms > eventual:local"
    async with quorate.aio.connect([home.endpoint, far.endpoint, near.endpoint]) as client:
        await write_until(client, lambda node: node == 3)
        before = len(probes(near))
        assert set(await write_until(client, lambda _: len(probes(near)) > before + 2, level)) == {1}
        near.is_isolated = False
        assert 3 not in await write_until(client, lambda node: node == 2, level)


async def test_a_user_who_may_only_write_takes_a_detour(replica):
    home, other = replica(1, is_isolated=True, may_read=False), replica(2, may_read=False)
    async with quorate.aio.connect([home.endpoint, other.endpoint]) as client:
        # A new connection to the same node may win a round first.
        await write_until(client, lambda node: node == 2)


async def test_one_balanced_address_gets_a_better_connection_and_closes_the_others(replica, relay):
    nodes = [replica(1, is_isolated=True), replica(2, is_isolated=True), replica(3)]
    async with quorate.aio.connect(relay([item.endpoint for item in nodes])) as client:
        await write_until(client, lambda node: node == 3)
        assert set(await write_until(client, lambda _: len(relay.connections) == 1)) == {3}
