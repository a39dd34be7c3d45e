//! The operations inside batches and transactions: converts them to commands, and the range's outcome to
//! their results.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use quorate_cluster::catalog::KeyspaceView;
use quorate_proto::internal::{TransactionOperation, Write, transaction_operation};
use quorate_proto::v1::{self, operation::Operation as Op};
use quorate_raft::Group;
use quorate_raft::machine::{ApplyOutcome, GetReader, Results, TxnResult};
use quorate_storage::engine::Version;
use quorate_types::{ConflictPolicy, KeyspaceOptions, ReadLevel, Revision};

use crate::causality::row::operation_result;
use crate::causality::session::Session;
use crate::request::errors::GatewayError;
use crate::request::errors::range::from_engine_error;
use crate::request::validate;
use crate::strong::read_point::ReadSnapshot;
use crate::strong::write::check_put_allowed;

/// Rejects puts to keys that hold counters, sets or maps.
pub(crate) fn check_puts_allowed(
    list: &'static str,
    operations: &[v1::Operation],
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    for (index, operation) in operations.iter().enumerate() {
        if let Some(Op::Put(put)) = &operation.operation {
            validate::with_list_index(list, index, check_put_allowed(&put.key, options))?;
        }
    }
    Ok(())
}

/// Rejects comparisons with the value of a counter, set or map, of which the log compares only one part.
pub(crate) fn check_compares_allowed(
    compares: &[v1::Compare],
    options: &KeyspaceOptions,
) -> Result<(), GatewayError> {
    for (index, compare) in compares.iter().enumerate() {
        let state = compare.expect.as_ref().and_then(|expect| expect.state.as_ref());
        if matches!(state, Some(v1::expect::State::Value(_)))
            && check_put_allowed(&compare.key, options).is_err()
        {
            let problem = format!(
                "the value of a {} cannot be compared; compare its revision",
                options.conflict
            );
            let refusal = Err(GatewayError::field("expect", problem));
            return validate::with_list_index("compare", index, refusal);
        }
    }
    Ok(())
}

/// An operation with its encoded key.
pub(crate) struct EncodedOperation {
    pub(crate) key: Bytes,
    pub(crate) operation: v1::Operation,
    /// The lease fields of a put.
    pub(crate) attach: LeaseAttachment,
}

impl EncodedOperation {
    /// Whether it changes its key.
    pub(crate) fn is_write(&self) -> bool {
        matches!(self.operation.operation, Some(Op::Put(_) | Op::Delete(_)))
    }

    /// The lease ID of a put; zero: none.
    pub(crate) fn lease(&self) -> u64 {
        match &self.operation.operation {
            Some(Op::Put(put)) => put.lease,
            Some(Op::Delete(_) | Op::Get(_)) | None => 0,
        }
    }

    /// Whether it is a put.
    pub(crate) fn is_put(&self) -> bool {
        matches!(self.operation.operation, Some(Op::Put(_)))
    }

    /// The TTL of a put in microseconds; zero: none.
    pub(crate) fn ttl_us(&self, keyspace: &KeyspaceView) -> u64 {
        let Some(Op::Put(put)) = &self.operation.operation else { return 0 };
        let options = &keyspace.write_options();
        validate::put_ttl("put.ttl_ms", put.ttl_ms, &put.key, put.lease, options).unwrap_or(0)
    }

    /// Converts the range's result to the client's.
    pub(crate) fn result(&self, result: TxnResult) -> v1::OperationResult {
        operation_result(self.user_key(), result)
    }

    pub(crate) fn user_key(&self) -> Bytes {
        validate::operation_key(&self.operation)
    }

    /// Converts the operation, which must be valid, to a part of a command.
    pub(crate) fn command(&self, keyspace: &KeyspaceView) -> TransactionOperation {
        use transaction_operation::Operation;
        let key = self.key.clone();
        let operation = match &self.operation.operation {
            Some(Op::Put(put)) => Some(Operation::Put(Write {
                key,
                value: put.value.clone(),
                ttl: self.ttl_us(keyspace),
                lease: self.attach.lease,
                lease_granted: self.attach.granted,
                ..Write::default()
            })),
            Some(Op::Delete(_)) => Some(Operation::Delete(key)),
            Some(Op::Get(_)) => Some(Operation::Get(key)),
            None => None,
        };
        TransactionOperation { operation }
    }
}

