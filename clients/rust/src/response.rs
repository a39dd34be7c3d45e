//! Response types, expressed with the types of `quorate-types`.
//!
//! Errors are in `error`.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::causal::{Actor, Dot};
use quorate_types::{LeaseId, Level, NodeId, RangeId, Revision, Timestamp};

use crate::level::level_from_wire;
use crate::typed::{self, TypedValue, typed_value};

pub use quorate_proto::v1::Role;

/// A key's value as of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value. Empty if only keys were requested, and for a set or map.
    pub value: Bytes,
    /// Revision of the write that stored this value.
    pub revision: Revision,
    /// Time after which the key may be deleted. `None` if it does not expire.
    pub expires_at: Option<Timestamp>,
    /// For a value in the eventual store, the dot (unique ID) of its write, as
    /// `NODE.INCARNATION:COUNT`. Empty for a committed value.
    pub dot: String,
    /// The number of other concurrent values. Zero in a [`Got`] and a watch event, which list them.
    pub siblings: u32,
    /// The merged value of a counter, set or map. `None` if only keys were requested, and in a [`Got`] and a watch
    /// event, which have a field for it.
    pub typed: Option<TypedValue>,
    /// In a scan, the lease of one of the key's values.
    pub lease: Option<LeaseId>,
}

impl Entry {
    /// Whether a strong write has stored it. Only such a value has a lease.
    pub(crate) fn is_from_log(&self) -> bool {
        self.dot.is_empty() || self.dot.starts_with("log:")
    }

    /// The contents as one value: a plain value, a counter's sum in decimal, or a set or map as
    /// [JSON](crate::value_json::typed_text).
    pub fn flat_value(&self) -> Bytes {
        match &self.typed {
            None | Some(TypedValue::Counter(_)) => self.value.clone(),
            Some(typed) => crate::value_json::typed_text(typed).into(),
        }
    }

    /// The size of its key and contents in memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len() + self.typed.as_ref().map_or(0, typed::bytes)
    }
}

/// Latency breakdown measured by the serving node, in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Micros {
    /// Time spent waiting to be served.
    pub queue: u64,
    /// Time spent in consensus.
    pub consensus: u64,
    /// Time spent on disk I/O.
    pub disk: u64,
    /// Total time.
    pub total: u64,
}

/// Describes how a request was actually served.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The level that was met. `None` if this client version does not know it.
    pub level: Option<Level>,
    /// Zero-based index of that level in the ladder.
    pub rung: u32,
    /// The node that served the request.
    pub node: NodeId,
    /// The role in which that node served it.
    pub role: Role,
    /// Primaries known to have taken part.
    pub replicas: Vec<NodeId>,
    /// Stand-ins (fallback nodes for unreachable primaries) that took part.
    pub stand_ins: Vec<NodeId>,
    /// Revision of the write, or of the state that was read.
    pub revision: Revision,
    /// Causal context of the key (eventual store).
    pub context: Bytes,
    /// Upper bound on the age of the data read. `None` if no bound is known.
    pub staleness: Option<Duration>,
    /// For reads at eventual levels, an estimate: 99.9 % of such reads see a write that one replica
    /// acknowledged this long before. `None` if there is too little data.
    pub visible_after: Option<Duration>,
    /// Whether values exist that the log has not committed yet.
    pub tentative: bool,
    /// Number of concurrent values in addition to the first.
    pub siblings: u32,
    /// Number of committed values that a put replaced without having seen them.
    pub replaced_unseen: u32,
    /// Whether this is the stored result of an earlier attempt of the same request.
    pub replayed: bool,
    /// Latency breakdown.
    pub micros: Micros,
    /// The range that served the request.
    pub range: RangeId,
    /// The new session token. Empty if the server returned none.
    pub session_token: Bytes,
    /// For a ladder, why each rung before the served one failed.
    pub failed: Vec<String>,
    /// With `best_available`, describes writes that the session has seen but the response may lack.
    /// Empty if nothing is missing.
    pub session_missing: String,
    /// If the response came from this client's local copy (see [`cached`](crate::cached)), the time
    /// since the copy was last known to match the servers. `None` if a server responded.
    pub cached_age: Option<Duration>,
    /// Region of the serving node. Empty if it has none.
    pub region: String,
    /// Round-trip time from the contacted node to that region. Zero within the same region.
    pub distance: Duration,
    /// Whether a linearizable read was served under the leader's read lease, which relies on
    /// clocks.
    pub by_lease: bool,
    /// Why an eventual request may not behave as on one copy: `primaries`, `leader` or `retry`; usually empty.
    pub fallback: String,
}

