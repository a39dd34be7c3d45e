//! etcd's data model within a single range: a gapless revision counter, MVCC history and compaction. Writes
//! through the etcd v3 API are applied here.
//!
//! A stored value is an encoded `mvccpb.KeyValue` without its key. Superseded versions stay readable until
//! they are compacted. The range's history stores them by log revision, and `revisions` maps etcd revisions
//! to log revisions.

mod meter;
mod range;
mod revisions;
mod span_set;
mod txn;

use bytes::Bytes;
use prost::Message;
use quorate_cluster::history_start::etcd_revision_after_loss;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::mvccpb::KeyValue;
use quorate_proto::internal::EtcdCommand;
use quorate_proto::internal::etcd_command::Request;
use quorate_storage::engine::{EngineError, Version};
use quorate_types::Revision;

use super::{ApplyOutcome, CorruptMeta, Machine, PrefixFull, Results, Store};

use self::meter::Meter;
pub use self::meter::{ETCD_LIMITS, EtcdLimit, response_bytes};
pub use self::range::{RangeResponseBuilder, Span};
pub use self::revisions::Revisions;
pub use self::txn::{compare_matches, compare_matches_missing};

/// The result of a change to an etcd keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct EtcdOutcome {
    /// The etcd revision after the change.
    pub revision: i64,
    /// The response, or `None` for a compaction.
    pub response: Result<Option<Response>, EtcdRefusal>,
}

/// Why an etcd request was rejected. It had no effect, unless the variant says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EtcdRefusal {
    /// A put with `ignore_value` or `ignore_lease` on a key that does not exist.
    #[error("key not found")]
    KeyNotFound,
    /// A put with a lease that does not exist.
    #[error("requested lease not found")]
    LeaseNotFound,
    /// The lease already has the maximum number of keys.
    #[error("too many keys attached to the lease")]
    LeaseFull,
    /// The change would exceed a prefix quota.
    #[error("prefix quota exceeded")]
    PrefixFull(Box<PrefixFull>),
    /// The change reads or returns too much.
    #[error("the change exceeds its limit of {limit_bytes} bytes")]
    OverLimit {
        /// The limit that was exceeded.
        limit: EtcdLimit,
        /// The value of that limit, in bytes.
        limit_bytes: u64,
        /// Its writes were applied, and only the response is lost: the entry carried no limits.
        is_applied: bool,
    },
    /// The requested revision has been compacted.
    #[error("required revision {requested} has been compacted, up to {compacted}")]
    Compacted {
        /// The requested revision.
        requested: i64,
        /// The oldest readable revision.
        compacted: i64,
    },
    /// The requested revision does not exist yet.
    #[error("required revision {requested} is a future revision, after {current}")]
    Future {
        /// The requested revision.
        requested: i64,
        /// The current revision.
        current: i64,
    },
}

