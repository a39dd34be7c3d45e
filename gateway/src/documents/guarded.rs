//! Converts a write to a transaction on the condition of its documents' versions, and the response back. No I/O.

use bytes::Bytes;
use quorate_proto::v1::expect::State;
use quorate_proto::v1::operation::{Delete, Get, Operation, Put};
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::Revision;

use crate::request::errors::GatewayError;
use crate::request::schema::documents::Writes;

/// Why a write is refused. Each continues "PREFIX has a document schema, ".
pub(super) const EXPIRES: &str = "so its settings cannot expire; write them without a TTL or lease";
const NOT_LINEARIZABLE: &str =
    "so a write must be linearizable, without an eventual rung, a fence or a causal context";
const NOT_ATOMIC: &str = "so a write must be atomic; use `quorate config apply` or a transaction, or \
                          drop the schema first";
const HAS_TWO_RESULTS: &str = "so a transaction that changes it cannot write in `otherwise`";

/// The version key of a document, as it was before the check.
pub(super) struct Version {
    pub(super) prefix: String,
    pub(super) key: Bytes,
    /// 0 if the key did not exist.
    pub(super) revision: u64,
}

/// The keys that a request may change, or the prefix that it deletes.
pub(super) fn written_keys(request: &Request) -> Vec<&Bytes> {
    match request {
        Request::Put(v1::PutRequest { key, .. })
        | Request::Delete(v1::DeleteRequest { key, .. })
        | Request::CompareAndSet(v1::CompareAndSetRequest { key, .. })
        | Request::Touch(v1::TouchRequest { key, .. })
        | Request::Update(v1::UpdateRequest { key, .. }) => vec![key],
        Request::Batch(batch) => batch.operations.iter().filter_map(written_key).collect(),
        Request::Txn(txn) => {
            txn.then.iter().chain(&txn.otherwise).filter_map(written_key).collect()
        }
        Request::Get(_)
        | Request::Scan(_)
        | Request::Query(_)
        | Request::Aggregate(_)
        | Request::History(_)
        | Request::Outcome(_)
        | Request::AwaitConverged(_)
        | Request::LeaseGrant(_)
        | Request::LeaseKeepAlive(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseShow(_) => Vec::new(),
    }
}

fn written_key(operation: &v1::Operation) -> Option<&Bytes> {
    match operation.operation.as_ref()? {
        Operation::Put(Put { key, .. }) | Operation::Delete(Delete { key, .. }) => Some(key),
        Operation::Get(_) => None,
    }
}

/// The result of a list of operations, and the keys that it puts with a TTL or a lease.
pub(super) fn writes_of(operations: &[v1::Operation]) -> (Writes, Vec<&Bytes>) {
    let (mut writes, mut expiring) = (Writes::new(), Vec::new());
    for operation in operations.iter().filter_map(|it| it.operation.as_ref()) {
        match operation {
            Operation::Put(put) => {
                writes.insert(put.key.clone(), Some(put.value.clone()));
                expiring.extend((put.ttl_ms != 0 || put.lease != 0).then_some(&put.key));
            }
            Operation::Delete(delete) => drop(writes.insert(delete.key.clone(), None)),
            Operation::Get(_) => {}
        }
    }
    (writes, expiring)
}

/// The transaction that has the effect of a write.
///
/// # Errors
///
/// Why there is none.
pub(super) fn as_transaction(request: &Request) -> Result<v1::TxnRequest, &'static str> {
    let is_eventual = |rung: &v1::Rung| rung.level() == v1::Level::Eventual;
    if request.consistency().is_some_and(|it| it.fence || it.rungs.iter().any(is_eventual)) {
        return Err(NOT_LINEARIZABLE);
    }
    let (key, write, expect, request_id) = match request {
        Request::Txn(txn) if txn.otherwise.iter().any(|it| written_key(it).is_some()) => {
            return Err(HAS_TWO_RESULTS);
        }
        Request::Txn(txn) => return Ok(txn.clone()),
        Request::Put(v1::PutRequest { context: Some(_), .. })
        | Request::Delete(v1::DeleteRequest { context: Some(_), .. }) => {
            return Err(NOT_LINEARIZABLE);
        }
        Request::Put(v1::PutRequest { ttl_ms, lease, keep_ttl, expires_at, .. })
        | Request::CompareAndSet(v1::CompareAndSetRequest {
            ttl_ms,
            lease,
            keep_ttl,
            expires_at,
            ..
        }) if *ttl_ms != 0 || *lease != 0 || *keep_ttl || expires_at.is_some_and(|at| at != 0) => {
            return Err(EXPIRES);
        }
        Request::Touch(_) => return Err(EXPIRES),
        Request::Put(it) => (&it.key, put(&it.key, it.value.clone()), None, it.request_id),
        Request::CompareAndSet(it) => {
            let expect = it.expect.clone().unwrap_or_default();
            (&it.key, put(&it.key, it.value.clone()), Some(expect), it.request_id)
        }
        Request::Delete(it) if !it.prefix => {
            let delete = operation(Operation::Delete(Delete { key: it.key.clone() }));
            let expect = (it.if_revision != 0).then(|| at_revision(it.if_revision));
            (&it.key, delete, expect, it.request_id)
        }
        _ => return Err(NOT_ATOMIC),
    };
    Ok(v1::TxnRequest {
        keyspace: request.keyspace().unwrap_or_default().to_owned(),
        otherwise: expect.iter().map(|_| get(key)).collect(),
        compare: Vec::from_iter(
            expect.map(|it| v1::Compare { key: key.clone(), expect: Some(it) }),
        ),
        then: vec![write],
        consistency: request.consistency().cloned(),
        request_id,
    })
}