/// Reads all gets from the table atomically, so no log entry is seen in part. Gets beyond the response's
/// budget are omitted. Advances `snapshot` to the state that was read.
pub(crate) fn read_atomically(
    gets: &[EncodedOperation],
    group: &Group,
    snapshot: &mut ReadSnapshot,
    policy: ConflictPolicy,
    level: ReadLevel,
    session: &Session,
) -> Result<Vec<v1::OperationResult>, GatewayError> {
    // The reader asks for each key once, in this order.
    let mut seen = HashSet::with_capacity(gets.len());
    let keys = gets.iter().map(|get| &get.key[..]);
    let keys: Vec<&[u8]> = keys.filter(|key| seen.insert(*key)).collect();
    let (versions, revision, complete_to) =
        group.read_between_entries(&keys, || group.table().multi_get_iter(&keys));
    let mut versions = versions.map_err(from_engine_error)?;
    snapshot.revision = snapshot.revision.max(revision);
    snapshot.complete_to = snapshot.complete_to.max(complete_to);
    let state = snapshot.reader(group, policy, level, session);
    let mut reader = GetReader::new(Results::Wanted);
    let results = gets.iter().map(|get| {
        group.count_request(Some(&get.key));
        let result =
            reader.get(&get.key, || state.evaluate(&get.key, versions.next().unwrap_or(Ok(None))?));
        Ok(get.result(result.map_err(from_engine_error)?))
    });
    results.collect()
}

/// The results of the operations that ran, in order. For a retry, the range remembers only the revision of
/// the earlier attempt, so the results are reconstructed from its history.
pub(crate) fn results(
    outcome: ApplyOutcome,
    revision: Revision,
    operations: &[EncodedOperation],
    group: &Group,
    policy: ConflictPolicy,
) -> Result<Vec<v1::OperationResult>, GatewayError> {
    match outcome {
        ApplyOutcome::Transacted { results, .. } if results.len() == operations.len() => {
            let pairs = results.into_iter().zip(operations);
            Ok(pairs.map(|(result, operation)| operation.result(result)).collect())
        }
        _ => reconstruct_results(operations, revision, group, policy),
    }
}

/// Reconstructs the results of operations that ran at `revision`, from each key's previous version and the
/// operations earlier in the list. If that version was garbage-collected, a get returns an error, and a
/// delete reports that it found nothing.
fn reconstruct_results(
    operations: &[EncodedOperation],
    revision: Revision,
    group: &Group,
    policy: ConflictPolicy,
) -> Result<Vec<v1::OperationResult>, GatewayError> {
    let state = group.reader(policy, revision);
    let as_entry = group.reader(policy, revision).with_entry_time();
    let version_at =
        |key: &Bytes, revision| group.table().get_at(key, revision).map_err(from_engine_error);
    let mut reader = GetReader::new(Results::Wanted);
    // The final version of each key that the list puts, without its value.
    let mut final_versions: HashMap<&Bytes, Option<Version>> = HashMap::new();
    let mut results = Vec::with_capacity(operations.len());
    for operation in operations {
        let key = &operation.key;
        let before = || {
            // The entry has removed whatever it found expired.
            let is_kept = version_at(key, revision.0)?.is_some_and(|it| it.revision < revision.0);
            let state = if is_kept { &state } else { &as_entry };
            state.evaluate(key, version_at(key, revision.0 - 1)?).map_err(from_engine_error)
        };
        let written = |found| TxnResult { found, revision, ..TxnResult::default() };
        let result = match &operation.operation.operation {
            Some(Op::Put(put)) => {
                // Only the last put of a key is stored. Use that version with this put's value.
                let current = final_versions.entry(key).or_insert_with(|| {
                    let current = state.evaluate(key, version_at(key, revision.0).ok()?).ok()?;
                    current.map(|current| Version { value: Bytes::new(), ..current.version })
                });
                let value = put.value.clone();
                reader.set(key, current.clone().map(|current| Version { value, ..current }.into()));
                written(false)
            }
            Some(Op::Delete(_)) => match reader.delete(key, before) {
                Err(GatewayError::RevisionCollected { .. }) => written(false),
                found => written(found?),
            },
            Some(Op::Get(_)) | None => match reader.get(key, before) {
                Err(error @ GatewayError::RevisionCollected { .. }) => {
                    results.push(v1::OperationResult {
                        error: Some(v1::Error::from(error)),
                        ..v1::OperationResult::default()
                    });
                    continue;
                }
                result => result?,
            },
        };
        results.push(operation.result(result));
    }
    Ok(results)
}

/// The lease fields of a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseAttachment {
    /// The lease ID; zero: none.
    pub(crate) lease: u64,
    /// The revision that granted the lease; zero: the key's own range stores the lease.
    pub(crate) granted: u64,
}
