//! The traits through which the eventual store sees the rest of the node: other nodes, range placement, and
//! the committed state of `mixed` ranges. They are connected to the transport, the catalog and the Raft log
//! where a node is assembled.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{Command, EventualRequest, EventualResponse, LadderOutcome};
use quorate_storage::engine::{Engine, IndexPage, IndexRequest, Position, ScanRequest};
use quorate_storage::log::NodeLog;
use quorate_types::causal::{Attempt, Dot, Dots, KeyState};
use quorate_types::{
    ConflictPolicy, Copies, ExpiryClock, KeyInterval, NodeId, RangeId, RequestId, Revision, Task,
    Timestamp,
};
use thiserror::Error;
use tokio::time::Instant;

use crate::error::EventualError;
use crate::quorum::Holders;

/// The dependencies of a node's eventual store.
#[derive(Clone)]
pub struct EventualDependencies {
    /// The node's write-ahead log.
    pub log: NodeLog,
    /// The node's storage engine.
    pub engine: Engine,
    /// The transport to other nodes.
    pub peers: Arc<dyn Peers>,
    /// Where ranges live.
    pub placements: Arc<dyn Placements>,
    /// The committed state of `mixed` ranges.
    pub committed_state: Arc<dyn CommittedState>,
}

/// Why a request to another node failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the error messages document the fields")]
pub enum PeerFailure {
    /// The request was not sent, so it had no effect.
    #[error("node {0} is unreachable")]
    NotSent(NodeId),
    /// No response arrived. The node may have executed the request.
    #[error("node {0} did not respond")]
    NoResponse(NodeId),
    /// The node rejected the request.
    #[error("node {node} rejected the request: {problem}")]
    Refused { node: NodeId, problem: String },
}

/// Communication with other nodes.
#[async_trait::async_trait]
pub trait Peers: Send + Sync {
    /// Sends a request and waits for its response.
    async fn ask(
        &self,
        to: NodeId,
        range: RangeId,
        request: EventualRequest,
        timeout: Duration,
    ) -> Result<EventualResponse, PeerFailure>;

    /// Whether a node is believed to be up.
    fn reachable(&self, node: NodeId) -> bool;

    /// Whether a node is up and has not flapped recently. Coordinators prefer steady nodes.
    fn steady(&self, node: NodeId) -> bool;

    /// The round-trip time to a node in another region; zero within the local region.
    fn distance(&self, _node: NodeId) -> Duration {
        Duration::ZERO
    }

    /// Throttles background traffic: waits until `bytes` fit in the bandwidth budget for a node's region.
    async fn pace(&self, _node: NodeId, _bytes: usize) {}

    /// Whether this node has disk space for more copies of rows. Work that `is_urgent` may use part of the reserve.
    fn has_disk_space(&self, _is_urgent: bool) -> bool {
        true
    }

    /// Whether WAL syncs on this node have stopped returning.
    fn is_disk_stalled(&self) -> bool {
        false
    }

    /// Records one attempt of a background task; `error` is `None` on success.
    fn record_task(&self, _task: Task, _range: RangeId, _error: Option<String>) {}

    /// The wall clock.
    fn now(&self) -> Timestamp;

    /// The wall clock, and the lead of the writes' timestamps over it.
    fn expiry_clock(&self) -> ExpiryClock {
        self.now().into()
    }

    /// Whether the wall clock is known to be within `CLOCK_OFFSET_MAX` of most other nodes' clocks.
    fn clock_is_sound(&self) -> bool;

    /// Whether a majority has checked this node's disk since its start. Otherwise it may be an old copy.
    fn is_disk_confirmed(&self) -> bool {
        true
    }

    /// How many disks this node had before its current one. `None` if the node must not participate, or not
    /// yet.
    fn former_disks(&self) -> Option<u32> {
        Some(0)
    }
}