/// The response to a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Got {
    /// The key's entry, the newest if it has siblings. `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// Further concurrent values (eventual store).
    pub siblings: Vec<Entry>,
    /// For a counter, set or map, the merged value of the key's live writes. The entry's value is
    /// then empty.
    pub typed: Option<TypedValue>,
    /// When each part of `typed` expires; `None`: never. Empty if no part expires. The order is that
    /// of `typed`; within a field: its values, counter, elements, then fields.
    pub parts_expire_at: Vec<Option<Timestamp>>,
    /// The cluster's time of the read, if a value expires.
    pub read_at: Option<Timestamp>,
    /// Whether the read reached no primary, so that values may be missing.
    pub partial: bool,
    /// How the request was served.
    pub receipt: Receipt,
}

/// Unlike `Dot::from_str`, also accepts the dots of the log, `log:REVISION`.
fn parse_dot(text: &str) -> Option<Dot> {
    match text.strip_prefix("log:") {
        Some(revision) => Some(Dot::new(Actor::LOG, revision.parse().ok()?)),
        None => text.parse().ok(),
    }
}

impl Got {
    /// The entry and its siblings, sorted by dot. Values that the log has written come first, oldest
    /// first.
    pub fn values_by_dot(&self) -> Vec<&Entry> {
        let mut values: Vec<&Entry> = self.entry.iter().chain(&self.siblings).collect();
        values.sort_by_cached_key(|value| parse_dot(&value.dot));
        values
    }

    /// The TTL with which a write that replaces `values` of this read expires with the last of them. `None` if
    /// there are none, or one never expires.
    pub fn remaining_ttl<'a>(
        &self,
        values: impl IntoIterator<Item = &'a Entry>,
    ) -> Option<Duration> {
        let expiries: Option<Vec<_>> = values.into_iter().map(|value| value.expires_at).collect();
        let last = expiries?.into_iter().max()?;
        // A TTL of zero would mean the keyspace's default.
        Some(last.saturating_duration_since(self.read_at?).max(Duration::from_millis(1)))
    }
}

/// The response to a put.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Written {
    /// The key's new revision; zero at eventual levels.
    pub revision: Revision,
    /// At eventual levels, the write's dot, as `NODE.INCARNATION:COUNT`. Empty for a committed
    /// write.
    pub dot: String,
    /// How the request was served.
    pub receipt: Receipt,
}

/// The response to a delete, or to one step of a prefix delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// Number of existing keys that were deleted.
    pub deleted: u64,
    /// Revision of the delete; zero at eventual levels.
    pub revision: Revision,
    /// At eventual levels, the delete's dot. Empty for a committed delete.
    pub dot: String,
    /// For a prefix delete, where the next step starts. Empty after the last step.
    pub next_page_token: Bytes,
    /// How the request was served.
    pub receipt: Receipt,
}

/// The response to an update of a counter, set or map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Updated {
    /// The resulting value on the node that accepted the update. `None` if no value is left.
    pub typed: Option<TypedValue>,
    /// The write's dot, as `NODE.INCARNATION:COUNT`.
    pub dot: String,
    /// How the request was served.
    pub receipt: Receipt,
}

/// The response to a compare-and-set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CasOutcome {
    /// The condition held and the key was written.
    Done(Written),
    /// The condition did not hold; nothing was changed.
    Refused {
        /// The current entry, or `None` if the key does not exist. Always `None` in a replayed
        /// result ([`Receipt::replayed`]), which does not store it.
        current: Option<Entry>,
        /// How the request was served.
        receipt: Receipt,
    },
}

/// The result of one operation in a batch or transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperationDone {
    /// Whether the key exists (get) or existed (delete).
    pub found: bool,
    /// The entry that a get found.
    pub entry: Option<Entry>,
    /// For a write, its revision.
    pub revision: Revision,
}

/// The response to a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TxnOutcome {
    /// True if all conditions held and `then` ran; false if `otherwise` ran.
    pub succeeded: bool,
    /// One result per executed operation.
    pub results: Vec<OperationDone>,
    /// Revision of the transaction.
    pub revision: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

