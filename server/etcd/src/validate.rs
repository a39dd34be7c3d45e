//! Validates etcd requests before anything is proposed to the log.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::request_op::Request;
use quorate_proto::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use quorate_raft::machine::etcd::Span;
use tonic::Status;

use super::errors;

/// Maximum number of compares in a transaction, and of operations in each of its branches.
const TXN_OPERATIONS_MAX: usize = 128;
/// Maximum total number of compares and operations in a transaction, including nested transactions.
const TXN_TOTAL_MAX: usize = 16_384;
/// Maximum encoded size of a write request: 1.5 MiB.
const REQUEST_BYTES_MAX: usize = 1_572_864;

pub(crate) fn range(request: &RangeRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(errors::empty_key());
    }
    let is_valid = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    is_valid.then_some(()).ok_or_else(errors::bad_sort_option)
}

pub(crate) fn put(request: &PutRequest) -> Result<(), Status> {
    if request.key.is_empty() {
        return Err(errors::empty_key());
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(errors::value_provided());
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(errors::lease_provided());
    }
    Ok(())
}

pub(crate) fn delete_range(request: &DeleteRangeRequest) -> Result<(), Status> {
    if request.key.is_empty() { Err(errors::empty_key()) } else { Ok(()) }
}

/// Checks the encoded size of a write request.
pub(crate) fn size(message: &impl Message) -> Result<(), Status> {
    if message.encoded_len() > REQUEST_BYTES_MAX {
        Err(errors::request_too_large())
    } else {
        Ok(())
    }
}

pub(crate) fn txn(request: &TxnRequest) -> Result<(), Status> {
    check_operations(request, TXN_OPERATIONS_MAX)?;
    if count_operations(request) > TXN_TOTAL_MAX {
        return Err(errors::too_many_operations());
    }
    check_duplicate_keys(&request.success)?;
    check_duplicate_keys(&request.failure)?;
    Ok(())
}

/// Counts the compares and operations of a transaction, nested ones included.
fn count_operations(request: &TxnRequest) -> usize {
    let operations = request.success.iter().chain(&request.failure);
    let counts = operations.map(|operation| match &operation.request {
        Some(Request::RequestTxn(inner)) => 1 + count_operations(inner),
        _ => 1,
    });
    request.compare.len() + counts.sum::<usize>()
}

fn check_operations(request: &TxnRequest, operations_max: usize) -> Result<(), Status> {
    let counts = [request.compare.len(), request.success.len(), request.failure.len()];
    if counts.into_iter().any(|count| count > operations_max) {
        return Err(errors::too_many_operations());
    }
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(errors::empty_key());
    }
    let left = operations_max
        - request.compare.len().max(request.success.len()).max(request.failure.len());
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Request::RequestRange(one)) => range(one)?,
            Some(Request::RequestPut(one)) => put(one)?,
            Some(Request::RequestDeleteRange(one)) => delete_range(one)?,
            Some(Request::RequestTxn(inner)) => check_operations(inner, left)?,
            // etcd returns this error for an empty operation.
            None => return Err(errors::key_not_found()),
        }
    }
    Ok(())
}

/// Returns the keys that a list of operations puts and the spans that it deletes. Fails if one execution path
/// puts a key twice, or both puts and deletes it. The branches of a nested transaction are separate paths.
fn check_duplicate_keys(operations: &[RequestOp]) -> Result<(BTreeSet<Bytes>, Vec<Span>), Status> {
    let mut deleted = Vec::new();
    for operation in operations {
        if let Some(Request::RequestDeleteRange(delete)) = &operation.request {
            deleted.push(Span::from_request(&delete.key, &delete.range_end));
        }
    }
    let mut put = BTreeSet::new();
    for operation in operations {
        let Some(Request::RequestTxn(inner)) = &operation.request else {
            continue;
        };
        let (then_put, then_deleted) = check_duplicate_keys(&inner.success)?;
        let (else_put, else_deleted) = check_duplicate_keys(&inner.failure)?;
        let both: BTreeSet<Bytes> = then_put.union(&else_put).cloned().collect();
        let is_deleted = |key: &Bytes, spans: &[Span]| spans.iter().any(|span| span.contains(key));
        let is_duplicate = |key: &Bytes| put.contains(key) || is_deleted(key, &deleted);
        if both.iter().any(is_duplicate) {
            return Err(errors::duplicate_key());
        }
        let inner_deleted: Vec<Span> = then_deleted.into_iter().chain(else_deleted).collect();
        if put.iter().any(|key| is_deleted(key, &inner_deleted)) {
            return Err(errors::duplicate_key());
        }
        put.extend(both);
        deleted.extend(inner_deleted);
    }
    for operation in operations {
        let Some(Request::RequestPut(one)) = &operation.request else {
            continue;
        };
        let is_deleted = deleted.iter().any(|span| span.contains(&one.key));
        if is_deleted || !put.insert(one.key.clone()) {
            return Err(errors::duplicate_key());
        }
    }
    Ok((put, deleted))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn put_of(key: &'static str) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: Bytes::from_static(key.as_bytes()),
                ..PutRequest::default()
            })),
        }
    }

    fn delete_of(key: &'static str, end: &'static str) -> RequestOp {
        RequestOp {
            request: Some(Request::RequestDeleteRange(DeleteRangeRequest {
                key: Bytes::from_static(key.as_bytes()),
                range_end: Bytes::from_static(end.as_bytes()),
                prev_kv: false,
            })),
        }
    }

    fn txn_of(success: Vec<RequestOp>, failure: Vec<RequestOp>) -> TxnRequest {
        TxnRequest { compare: Vec::new(), success, failure }
    }

    #[test]
    fn duplicate_keys_on_one_path_are_rejected() {
        let inner = |success, failure| RequestOp {
            request: Some(Request::RequestTxn(txn_of(success, failure))),
        };
        let valid = [
            vec![put_of("a"), put_of("b"), delete_of("c", "d")],
            vec![delete_of("a", "c"), delete_of("b", "d")],
            vec![inner(vec![put_of("a")], vec![put_of("a")]), put_of("b")],
        ];
        for operations in valid {
            assert!(txn(&txn_of(operations, Vec::new())).is_ok());
        }
        let duplicates = [
            vec![put_of("a"), put_of("a")],
            vec![put_of("b"), delete_of("a", "c")],
            vec![inner(vec![put_of("a")], Vec::new()), put_of("a")],
            vec![inner(vec![put_of("a")], Vec::new()), inner(vec![put_of("a")], Vec::new())],
            vec![inner(vec![delete_of("a", "c")], Vec::new()), put_of("b")],
        ];
        for operations in duplicates {
            let refused = txn(&txn_of(Vec::new(), operations)).unwrap_err();
            assert_eq!(refused.message(), errors::duplicate_key().message());
        }
    }

    #[test]
    fn nesting_does_not_multiply_the_operations_without_limit() {
        let nest = |inner: TxnRequest| {
            let request = Some(Request::RequestTxn(inner));
            txn_of(vec![RequestOp { request }; 32], Vec::new())
        };
        let two_levels = nest(txn_of(vec![delete_of("a", ""); 32], Vec::new()));
        assert!(txn(&two_levels).is_ok());
        let refused = txn(&nest(two_levels)).unwrap_err();
        assert_eq!(refused.message(), errors::too_many_operations().message());
    }

    #[test]
    fn operations_per_branch_are_limited() {
        let many = (0..129).map(|_| delete_of("a", "")).collect();
        let refused = txn(&txn_of(many, Vec::new())).unwrap_err();
        assert_eq!(refused.message(), errors::too_many_operations().message());
    }
}