/// Adds the versions to the end of a transaction's lists. `otherwise` reads them, to learn which compare failed.
pub(super) fn guard(mut txn: v1::TxnRequest, versions: &[Version]) -> v1::TxnRequest {
    for Version { key, revision, .. } in versions {
        txn.compare.push(v1::Compare { key: key.clone(), expect: Some(at_revision(*revision)) });
        txn.then.push(put(key, Bytes::new()));
        txn.otherwise.push(get(key));
    }
    txn
}

/// The response to `request`, from that of its guarded transaction.
///
/// # Errors
///
/// `COMPARE_FAILED` if a version has changed, or the condition of a delete does not hold.
pub(super) fn unguard(
    request: &Request,
    mut done: v1::TxnResponse,
    versions: &[Version],
) -> Result<Response, GatewayError> {
    let revision_in =
        |result: &v1::OperationResult| result.entry.as_ref().map_or(0, |it| it.revision);
    let read = done.results.split_off(done.results.len().saturating_sub(versions.len()));
    let mut compared = versions.iter().zip(read.iter().map(revision_in));
    if !done.succeeded
        && let Some((version, current)) = compared.find(|(it, current)| it.revision != *current)
    {
        let mut error = v1::Error::from(compare_failed(version.revision, current));
        error.message = format!(
            "another write changed `{}` while this one was checked against its document schema; nothing was written",
            version.prefix
        );
        return Err(GatewayError::Remote(Box::new(error)));
    }
    if matches!(request, Request::Txn(_)) {
        return Ok(Response::Txn(done));
    }
    let v1::TxnResponse { succeeded, revision, receipt, mut results } = done;
    let result = results.pop().unwrap_or_default();
    Ok(match request {
        Request::CompareAndSet(_) if succeeded => {
            Response::CompareAndSet(v1::CompareAndSetResponse {
                succeeded,
                revision,
                current: None,
                receipt,
            })
        }
        Request::CompareAndSet(_) => Response::CompareAndSet(v1::CompareAndSetResponse {
            succeeded,
            revision: 0,
            current: result.entry,
            receipt,
        }),
        Request::Delete(delete) if !succeeded => {
            return Err(compare_failed(delete.if_revision, revision_in(&result)));
        }
        Request::Delete(_) => Response::Delete(v1::DeleteResponse {
            deleted: result.found.into(),
            revision,
            receipt,
            ..v1::DeleteResponse::default()
        }),
        _ if succeeded => Response::Put(v1::PutResponse { revision, receipt, dot: String::new() }),
        // A retry of a put whose first attempt met another version.
        _ => return Err(compare_failed(0, 0)),
    })
}

/// Makes an error about a field of the transaction name the field of the request that it was made from.
pub(super) fn with_own_field(request: &Request, error: GatewayError) -> GatewayError {
    match error {
        GatewayError::Field { field, problem, reason }
            if !matches!(request, Request::Txn(_)) && field.contains("[0].") =>
        {
            let field = field.rsplit('.').next().unwrap_or_default().to_owned().into();
            GatewayError::Field { field, problem, reason }
        }
        error => error,
    }
}

fn compare_failed(expected: u64, current: u64) -> GatewayError {
    GatewayError::CompareFailed { expected: Revision(expected), current: Revision(current) }
}

fn at_revision(revision: u64) -> v1::Expect {
    let state = if revision == 0 { State::Absent(true) } else { State::Revision(revision) };
    v1::Expect { state: Some(state) }
}

fn put(key: &Bytes, value: Bytes) -> v1::Operation {
    operation(Operation::Put(Put { key: key.clone(), value, ..Put::default() }))
}

fn get(key: &Bytes) -> v1::Operation {
    operation(Operation::Get(Get { key: key.clone() }))
}

fn operation(operation: Operation) -> v1::Operation {
    v1::Operation { operation: Some(operation) }
}
