"""The choice of endpoints, without I/O. Endpoint `i` is node `i + 1`."""

import pytest

from quorate._endpoints import Endpoints
from quorate._proto import kv_pb2 as kv
from quorate._proto import topology_pb2 as topology
from quorate._routing import REFRESH_AFTER_MISSES, Router

ONE = kv.Rung(level=kv.LEVEL_EVENTUAL, copies=kv.COPIES_ONE)
QUORUM = kv.Rung(level=kv.LEVEL_EVENTUAL, copies=kv.COPIES_QUORUM)
LOCAL = kv.Rung(level=kv.LEVEL_EVENTUAL, copies=kv.COPIES_LOCAL)
LINEARIZABLE = kv.Rung(level=kv.LEVEL_LINEARIZABLE)


def pick(router, *rungs):
    return router.pick(kv.GetRequest(key=b"k", consistency=kv.Consistency(rungs=rungs)), False, set())


def serve(router, attempt, node, region="near"):
    receipt = kv.Receipt(range=7, node=node, role=kv.ROLE_PRIMARY, region=region, distance_us=1)
    return router.succeeded(attempt, receipt)


def new_router(region="near", leader=4):
    router = Router(Endpoints(["a:1", "b:1", "c:1", "d:1"]))
    serve(router, pick(router, ONE), 1)
    for index, (name, zone) in enumerate([(region, "a"), (region, "a"), (region, "b"), ("far", "a")]):
        node = topology.NodeStatus(id=index + 1, region=name, zone=zone)
        router.record_status(index, topology.StatusResponse(nodes=[node], answered_by=node.id))
    router.record_ranges("default", topology.RangesResponse(ranges=[{"id": 7, "leader": leader}]))
    return router


def test_a_replica_is_kept_until_it_forwards_or_fails():
    router = new_router()
    first, concurrent = pick(router, ONE), pick(router, ONE)
    serve(router, first, 2)
    serve(router, concurrent, 3)
    assert pick(router, ONE).index == 1
    serve(router, pick(router, ONE), 3)
    assert pick(router, ONE).index == 2
    router.failed(pick(router, ONE), is_node_fault=True)
    assert (pick(router, ONE).index, router.unidentified()) == (0, [2])


def test_only_linearizable_requests_leave_the_region():
    router = new_router()
    serve(router, pick(router, ONE), 4, "far")
    ladders = [[LINEARIZABLE], [LINEARIZABLE, LOCAL], [QUORUM], [ONE]]
    assert [pick(router, *ladder).index for ladder in ladders] == [3, 0, 0, 0]
    assert pick(new_router(leader=3), QUORUM).index == 2


@pytest.mark.parametrize(("region", "index"), [("near", 2), ("", 0)])
def test_without_regions_a_local_level_stays_in_its_zone(region, index):
    router = new_router(region)
    serve(router, pick(router, ONE), 3, region)
    assert pick(router, LOCAL).index == index


def test_refreshes_back_off():
    now, refreshes = 0, []
    router = Router(Endpoints(["a:1", "b:1"]), clock=lambda: now)
    for now in range(100):
        refreshes += [now for _ in range(REFRESH_AFTER_MISSES) if serve(router, pick(router, ONE), 1)]
    assert refreshes == [0, 2, 6, 14, 30, 60, 90]