/// A rejection or a store failure.
#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error(transparent)]
    Refused(#[from] EtcdRefusal),
    #[error(transparent)]
    Store(#[from] EngineError),
}

/// Decodes a stored version into an etcd `KeyValue`.
///
/// # Errors
///
/// [`EngineError::Corrupt`] if the value is not an encoded `KeyValue`.
pub fn key_value(key: Bytes, version: Version) -> Result<KeyValue, EngineError> {
    let decoded = KeyValue::decode(version.value);
    let decoded =
        decoded.map_err(|_| EngineError::corrupt(&key, "invalid etcd key-value record"))?;
    Ok(KeyValue { key, ..decoded })
}

/// The size of a stored version's value as etcd clients see it.
pub(super) fn value_bytes(version: &Version) -> usize {
    let decoded = KeyValue::decode(version.value.clone());
    // An undecodable value counts at its stored size. Readers will report the error.
    decoded.map_or(version.value.len(), |decoded| decoded.value.len())
}

impl Machine {
    /// The revision counter of an etcd keyspace, or `None` if no etcd change was ever applied to this range.
    pub fn etcd(&self) -> Option<&Revisions> {
        self.etcd.as_deref()
    }

    pub(super) fn restore_etcd(
        &mut self,
        name: &Bytes,
        value: &Bytes,
    ) -> Result<bool, CorruptMeta> {
        if !Revisions::is_meta_key(name) {
            return Ok(false);
        }
        let revisions = self.etcd.get_or_insert_default();
        let restored = revisions.restore(name, value);
        restored.map(|()| true).ok_or_else(|| CorruptMeta { name: name.clone() })
    }

    /// Advances the etcd revision after keys changed, including deletions at the end of a lease.
    pub(super) fn advance_etcd_revision(&mut self, revision: Revision) {
        if let Some(revisions) = &mut self.etcd {
            revisions.advance(revision);
        }
    }

    /// Skips the etcd revisions that lost replicas may have issued before `start`, and compacts all earlier ones. A
    /// repetition has no effect.
    pub(super) fn skip_etcd_revisions(
        &mut self,
        entry: Revision,
        start: Revision,
        store: &mut dyn Store,
    ) -> ApplyOutcome {
        let revisions = self.etcd.get_or_insert_default();
        if revisions.oldest_log_revision() < start {
            let as_of = self.last_change.max(revisions.log_revision());
            revisions
                .restart_at(etcd_revision_after_loss(revisions.current(), as_of, entry), entry);
            (self.floor, self.last_change) = (entry, entry);
            store.compact(entry);
        }
        ApplyOutcome::Nothing
    }

    pub(super) fn etcd_command(
        &mut self,
        revision: Revision,
        command: EtcdCommand,
        results: Results,
        store: &mut dyn Store,
    ) -> Result<ApplyOutcome, EngineError> {
        let revisions = self.etcd.get_or_insert_default();
        let response = match command.request {
            Some(Request::Compact(compact)) => match revisions.compact(compact.revision) {
                Ok(floor) if command.compacts_fully => {
                    self.floor = self.floor.max(floor);
                    store.compact(self.floor);
                    self.leases.past.prune(self.floor);
                    Ok(None)
                }
                Ok(floor) => {
                    // Entries from before cluster version 10 also keep the values that the revision superseded.
                    self.floor = self.floor.max(Revision(floor.0.saturating_sub(1)));
                    store.collect_below(self.floor);
                    Ok(None)
                }
                Err(refusal) => Err(refusal),
            },
            Some(request) => {
                let meter = Meter::new(command.limits, results);
                self.apply_change(revision, &command.prefix, request, meter, store)?.map(Some)
            }
            None => Ok(None),
        };
        let current = self.etcd.get_or_insert_default().current();
        Ok(ApplyOutcome::Etcd(Box::new(EtcdOutcome { revision: current, response })))
    }

    /// Evaluates a change completely, then writes all of its effects or none.
    fn apply_change(
        &mut self,
        revision: Revision,
        prefix: &Bytes,
        request: Request,
        meter: Meter,
        store: &mut dyn Store,
    ) -> Result<Result<Response, EtcdRefusal>, EngineError> {
        let revisions = self.etcd.get_or_insert_default();
        let mut run = txn::Evaluation::new(prefix, revisions, &self.leases, meter, store);
        let response = match run.request(request) {
            Ok(response) => response,
            Err(ChangeError::Refused(refusal)) => return Ok(Err(refusal)),
            Err(ChangeError::Store(error)) => return Err(error),
        };
        let exceeded = run.exceeded();
        let changes = run.into_changes().into_iter();
        let changes: Vec<(Bytes, Option<KeyValue>)> =
            changes.map(|(key, value)| ([prefix, &key[..]].concat().into(), value)).collect();
        let sizes = changes.iter().map(|(stored, value)| {
            let bytes = value.as_ref().map(|value| value.value.len() as u64);
            (stored.clone(), bytes)
        });
        if let Err(full) = self.charge_prefixes(sizes, store)? {
            return Ok(Err(EtcdRefusal::PrefixFull(full)));
        }
        if !changes.is_empty() {
            self.advance_etcd_revision(revision);
        }
        for (stored, value) in changes {
            self.write(revision, stored, value, store);
        }
        Ok(exceeded.map_or(Ok(response), Err))
    }

    fn write(
        &mut self,
        revision: Revision,
        key: Bytes,
        value: Option<KeyValue>,
        store: &mut dyn Store,
    ) {
        let Some(value) = value else {
            self.leases.detach(&key);
            store.delete(key, revision);
            return;
        };
        self.leases.record_write(&txn::attachment(key.clone(), value.lease));
        let without_key = KeyValue { key: Bytes::new(), ..value };
        let version = Version {
            revision: revision.0,
            expiry: None,
            value: without_key.encode_to_vec().into(),
            causal: None,
        };
        store.put(key, version);
    }
}

#[cfg(test)]
mod tests;
