//! Request properties on which clients and gateways must agree.

use crate::v1::pipeline_request::Request;
use crate::v1::{self, operation::Operation};

impl Request {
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
    let mut all = operations
        .iter()
        .filter_map(|operation| operation.operation.as_ref());
    all.any(|operation| matches!(operation, Operation::Put(_) | Operation::Delete(_)))
}
