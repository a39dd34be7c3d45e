//! TTLs at the boundary to clients, while a clock is wrong and after it was corrected.

use std::time::Duration;

use quorate_proto::v1::{self, operation::Operation, pipeline_request::Request};
use quorate_raft::RaftNode;
use quorate_types::Timestamp;
use quorate_types::causal::Lifetime;

use crate::request::errors::GatewayError;

/// Writes with a TTL are refused while two halves of the clocks are further apart than this.
const TTL_DISAGREEMENT_MAX: Duration = Duration::from_secs(5);

fn writes_with_ttl(request: &Request, has_default: bool) -> bool {
    let has_ttl = |ttl_ms: u64, lease: u64| ttl_ms > 0 || has_default && lease == 0;
    let any_has_ttl = |operations: &[v1::Operation]| {
        operations.iter().any(|it| match &it.operation {
            Some(Operation::Put(put)) => has_ttl(put.ttl_ms, put.lease),
            Some(_) | None => false,
        })
    };
    match request {
        Request::Put(put) => put.expires_at != Some(0) && has_ttl(put.ttl_ms, put.lease),
        Request::CompareAndSet(cas) => cas.expires_at != Some(0) && has_ttl(cas.ttl_ms, cas.lease),
        Request::Touch(_) => true,
        Request::Update(update) => has_ttl(update.ttl_ms, 0),
        Request::Batch(batch) => any_has_ttl(&batch.operations),
        Request::Txn(txn) => any_has_ttl(&txn.then) || any_has_ttl(&txn.otherwise),
        _ => false,
    }
}

/// The wall-clock time at which a stored entry expires, in microseconds since the epoch; 0: never.
pub(crate) fn wall_expiry(node: &RaftNode, entry: &v1::KeyValue) -> u64 {
    if entry.expires_at == 0 {
        return 0;
    }
    let expiry = node.expiry_clock().wall_expiry(Lifetime {
        timestamp: Timestamp(entry.revision),
        expiry: Some(Timestamp(entry.expires_at)),
    });
    expiry.map_or(0, |at| at.0)
}

/// Refuses a write with a TTL while no majority agrees on the time. The TTL would count from the earlier
/// clocks, and the value would be lost early if those are the wrong ones.
pub(crate) fn check_clock_for_ttl(node: &RaftNode, request: &Request) -> Result<(), GatewayError> {
    let disagreement = node.clock_disagreement();
    if disagreement <= TTL_DISAGREEMENT_MAX {
        return Ok(());
    }
    let catalog = node.catalog();
    let keyspace = request.keyspace().and_then(|name| catalog.keyspace(name));
    let has_default = keyspace.is_some_and(|it| it.options.ttl_default.is_some());
    if !writes_with_ttl(request, has_default) {
        return Ok(());
    }
    let offset_ms = i64::try_from(disagreement.as_millis()).unwrap_or(i64::MAX);
    Err(GatewayError::ClockOffset { offset_ms })
}
