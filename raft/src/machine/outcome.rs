//! The result of applying a command, which is returned to the proposer.

use bytes::Bytes;
use quorate_types::Revision;
use quorate_types::causal::{Dot, Dots, Value, WriteError};

use super::VisibleKey;
use super::dedup::DedupRecord;
use super::etcd::EtcdOutcome;

/// The result of one applied entry.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The entry's revision or, if `replayed`, that of the first attempt.
    pub revision: Revision,
    /// The entry's effect.
    pub outcome: ApplyOutcome,
    /// An earlier attempt of the same request was committed before.
    pub replayed: bool,
}

/// The effect of an entry.
#[derive(Clone, Debug, PartialEq)]
pub enum ApplyOutcome {
    /// A put, delete, or batch; `deleted` counts keys that existed and are gone.
    Written {
        /// The number of keys deleted.
        deleted: u64,
        /// For a put with a causal context, the number of replaced values that its client had not seen. For the
        /// delete of an interval, the number of further keys that it removed, which had expired.
        unseen: u64,
    },
    /// A conditional write.
    Compared {
        /// Whether the condition held and the write was applied.
        succeeded: bool,
        /// The key, if it exists and the condition did not hold.
        current: Option<VisibleKey>,
    },
    /// A transaction.
    Transacted {
        /// Whether all compares held.
        succeeded: bool,
        /// The results of the branch that ran. Empty if the response is replayed.
        results: Vec<TxnResult>,
    },
    /// An update of a counter, set or map, or the attempt of a ladder.
    Updated {
        /// False if a ladder's attempt had only the effect of an eventual write.
        is_linearizable: bool,
        /// Whether the key existed and is gone.
        has_deleted_key: bool,
        /// The key's live values afterwards.
        live: Vec<(Dot, Value)>,
        /// For a put or delete, the key's earlier context. Otherwise the values that it replaced, except amounts.
        replaced: Box<Dots>,
        /// For an update of a part of the key, the key's context afterwards.
        context: Option<Box<Dots>>,
    },
    /// A result from the deduplication window. The caller knows which kind of write it was.
    Deduplicated {
        /// A condition held, or a key existed.
        succeeded: bool,
        /// The request ID was closed: the write was not applied and never will be.
        closed: bool,
        /// The number of keys deleted or, for a put, of unseen values replaced.
        deleted: u64,
    },
    /// Keep-alives: each lease's TTL in microseconds, or 0 if it does not exist.
    Renewed(Vec<u64>),
    /// A change of an etcd keyspace, or its refusal.
    Etcd(Box<EtcdOutcome>),
    /// The command was rejected.
    Refused(ApplyRefusal),
    /// The command changed no key.
    Nothing,
}

/// Why a write was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ApplyRefusal {
    /// Its request ID is older than the deduplication window, so it may have been applied before.
    BelowWindow,
    /// Its request ID belongs to a different write. It never will be applied.
    RequestIdReused,
    /// The range's quota would be exceeded. The request ID is closed, so the write will never be applied.
    QuotaExceeded,
    /// A prefix's quota would be exceeded. The request ID is closed.
    PrefixFull(Box<PrefixFull>),
    /// A quota that several ranges share would be exceeded, as the message describes. The request ID is closed.
    SharedQuotaExceeded(String),
    /// It keeps the TTL of a key that does not exist, and has none of its own. The request ID is closed.
    KeyNotFound,
    /// Its lease does not exist. The request ID is closed.
    LeaseNotFound,
    /// Its lease already has the maximum number of keys. The request ID is closed.
    LeaseFull,
    /// The range already owns the maximum number of leases. The request ID is closed.
    TooManyLeases,
    /// The range was split or merged, and its keys belong to its successors.
    Ended,
    /// A cross-range transaction has reserved one of its keys. The write should be retried.
    Reserved,
    /// Its cross-range transaction attempt has expired or finished.
    AttemptExpired,
    /// Its check against the keyspace's unique indexes or shared quotas is missing or has expired. The write
    /// should be retried.
    Unchecked,
    /// Another key has one of its terms in a unique index, as the message describes. The request ID is
    /// closed.
    Duplicate(String),
    /// An update exceeds a limit, or does not match the conflict policy. The request ID is closed.
    InvalidUpdate(Box<WriteError>),
    /// Another range has rejected its part of the transaction, with this encoded error. The request ID is closed.
    Aborted(Bytes),
}

/// A quota that a write would exceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrefixFull {
    /// The prefix, as users see it.
    pub prefix: Bytes,
    /// If not empty, `prefix` holds the configuration history of this prefix, whose quota sets the limits.
    pub history_of: Bytes,
    /// The key count now, and after the write.
    pub keys: (u64, u64),
    /// The bytes of keys and values now, and after the write.
    pub bytes: (u64, u64),
    /// The key limit, or 0 for none.
    pub max_keys: u64,
    /// The byte limit, or 0 for none.
    pub max_bytes: u64,
}

/// The result of one operation of a transaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnResult {
    /// The key existed (get), or had existed (delete).
    pub found: bool,
    /// The encoded key that a get found, and its state.
    pub read: Option<(Bytes, VisibleKey)>,
    /// The revision of a write.
    pub revision: Revision,
    /// A get that was not executed because the results exceed their budget.
    pub is_omitted: bool,
}

impl Applied {
    /// A result that is not a replay.
    pub fn new(revision: Revision, outcome: ApplyOutcome) -> Applied {
        Applied { revision, outcome, replayed: false }
    }

    /// An entry without an effect on keys.
    pub fn nothing(revision: Revision) -> Applied {
        Applied::new(revision, ApplyOutcome::Nothing)
    }

    pub(super) fn refused(revision: Revision, refusal: ApplyRefusal) -> Applied {
        Applied::new(revision, ApplyOutcome::Refused(refusal))
    }

    pub(super) fn replayed(result: DedupRecord) -> Applied {
        let outcome = ApplyOutcome::Deduplicated {
            succeeded: result.succeeded,
            closed: result.closed,
            deleted: u64::from(result.count),
        };
        Applied { revision: result.revision, outcome, replayed: true }
    }

    /// Whether the deduplication window must record this result.
    pub(super) fn is_final(&self) -> bool {
        !matches!(
            self.outcome,
            ApplyOutcome::Refused(
                ApplyRefusal::BelowWindow
                    | ApplyRefusal::Reserved
                    | ApplyRefusal::AttemptExpired
                    | ApplyRefusal::Unchecked
            )
        )
    }

    pub(super) fn to_dedup_record(&self, digest: u32) -> DedupRecord {
        let (succeeded, count) = match &self.outcome {
            ApplyOutcome::Written { deleted, unseen } => (true, deleted + unseen),
            ApplyOutcome::Compared { succeeded, .. } => (*succeeded, 0),
            ApplyOutcome::Transacted { succeeded, .. } => (*succeeded, 0),
            ApplyOutcome::Updated { is_linearizable, has_deleted_key, .. } => {
                (*is_linearizable, u64::from(*has_deleted_key))
            }
            ApplyOutcome::Deduplicated { succeeded, deleted, .. } => (*succeeded, *deleted),
            ApplyOutcome::Renewed(_)
            | ApplyOutcome::Etcd(_)
            | ApplyOutcome::Refused(_)
            | ApplyOutcome::Nothing => (false, 0),
        };
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        DedupRecord {
            revision: self.revision,
            succeeded,
            closed: matches!(self.outcome, ApplyOutcome::Refused(_)),
            count,
            digest,
        }
    }
}
