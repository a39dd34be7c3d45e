//! Request properties on which clients and gateways must agree.

use crate::v1::pipeline_request::Request;
use crate::v1::{self, operation::Operation};

impl Request {
    /// The name of the keyspace; `None` if the request identifies a range instead.
    pub fn keyspace_mut(&mut self) -> Option<&mut String> {
        match self {
            Request::Get(v1::GetRequest { keyspace, .. })
            | Request::Put(v1::PutRequest { keyspace, .. })
            | Request::Delete(v1::DeleteRequest { keyspace, .. })
            | Request::Scan(v1::ScanRequest { keyspace, .. })
            | Request::Query(v1::QueryRequest { keyspace, .. })
            | Request::Aggregate(v1::AggregateRequest { keyspace, .. })
            | Request::Batch(v1::BatchRequest { keyspace, .. })
            | Request::CompareAndSet(v1::CompareAndSetRequest { keyspace, .. })
            | Request::Txn(v1::TxnRequest { keyspace, .. })
            | Request::History(v1::HistoryRequest { keyspace, .. })
            | Request::Update(v1::UpdateRequest { keyspace, .. })
            | Request::AwaitConverged(v1::AwaitConvergedRequest { keyspace, .. })
            | Request::LeaseGrant(v1::LeaseGrantRequest { keyspace, .. })
            | Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest { keyspace, .. })
            | Request::LeaseRevoke(v1::LeaseRevokeRequest { keyspace, .. })
            | Request::LeaseShow(v1::LeaseShowRequest { keyspace, .. }) => Some(keyspace),
            Request::Outcome(_) => None,
        }
    }

    /// The consistency field; `None` if this kind of request has none.
    pub fn consistency_mut(&mut self) -> Option<&mut Option<v1::Consistency>> {
        match self {
            Request::Get(v1::GetRequest { consistency, .. })
            | Request::Put(v1::PutRequest { consistency, .. })
            | Request::Delete(v1::DeleteRequest { consistency, .. })
            | Request::Scan(v1::ScanRequest { consistency, .. })
            | Request::Query(v1::QueryRequest { consistency, .. })
            | Request::Aggregate(v1::AggregateRequest { consistency, .. })
            | Request::Batch(v1::BatchRequest { consistency, .. })
            | Request::CompareAndSet(v1::CompareAndSetRequest { consistency, .. })
            | Request::Txn(v1::TxnRequest { consistency, .. })
            | Request::History(v1::HistoryRequest { consistency, .. })
            | Request::Update(v1::UpdateRequest { consistency, .. }) => Some(consistency),
            Request::Outcome(_)
            | Request::AwaitConverged(_)
            | Request::LeaseGrant(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseShow(_) => None,
        }
    }

    /// Whether the request may modify keys or leases.
    pub fn is_write(&self) -> bool {
        match self {
            Request::Get(_)
            | Request::Scan(_)
            | Request::Query(_)
            | Request::Aggregate(_)
            | Request::History(_)
            | Request::Outcome(_)
            | Request::LeaseShow(_)
            | Request::AwaitConverged(_) => false,
            Request::Put(_)
            | Request::Delete(_)
            | Request::CompareAndSet(_)
            | Request::LeaseGrant(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseRevoke(_)
            | Request::Update(_) => true,
            Request::Batch(batch) => has_writes(&batch.operations),
            Request::Txn(txn) => has_writes(&txn.then) || has_writes(&txn.otherwise),
        }
    }
}

fn has_writes(operations: &[v1::Operation]) -> bool {
    let mut all = operations.iter().filter_map(|operation| operation.operation.as_ref());
    all.any(|operation| matches!(operation, Operation::Put(_) | Operation::Delete(_)))
}