/// A range's placement and options from the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangePlacement {
    /// Its encoded keys.
    pub keys: KeyInterval,
    /// Its primaries and stand-ins.
    pub holders: Holders,
    /// Its initial primaries, which need no filling. One that is leaving or being replaced still counts.
    pub initial_primaries: Vec<NodeId>,
    /// The node to which a replica is being moved.
    pub incoming: Option<NodeId>,
    /// Former primaries that are still handing over their data.
    pub leaving: Vec<NodeId>,
    /// The state of its resizes and rebuilds.
    pub change: QuorumChange,
    /// What happens to concurrent values.
    pub policy: ConflictPolicy,
    /// Whether the range has a Raft log that absorbs eventual writes (mode `mixed`).
    pub has_log: bool,
    /// Its ancestors: ranges that have ended and had its keys.
    pub ancestors: Vec<RangeId>,
    /// The ranges that will take over its keys; empty unless it is about to end.
    pub successors: Vec<RangeId>,
    /// Its pending merge with a neighbour, if any.
    pub merge: Option<Merge>,
}

/// Changes of a range's primaries in which no leaving node passes its place to a new one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuorumChange {
    /// The number of such changes. Replicas are compared only between nodes that agree on it.
    pub generation: u32,
    /// The primary that the last change added, until the catalog records that it is filled.
    pub filling: Option<NodeId>,
    /// Whether `filling` is an additional primary, and not the replacement of a dead one.
    pub is_growing: bool,
    /// The one of `absent` that `filling` replaces. If it returns, it has what a leaving primary would have.
    pub replaced: Option<NodeId>,
    /// Whether any change of the primaries, or its fill or handoff, is in progress.
    pub is_pending: bool,
    /// Former primaries that died before their handoff. They perform it when they return.
    pub absent: Vec<NodeId>,
    /// The nodes that have been declared dead.
    pub dead: Vec<NodeId>,
}

impl RangePlacement {
    /// Whether a node has left the range, and the catalog has not recorded its handoff.
    pub(crate) fn owes_handoff(&self, node: NodeId) -> bool {
        self.leaving.contains(&node) || self.change.absent.contains(&node)
    }

    /// Whether a node is a primary, is becoming one, or owes a handoff.
    pub(crate) fn has_role(&self, node: NodeId) -> bool {
        self.holders.is_primary(node) || self.incoming == Some(node) || self.owes_handoff(node)
    }

    /// The former primaries that a new one may fill from, and that stay filled until it is.
    pub(crate) fn predecessors(&self) -> impl Iterator<Item = &NodeId> {
        self.leaving.iter().chain(&self.change.replaced)
    }

    /// Whether a node is one of the [`RangePlacement::predecessors`].
    pub(crate) fn is_predecessor(&self, node: NodeId) -> bool {
        self.predecessors().any(|it| *it == node)
    }

    /// Whether a level overlaps `linearizable`: it needs a majority of the primaries, in any region.
    pub(crate) fn overlaps_log(&self, copies: Copies) -> bool {
        let is_majority = |required: usize| required * 2 > self.holders.primaries.len();
        self.has_log
            && copies != Copies::One
            && !self.holders.canonical(copies).is_local()
            && self.holders.required_copies(copies).is_ok_and(is_majority)
    }

    /// The size of a majority of the primaries.
    pub(crate) const fn majority(&self) -> usize {
        self.holders.primaries.len() / 2 + 1
    }

    /// Whether the log may serve eventual puts, deletes and gets alone. Its voters must be the primaries.
    pub(crate) fn is_log_first(&self) -> bool {
        self.has_log
            && !self.policy.is_typed()
            && !self.change.is_pending
            && !self.is_ending()
            && self.merge.is_none()
    }

