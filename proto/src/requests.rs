//! Properties of requests and responses on which clients and gateways must agree.

use crate::v1::pipeline_request::Request;
use crate::v1::pipeline_response::Response;
use crate::v1::{self, operation::Operation};

impl Request {
    /// The name of the keyspace; `None` if the request identifies a range instead.
    pub fn keyspace(&self) -> Option<&str> {
        match self {
            Request::Get(v1::GetRequest { keyspace, .. })
            | Request::Put(v1::PutRequest { keyspace, .. })
            | Request::Delete(v1::DeleteRequest { keyspace, .. })
            | Request::Scan(v1::ScanRequest { keyspace, .. })
            | Request::Query(v1::QueryRequest { keyspace, .. })
            | Request::Aggregate(v1::AggregateRequest { keyspace, .. })
            | Request::Batch(v1::BatchRequest { keyspace, .. })
            | Request::CompareAndSet(v1::CompareAndSetRequest { keyspace, .. })
            | Request::Touch(v1::TouchRequest { keyspace, .. })
            | Request::Txn(v1::TxnRequest { keyspace, .. })
            | Request::History(v1::HistoryRequest { keyspace, .. })
            | Request::Update(v1::UpdateRequest { keyspace, .. })
            | Request::AwaitConverged(v1::AwaitConvergedRequest { keyspace, .. })
            | Request::LeaseGrant(v1::LeaseGrantRequest { keyspace, .. })
            | Request::LeaseKeepAlive(v1::LeaseKeepAliveRequest { keyspace, .. })
            | Request::LeaseRevoke(v1::LeaseRevokeRequest { keyspace, .. })
            | Request::LeaseShow(v1::LeaseShowRequest { keyspace, .. }) => Some(keyspace.as_str()),
            Request::Outcome(_) => None,
        }
    }

    /// Like [`Request::keyspace`], for changing it.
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
            | Request::Touch(v1::TouchRequest { keyspace, .. })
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

    /// The requested consistency; `None` if it is unset, or this kind of request has none.
    pub fn consistency(&self) -> Option<&v1::Consistency> {
        match self {
            Request::Get(v1::GetRequest { consistency, .. })
            | Request::Put(v1::PutRequest { consistency, .. })
            | Request::Delete(v1::DeleteRequest { consistency, .. })
            | Request::Scan(v1::ScanRequest { consistency, .. })
            | Request::Query(v1::QueryRequest { consistency, .. })
            | Request::Aggregate(v1::AggregateRequest { consistency, .. })
            | Request::Batch(v1::BatchRequest { consistency, .. })
            | Request::CompareAndSet(v1::CompareAndSetRequest { consistency, .. })
            | Request::Touch(v1::TouchRequest { consistency, .. })
            | Request::Txn(v1::TxnRequest { consistency, .. })
            | Request::History(v1::HistoryRequest { consistency, .. })
            | Request::Update(v1::UpdateRequest { consistency, .. }) => consistency.as_ref(),
            Request::Outcome(_)
            | Request::AwaitConverged(_)
            | Request::LeaseGrant(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseRevoke(_)
            | Request::LeaseShow(_) => None,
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
            | Request::Touch(v1::TouchRequest { consistency, .. })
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

    /// The request ID field of a write.
    pub fn request_id_mut(&mut self) -> Option<&mut Option<v1::RequestId>> {
        match self {
            Request::Put(put) => Some(&mut put.request_id),
            Request::Delete(delete) => Some(&mut delete.request_id),
            Request::CompareAndSet(cas) => Some(&mut cas.request_id),
            Request::Touch(touch) => Some(&mut touch.request_id),
            Request::Batch(batch) => Some(&mut batch.request_id),
            Request::Txn(txn) => Some(&mut txn.request_id),
            Request::Update(update) => Some(&mut update.request_id),
            Request::LeaseGrant(grant) => Some(&mut grant.request_id),
            Request::LeaseRevoke(revoke) => Some(&mut revoke.request_id),
            Request::Get(_)
            | Request::Scan(_)
            | Request::Query(_)
            | Request::Aggregate(_)
            | Request::History(_)
            | Request::Outcome(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseShow(_)
            | Request::AwaitConverged(_) => None,
        }
    }

    /// The key of a single-key read or write.
    pub fn single_key(&self) -> Option<&[u8]> {
        match self {
            Request::Get(v1::GetRequest { key, .. })
            | Request::Put(v1::PutRequest { key, .. })
            | Request::CompareAndSet(v1::CompareAndSetRequest { key, .. })
            | Request::Touch(v1::TouchRequest { key, .. })
            | Request::Update(v1::UpdateRequest { key, .. })
            | Request::History(v1::HistoryRequest { key, .. })
            | Request::Delete(v1::DeleteRequest { key, prefix: false, .. }) => Some(&key[..]),
            Request::Delete(_)
            | Request::Scan(_)
            | Request::Query(_)
            | Request::Aggregate(_)
            | Request::Batch(_)
            | Request::Txn(_)
            | Request::Outcome(_)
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
            | Request::Touch(_)
            | Request::LeaseGrant(_)
            | Request::LeaseKeepAlive(_)
            | Request::LeaseRevoke(_)
            | Request::Update(_) => true,
            Request::Batch(batch) => has_writes(&batch.operations),
            Request::Txn(txn) => has_writes(&txn.then) || has_writes(&txn.otherwise),
        }
    }
}

impl Response {
    /// The receipt, if there is one.
    pub fn receipt(&self) -> Option<&v1::Receipt> {
        match self {
            Response::Get(get) => get.receipt.as_ref(),
            Response::Put(put) => put.receipt.as_ref(),
            Response::Delete(delete) => delete.receipt.as_ref(),
            Response::Scan(scan) => scan.receipt.as_ref(),
            Response::Query(query) => query.receipt.as_ref(),
            Response::Aggregate(aggregate) => aggregate.receipt.as_ref(),
            Response::Batch(batch) => batch.receipt.as_ref(),
            Response::CompareAndSet(cas) => cas.receipt.as_ref(),
            Response::Touch(touch) => touch.receipt.as_ref(),
            Response::Txn(txn) => txn.receipt.as_ref(),
            Response::History(history) => history.receipt.as_ref(),
            Response::Outcome(outcome) => outcome.receipt.as_ref(),
            Response::AwaitConverged(done) => done.receipt.as_ref(),
            Response::Update(update) => update.receipt.as_ref(),
            Response::LeaseGrant(grant) => grant.receipt.as_ref(),
            Response::LeaseKeepAlive(keep_alive) => keep_alive.receipt.as_ref(),
            Response::LeaseRevoke(revoke) => revoke.receipt.as_ref(),
            Response::LeaseShow(show) => show.receipt.as_ref(),
            Response::Error(_) => None,
        }
    }
}

fn has_writes(operations: &[v1::Operation]) -> bool {
    let mut all = operations.iter().filter_map(|operation| operation.operation.as_ref());
    all.any(|operation| matches!(operation, Operation::Put(_) | Operation::Delete(_)))
}
