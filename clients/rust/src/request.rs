//! Properties of wire requests that sending and retrying need: whether a request is repeatable, its
//! levels, its size and its routing key.

use bytes::Bytes;
use quorate_proto::v1::operation;
use quorate_proto::{changes, v1};

pub use quorate_proto::v1::pipeline_request::Request;
pub use quorate_proto::v1::pipeline_response::Response;

/// Whether the request may be applied twice. True for all but increments, which would count twice.
pub(crate) fn is_repeatable(request: &Request) -> bool {
    match request {
        Request::Update(update) => !changes::increments(update.change.as_ref()),
        Request::Get(_)
        | Request::Put(_)
        | Request::Delete(_)
        | Request::Scan(_)
        | Request::Query(_)
        | Request::Aggregate(_)
        | Request::Batch(_)
        | Request::CompareAndSet(_)
        | Request::Touch(_)
        | Request::Txn(_)
        | Request::History(_)
        | Request::Outcome(_)
        | Request::LeaseGrant(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseShow(_)
        | Request::AwaitConverged(_) => true,
    }
}

/// The requested levels. Empty means the keyspace's default.
pub(crate) fn rungs(request: &Request) -> &[v1::Rung] {
    let rungs = request.consistency().map(|consistency| &consistency.rungs);
    rungs.map_or(&[], Vec::as_slice)
}

/// The keyspace and key that the request is routed by. `None` if it has no single target range.
pub(crate) fn routing(request: &Request) -> Option<(&str, &[u8])> {
    if let Request::Txn(txn) = request {
        return Some((txn.keyspace.as_str(), &txn_key(txn)?[..]));
    }
    request.keyspace().zip(request.single_key())
}

/// A key at or near which the request starts. Empty if it has none.
pub(crate) fn first_key(request: &Request) -> &[u8] {
    match request {
        Request::Delete(delete) => &delete.key,
        Request::Scan(v1::ScanRequest { prefix, start, .. })
        | Request::Query(v1::QueryRequest { prefix, start, .. })
        | Request::Aggregate(v1::AggregateRequest { prefix, start, .. }) => prefix.max(start),
        Request::Batch(batch) => {
            batch.operations.iter().find_map(operation_key).map_or(&[], |it| it)
        }
        other => routing(other).map_or(&[], |(_, key)| key),
    }
}

/// The range of a transaction's greatest key decides its outcome.
fn txn_key(txn: &v1::TxnRequest) -> Option<&Bytes> {
    let compared = txn.compare.iter().map(|compare| &compare.key);
    let operations = txn.then.iter().chain(&txn.otherwise);
    compared.chain(operations.filter_map(operation_key)).max()
}

fn operation_key(operation: &v1::Operation) -> Option<&Bytes> {
    Some(match operation.operation.as_ref()? {
        operation::Operation::Put(put) => &put.key,
        operation::Operation::Delete(delete) => &delete.key,
        operation::Operation::Get(get) => &get.key,
    })
}

/// Size of the request's keys and values, for the in-flight limit.
pub(crate) fn payload_bytes(request: &Request) -> usize {
    let total_bytes = |operations: &[v1::Operation]| operations.iter().map(operation_bytes).sum();
    match request {
        Request::Put(put) => put.key.len() + put.value.len(),
        Request::Touch(touch) => touch.key.len(),
        Request::CompareAndSet(cas) => cas.key.len() + cas.value.len(),
        Request::Batch(batch) => total_bytes(&batch.operations),
        Request::Txn(txn) => {
            let then: usize = total_bytes(&txn.then);
            let otherwise: usize = total_bytes(&txn.otherwise);
            then + otherwise
        }
        Request::Update(update) => update.key.len() + changes::bytes_of(update.change.as_ref()),
        Request::Get(_)
        | Request::Delete(_)
        | Request::Scan(_)
        | Request::Query(_)
        | Request::Aggregate(_)
        | Request::History(_)
        | Request::Outcome(_)
        | Request::LeaseGrant(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseShow(_)
        | Request::AwaitConverged(_) => 0,
    }
}

fn operation_bytes(operation: &v1::Operation) -> usize {
    let value = match operation.operation.as_ref() {
        Some(operation::Operation::Put(put)) => put.value.len(),
        Some(operation::Operation::Delete(_) | operation::Operation::Get(_)) | None => 0,
    };
    value + operation_key(operation).map_or(0, Bytes::len)
}