    /// Whether a level overlaps every majority, and so must see the quorum writes in the log and be seen by the quorum
    /// requests that the log serves. That includes a level of half of an even number of primaries.
    pub(crate) fn overlaps_majority(&self, copies: Copies) -> bool {
        let is_half = |required| required > 1 && required * 2 == self.holders.primaries.len();
        self.overlaps_log(copies)
            || self.has_log
                && !self.holders.canonical(copies).is_local()
                && self.holders.required_copies(copies).is_ok_and(is_half)
    }

    /// Whether a level overlaps the same levels as a majority in the log does, and maybe more. Of two primaries, `one`
    /// overlaps a majority without asking the log.
    pub(crate) fn is_log_majority(&self, copies: Copies) -> bool {
        self.holders.primaries.len() > 2 && self.overlaps_log(copies)
    }

    /// Whether the range is about to be split or merged.
    pub const fn is_ending(&self) -> bool {
        !self.successors.is_empty()
    }
}

/// The progress of a range's merge with its neighbour, until the range has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The range that it merges with.
    pub neighbour: RangeId,
    /// The epoch of the catalog that began it; 0 once nothing is left to prepare.
    pub number: u64,
    /// Whether this range's leader must collect the old dots now.
    pub must_collect_old_dots: bool,
    /// Dots that both ranges may have issued; empty until the catalog has recorded them.
    pub old_dots: Dots,
}

/// How far the local replica of a range's log is from the range's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeEnd {
    /// The successors have not started on this node yet.
    Pending,
    /// The range was split, and its successors continue from its final state.
    Split,
    /// The range was merged, and one successor continues from its final state and this neighbour's.
    Merged(RangeId),
}

/// Range placement. Served from the cached catalog, so it needs no majority.
pub trait Placements: Send + Sync {
    /// Where a range lives; `None`: the catalog does not have it, or it has no eventual store.
    fn place(&self, range: RangeId) -> Option<Arc<RangePlacement>>;

    /// The placement of any range that is being served.
    fn any(&self) -> Option<Arc<RangePlacement>>;

    /// Whether the catalog is known and no longer contains a range.
    fn was_dropped(&self, range: RangeId) -> bool;

    /// The placement of a range that has ended or has yet to start, if the catalog records it.
    fn former(&self, _range: RangeId) -> Option<Arc<RangePlacement>> {
        None
    }

    /// The successors of a range that has ended; empty if it has not ended.
    fn successors(&self, _range: RangeId) -> Vec<RangeId> {
        Vec::new()
    }

    /// The range that has an encoded key now.
    fn range_of(&self, _key: &[u8]) -> Option<RangeId> {
        None
    }

    /// This node's ranges whose replicas must get their data before any request opens them: those that a split or merge
    /// created, and those that this disk did not have from the start.
    fn eager_ranges(&self) -> Vec<RangeId> {
        Vec::new()
    }

    /// Ranges that are about to merge with a neighbour.
    fn merging(&self) -> Vec<RangeId> {
        Vec::new()
    }

    /// The time since which a link may have yet to deliver the writes of another cluster; `None`: the range waits for
    /// no link.
    fn awaited_by_link(&self, _range: RangeId) -> Option<Timestamp> {
        None
    }

    /// The epoch of the catalog from which the placements come.
    fn epoch(&self) -> u64 {
        0
    }

    /// Whether this node has persisted a catalog of this epoch or a later one.
    fn has_saved(&self, _epoch: u64) -> bool {
        false
    }
}

/// The committed state of `mixed` ranges, as this node has applied it, and proposals to their Raft logs. The
/// defaults are those of a node without logs.
#[async_trait::async_trait]
pub trait CommittedState: Send + Sync {
    /// A key's committed live values and context, and the index of the entry as of which they hold, or a
    /// later one. `None` if this node has no replica of the range's log.
    ///
    /// # Errors
    /// [`EventualError`] if the replica is temporarily unavailable or corrupt.
    fn committed(
        &self,
        _range: RangeId,
        _key: &[u8],
    ) -> Result<Option<(KeyState, u64)>, EventualError> {
        Ok(None)
    }

