"""Maps each request type to its gRPC method and response type."""

from __future__ import annotations

from typing import Any

from ._proto import kv_pb2 as kv
from ._proto import topology_pb2 as topology
from ._proto import watch_pb2 as watch

HEALTH_CHECK = "/grpc.health.v1.Health/Check"
# An empty message, which asks about the whole server.
HEALTH_REQUEST = b""

CALLS: dict[type[Any], tuple[str, type[Any]]] = {
    kv.GetRequest: ("/quorate.v1.Kv/Get", kv.GetResponse),
    kv.PutRequest: ("/quorate.v1.Kv/Put", kv.PutResponse),
    kv.DeleteRequest: ("/quorate.v1.Kv/Delete", kv.DeleteResponse),
    kv.ScanRequest: ("/quorate.v1.Kv/Scan", kv.ScanResponse),
    kv.QueryRequest: ("/quorate.v1.Kv/Query", kv.QueryResponse),
    kv.CompareAndSetRequest: ("/quorate.v1.Kv/CompareAndSet", kv.CompareAndSetResponse),
    kv.TouchRequest: ("/quorate.v1.Kv/Touch", kv.TouchResponse),
    kv.UpdateRequest: ("/quorate.v1.Kv/Update", kv.UpdateResponse),
    kv.TxnRequest: ("/quorate.v1.Kv/Txn", kv.TxnResponse),
    kv.HistoryRequest: ("/quorate.v1.Kv/History", kv.HistoryResponse),
    kv.OutcomeRequest: ("/quorate.v1.Kv/Outcome", kv.OutcomeResponse),
    kv.LeaseGrantRequest: ("/quorate.v1.Lease/Grant", kv.LeaseGrantResponse),
    kv.LeaseKeepAliveRequest: ("/quorate.v1.Lease/Renew", kv.LeaseKeepAliveResponse),
    kv.LeaseRevokeRequest: ("/quorate.v1.Lease/Revoke", kv.LeaseRevokeResponse),
    topology.StatusRequest: ("/quorate.v1.Admin/Status", topology.StatusResponse),
    topology.RangesRequest: ("/quorate.v1.Admin/Ranges", topology.RangesResponse),
    watch.WatchRequest: ("/quorate.v1.Watch/Watch", watch.WatchResponse),
}