/// The response to a batch. Each operation succeeds or fails independently.
#[derive(Clone, Debug)]
pub struct BatchDone {
    /// One result per operation, in request order.
    pub results: Vec<Result<OperationDone, crate::ClientError>>,
    /// How the request was served.
    pub receipt: Receipt,
}

/// One page of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanPage {
    /// The entries, in the requested order.
    pub entries: Vec<Entry>,
    /// Token for the next page. Empty on the last page.
    pub next_page_token: Bytes,
    /// Revision of the snapshot that was read.
    pub at: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HistoryEntry {
    /// The version. It has no value if `deleted` is set.
    pub entry: Entry,
    /// Whether the key was deleted at this revision.
    pub deleted: bool,
}

/// The versions of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// The versions, newest first.
    pub entries: Vec<HistoryEntry>,
    /// Versions superseded at or below this revision have been garbage-collected. Zero if none has.
    pub floor: Revision,
    /// How the request was served.
    pub receipt: Receipt,
}

/// The versions of a key, with their authors.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthoredHistory {
    /// The versions.
    pub history: History,
    /// The user who wrote each version, in the same order. `None` if unknown.
    pub authors: Vec<Option<String>>,
}

/// The outcome of a write whose response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutcomeState {
    /// The write was applied.
    Applied {
        /// Revision of the write.
        revision: Revision,
        /// For compare-and-set and transactions: whether the condition held.
        succeeded: bool,
    },
    /// The write was not applied and never will be: its request ID has been closed.
    NotApplied,
    /// The request ID is older than the range's deduplication window, so the outcome is unknown.
    TooOld,
}

/// The response to an outcome query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The outcome of the write.
    pub state: OutcomeState,
    /// How the request was served.
    pub receipt: Receipt,
}

impl From<v1::KeyValue> for Entry {
    fn from(wire: v1::KeyValue) -> Self {
        Self {
            key: wire.key,
            value: wire.value,
            revision: Revision(wire.revision),
            expires_at: Some(wire.expires_at).filter(|micros| *micros > 0).map(Timestamp),
            dot: wire.dot,
            siblings: wire.siblings,
            typed: wire.typed.and_then(|it| typed_value(*it)),
            lease: (wire.lease != 0).then_some(LeaseId(wire.lease)),
        }
    }
}

/// Converts a receipt. A missing one becomes a default receipt, which guarantees nothing.
pub(crate) fn receipt(wire: Option<v1::Receipt>) -> Receipt {
    let wire = wire.unwrap_or_default();
    let nodes = |ids: Vec<u64>| ids.into_iter().map(NodeId).collect();
    let micros = wire.micros.unwrap_or_default();
    Receipt {
        role: wire.role(),
        level: wire.level.as_ref().and_then(level_from_wire),
        rung: wire.rung,
        node: NodeId(wire.node),
        replicas: nodes(wire.replicas),
        stand_ins: nodes(wire.stand_ins),
        revision: Revision(wire.revision),
        context: wire.context,
        staleness: wire.staleness_ms.map(Duration::from_millis),
        visible_after: wire.visible_after_us.map(Duration::from_micros),
        tentative: wire.tentative,
        siblings: wire.siblings,
        replaced_unseen: wire.replaced_unseen,
        replayed: wire.replayed,
        micros: Micros {
            queue: micros.queue,
            consensus: micros.consensus,
            disk: micros.disk,
            total: micros.total,
        },
        range: RangeId(wire.range),
        session_token: wire.session_token,
        failed: wire.failed,
        session_missing: wire.session_missing,
        cached_age: None,
        region: wire.region,
        distance: Duration::from_micros(wire.distance_us),
        by_lease: wire.by_lease,
        fallback: wire.fallback,
    }
}

impl From<v1::GetResponse> for Got {
    fn from(wire: v1::GetResponse) -> Self {
        Self {
            entry: wire.entry.filter(|_| wire.found).map(Entry::from),
            siblings: wire.siblings.into_iter().map(Entry::from).collect(),
            typed: wire.typed.and_then(typed_value),
            parts_expire_at: (wire.parts_expire_at.into_iter())
                .map(|at| (at > 0).then_some(Timestamp(at)))
                .collect(),
            read_at: (wire.read_at > 0).then_some(Timestamp(wire.read_at)),
            partial: wire.partial,
            receipt: receipt(wire.receipt),
        }
    }
}