    /// A page of committed keys, with the log's base from before the scan. `None` if this node has
    /// no replica of the range's log.
    ///
    /// # Errors
    /// As [`CommittedState::committed`].
    fn keys(
        &self,
        _range: RangeId,
        _request: &ScanRequest,
    ) -> Result<Option<KeysPage>, EventualError> {
        Ok(None)
    }

    /// A page of index entries of the committed keys.
    ///
    /// # Errors
    /// As [`CommittedState::committed`]; also if the index is not built.
    fn entries(&self, range: RangeId, _request: &IndexRequest) -> Result<IndexPage, EventualError> {
        Err(EventualError::NoRange(range))
    }

    /// All dots that the log has received, including closed incarnations, and the applied index at that time.
    /// `None` if this node has no replica of the range's log.
    fn taken_in(&self, _range: RangeId) -> Option<(Dots, u64)> {
        None
    }

    /// The revision at or below which this node's replica of the range's log will apply no further write.
    fn closed(&self, _range: RangeId) -> Revision {
        Revision::ZERO
    }

    /// The timestamp of the oldest tombstone in this node's replica of the range's log.
    fn oldest_tombstone(&self, _range: RangeId) -> Option<Timestamp> {
        None
    }

    /// Whether this node's replica of the range's log may have applied a write with this request ID.
    fn may_know_request(&self, _range: RangeId, _id: RequestId, _first_tried: Timestamp) -> bool {
        false
    }

    /// The revision of a write that this node's replica of the range's log has applied, and whether it deleted a key.
    fn applied_request(
        &self,
        _range: RangeId,
        _id: RequestId,
        _digest: u32,
    ) -> Option<(Revision, bool)> {
        None
    }

    /// The values with tags that this node's logs have applied since the last call.
    fn take_attempts(&self) -> Vec<LoggedAttempt> {
        Vec::new()
    }

    /// The context of [`CommittedState::committed`], without reading the key.
    ///
    /// # Errors
    /// As [`CommittedState::committed`].
    fn context(&self, range: RangeId, key: &[u8]) -> Result<Dots, EventualError> {
        Ok(self.committed(range, key)?.unwrap_or_default().0.context().clone())
    }

    /// The index of the last entry in this node's replica of the range's log, committed or not.
    fn last_index(&self, _range: RangeId) -> u64 {
        0
    }

    /// The majority writes in the next entries after `after` that this node has not applied.
    ///
    /// # Errors
    /// [`EventualError`] if the WAL cannot be read.
    fn unapplied_writes(
        &self,
        _range: RangeId,
        _after: Option<Position>,
    ) -> Result<TailPage, EventualError> {
        Ok(TailPage::default())
    }

    /// Like [`CommittedState::catch_up`] for one key, and also for the majority writes in other nodes' overlays.
    async fn catch_up_with_overlays(
        &self,
        _range: RangeId,
        _key: &[u8],
        _deadline: Instant,
    ) -> CatchUp {
        CatchUp::Failed
    }

    /// The index of the last applied entry, and of the last one whose effects are on this disk.
    fn applied_and_durable(&self, _range: RangeId) -> (u64, u64) {
        (0, 0)
    }

    /// Whether the log has ended a range on this node. `None` if this node has no replica of the range's log.
    fn ending(&self, _range: RangeId) -> Option<RangeEnd> {
        None
    }

    /// Records the old dots of a range's merge in the catalog.
    ///
    /// # Errors
    /// [`EventualError`] if the catalog has different ones, the merge is over, or `deadline` passes.
    async fn note_old_names(
        &self,
        range: RangeId,
        _merge: u64,
        _dots: &Dots,
        _deadline: Instant,
    ) -> Result<(), EventualError> {
        Err(EventualError::NoRange(range))
    }

    /// The leader of the range's log, as far as this node knows.
    fn leader(&self, _range: RangeId) -> Option<NodeId> {
        None
    }

    /// Whether a transaction has reserved a key, so that it cannot be absorbed now.
    fn is_reserved(&self, _range: RangeId, _key: &[u8]) -> bool {
        false
    }

    /// Requests a flush of the applied state to disk.
    async fn flush(&self, _range: RangeId) {}

    /// Waits until this node has applied everything that was committed when this was called, for `key` or for
    /// the whole range. Returns whether it did.
    async fn catch_up(&self, _range: RangeId, _key: Option<&[u8]>, _deadline: Instant) -> bool {
        false
    }

    /// Like [`CommittedState::decide`], for the `Update` command of a ladder or of a majority write. One that
    /// `is_blind` is declined if an overlay may hold a majority write.
    ///
    /// # Errors
    /// [`EventualError`] if it was not committed by `deadline`.
    async fn decide_ladder(
        &self,
        range: RangeId,
        _command: Command,
        _is_blind: bool,
        _deadline: Instant,
    ) -> Result<LadderOutcome, EventualError> {
        Err(EventualError::NoRange(range))
    }

    /// Proposes an entry and returns once it is applied locally. Only the leader can do this. After an error
    /// the entry may or may not be committed later.
    ///
    /// # Errors
    /// [`EventualError`] if it was not committed by `deadline`.
    async fn decide(
        &self,
        range: RangeId,
        _proposal: Proposal,
        _deadline: Instant,
    ) -> Result<Revision, EventualError> {
        Err(EventualError::NoRange(range))
    }
}

/// The result of [`CommittedState::catch_up_with_overlays`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// The log did not respond.
    Failed,
    /// An overlay may hold a majority write that the log lacks.
    Unabsorbed,
    /// This node has applied every majority write that these nodes had when it was called.
    Complete(Vec<NodeId>),
}

/// A value with a tag that a log has added to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedAttempt {
    /// The encoded key.
    pub key: Bytes,
    /// The value's dot.
    pub dot: Dot,
    /// The value's attempt.
    pub attempt: Attempt,
    /// Whether the write has replaced what a linearizable one replaces.
    pub is_linearizable: bool,
}

/// The majority writes in some unapplied log entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TailPage {
    /// The encoded key and deltas of each.
    pub writes: Vec<(Bytes, Vec<Bytes>)>,
    /// The last entry that was read; `None`: no entry was left.
    pub last: Option<Position>,
}

/// A page of committed keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeysPage {
    /// The encoded keys, in no order. They include each deleted key whose dots `base` does not cover, or that has a
    /// tombstone. Some may lie past `resume`.
    pub keys: Vec<Bytes>,
    /// The base of the log's clock from before the keys were read. It applies to every key.
    pub base: Dots,
    /// Where the next page begins (or ends, if reverse).
    pub resume: Option<Bytes>,
}

/// A proposal to a range's Raft log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// Joins the states of some keys into the committed state.
    Absorb {
        /// Encoded keys, with their states.
        items: Vec<(Bytes, Bytes)>,
        /// An encoded base. With this entry, the log has everything that this node knows about its dots.
        base: Option<Bytes>,
    },
    /// Joins eventual writes that no overlay has into the committed state.
    Writes {
        /// The encoded key of each, and its delta as an encoded state.
        items: Vec<(Bytes, Bytes)>,
        /// Their encoded dots, and those of writes without an effect.
        dots: Bytes,
    },
    /// Drops tombstones. Only the leader proposes this.
    DropTombstones {
        /// The log has every write with an earlier timestamp.
        before: Timestamp,
    },
    /// An eventual write that waits for the log.
    Tentative {
        /// The encoded key.
        key: Bytes,
        /// Its deltas, encoded.
        deltas: Vec<Bytes>,
    },
}

/// A committed state for nodes without Raft logs.
pub struct NoLogs;

impl CommittedState for NoLogs {}