impl From<v1::PutResponse> for Written {
    fn from(wire: v1::PutResponse) -> Self {
        Self { revision: Revision(wire.revision), dot: wire.dot, receipt: receipt(wire.receipt) }
    }
}

impl From<v1::UpdateResponse> for Updated {
    fn from(wire: v1::UpdateResponse) -> Self {
        Self {
            typed: wire.typed.and_then(typed_value),
            dot: wire.dot,
            receipt: receipt(wire.receipt),
        }
    }
}

impl From<v1::DeleteResponse> for Deleted {
    fn from(wire: v1::DeleteResponse) -> Self {
        Self {
            deleted: wire.deleted,
            revision: Revision(wire.revision),
            dot: wire.dot,
            next_page_token: wire.next_page_token,
            receipt: receipt(wire.receipt),
        }
    }
}

impl From<v1::CompareAndSetResponse> for CasOutcome {
    fn from(wire: v1::CompareAndSetResponse) -> Self {
        let receipt = receipt(wire.receipt);
        if wire.succeeded {
            return Self::Done(Written {
                revision: Revision(wire.revision),
                dot: String::new(),
                receipt,
            });
        }
        Self::Refused { current: wire.current.map(Entry::from), receipt }
    }
}

impl From<v1::OperationResult> for OperationDone {
    fn from(wire: v1::OperationResult) -> Self {
        Self {
            found: wire.found,
            entry: wire.entry.map(Entry::from),
            revision: Revision(wire.revision),
        }
    }
}

impl From<v1::TxnResponse> for TxnOutcome {
    fn from(wire: v1::TxnResponse) -> Self {
        Self {
            succeeded: wire.succeeded,
            results: wire.results.into_iter().map(OperationDone::from).collect(),
            revision: Revision(wire.revision),
            receipt: receipt(wire.receipt),
        }
    }
}

impl From<v1::ScanResponse> for ScanPage {
    fn from(wire: v1::ScanResponse) -> Self {
        Self {
            entries: wire.entries.into_iter().map(Entry::from).collect(),
            next_page_token: wire.next_page_token,
            at: Revision(wire.at_revision),
            receipt: receipt(wire.receipt),
        }
    }
}

impl From<v1::HistoryResponse> for AuthoredHistory {
    fn from(wire: v1::HistoryResponse) -> Self {
        let entries = wire.entries.iter().filter(|entry| entry.version.is_some());
        let authors = entries.map(|entry| Some(entry.author.clone()).filter(|it| !it.is_empty()));
        Self { authors: authors.collect(), history: wire.into() }
    }
}

impl From<v1::HistoryResponse> for History {
    fn from(wire: v1::HistoryResponse) -> Self {
        let entries = wire
            .entries
            .into_iter()
            .filter_map(|entry| {
                Some(HistoryEntry { entry: entry.version?.into(), deleted: entry.deleted })
            })
            .collect();
        Self { entries, floor: Revision(wire.floor), receipt: receipt(wire.receipt) }
    }
}

/// Returns `None` if this client version does not know the state.
pub(crate) fn outcome(wire: v1::OutcomeResponse) -> Option<Outcome> {
    use v1::outcome_response::State;
    let state = match wire.state() {
        State::Unspecified => return None,
        State::Applied => {
            OutcomeState::Applied { revision: Revision(wire.revision), succeeded: wire.succeeded }
        }
        State::NotApplied => OutcomeState::NotApplied,
        State::TooOld => OutcomeState::TooOld,
    };
    Some(Outcome { state, receipt: receipt(wire.receipt) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_of_the_log_come_first_in_the_order_of_their_revisions() {
        let entry = |dot: &str| {
            Entry::from(v1::KeyValue { dot: dot.to_owned(), ..v1::KeyValue::default() })
        };
        let got = Got {
            entry: Some(entry("log:10")),
            siblings: ["a.1:1", "2.1:10", "log:9", "2.1:9"].map(entry).into(),
            typed: None,
            parts_expire_at: Vec::new(),
            read_at: None,
            partial: false,
            receipt: receipt(None),
        };
        let dots: Vec<_> =
            got.values_by_dot().into_iter().map(|value| value.dot.as_str()).collect();
        assert_eq!(dots, ["log:9", "log:10", "2.1:9", "2.1:10", "a.1:1"]);
    }
}
