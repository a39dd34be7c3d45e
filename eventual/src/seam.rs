//! What the eventual path sees of the rest: other nodes, and where ranges live. Narrow traits,
//! joined to transport and catalog where a node is assembled; and a third one for `mixed` ranges:
//! what their logs have committed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::internal::{EventualRequest, EventualResponse};
use quorate_storage::engine::{Engine, IndexPage, IndexRequest};
use quorate_storage::log::NodeLog;
use quorate_types::causal::{Dots, KeyState};
use quorate_types::{ConflictPolicy, NodeId, RangeId, Revision, Task, Timestamp};
use thiserror::Error;
use tokio::time::Instant;

use crate::error::EventualError;
use crate::quorum::Holders;

/// What the eventual path of a node stands on.
#[derive(Clone)]
pub struct EventualSeams {
    /// The node's log.
    pub log: NodeLog,
    /// The node's engine.
    pub engine: Engine,
    /// Other nodes.
    pub peers: Arc<dyn Peers>,
    /// Where ranges live.
    pub placements: Arc<dyn Placements>,
    /// What the logs of `mixed` ranges have committed.
    pub committed_state: Arc<dyn CommittedState>,
}

/// Why a node did not answer.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages say what the fields are")]
pub enum PeerFailure {
    /// It was not sent: the node has done nothing.
    #[error("node {0} cannot be reached")]
    NotSent(NodeId),
    /// No answer came: the node may have done it.
    #[error("node {0} did not answer")]
    NoAnswer(NodeId),
    /// The node has refused it.
    #[error("node {node} refused: {problem}")]
    Refused { node: NodeId, problem: String },
}

/// How other nodes are asked.
#[async_trait::async_trait]
pub trait Peers: Send + Sync {
    /// Sends a request, and waits for its answer.
    async fn ask(
        &self,
        to: NodeId,
        range: RangeId,
        request: EventualRequest,
        timeout: Duration,
    ) -> Result<EventualResponse, PeerFailure>;

    /// Whether a node is taken to live.
    fn reachable(&self, node: NodeId) -> bool;

    /// Whether it is, and has not come and gone of late: nobody waits for one that flaps where
    /// another can be asked.
    fn steady(&self, node: NodeId) -> bool;

    /// The round trip to a node of another region; zero within the own one.
    fn distance(&self, _node: NodeId) -> Duration {
        Duration::ZERO
    }

    /// Waits for as long as so many bytes of background work take of the bandwidth to a node's region.
    async fn pace(&self, _node: NodeId, _bytes: usize) {}

    /// Whether WAL syncs on this node have stopped returning.
    fn is_disk_stalled(&self) -> bool {
        false
    }

    /// Records one attempt of a background task; `error` is `None` on success.
    fn record_task(&self, _task: Task, _range: RangeId, _error: Option<String>) {}

    /// The wall clock.
    fn now(&self) -> Timestamp;

    /// Whether that is known to be within `CLOCK_OFFSET_MAX` of most others.
    fn clock_is_sound(&self) -> bool;

    /// How many disks this node had before its present one. `None`: the node must not take part, or
    /// not yet.
    fn former_disks(&self) -> Option<u32> {
        Some(0)
    }
}

/// A range as the catalog has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangePlacement {
    /// Who holds it, and who stands in.
    pub holders: Holders,
    /// Those who held it from its first moment: they need no filling.
    pub founders: Vec<NodeId>,
    /// Who is to hold it soon.
    pub comes: Option<NodeId>,
    /// Those who held it until lately, and still hand over what they know.
    pub leaving: Vec<NodeId>,
    /// What happens to concurrent values.
    pub policy: ConflictPolicy,
    /// Whether the range holds counters whose amounts all nodes remove together when they expire.
    pub expires_whole_counters: bool,
    /// Whether the range has a log, which absorbs what is written here (mode `mixed`).
    pub has_log: bool,
    /// Ranges that have ended, and had its keys.
    pub before: Vec<RangeId>,
    /// It is about to end: the catalog names its heirs.
    pub is_ending: bool,
    /// It is to be joined with a neighbour.
    pub merge: Option<Merge>,
}

/// A range's way to be one with its neighbour, until it has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Merge {
    /// The neighbour.
    pub with: RangeId,
    /// The epoch of the catalog that began it; 0 once nothing is left to prepare.
    pub number: u64,
    /// This range's leader is to find out the old names now.
    pub is_to_ask: bool,
    /// Names that both may have given to writes; none while they are not noted.
    pub old_names: Dots,
}

/// How far a replica of a range's log has come to the range's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// Its heirs have not begun here.
    Ahead,
    /// They go on from where it has ended.
    Split,
    /// One goes on from where it and this neighbour have ended.
    Joined(RangeId),
}

/// Where ranges live. Answers come from the cached catalog, so they come without any majority.
pub trait Placements: Send + Sync {
    /// Where a range lives; `None`: the catalog does not have it, or it has no eventual store.
    fn place(&self, range: RangeId) -> Option<Arc<RangePlacement>>;

    /// Whether the catalog is known, and has a range no more.
    fn was_dropped(&self, range: RangeId) -> bool;

    /// Where a range lived that has ended, as far as the catalog remembers it.
    fn former(&self, _range: RangeId) -> Option<Arc<RangePlacement>> {
        None
    }

    /// The ranges that have the keys of one that has ended; none if it has not.
    fn heirs(&self, _range: RangeId) -> Vec<RangeId> {
        Vec::new()
    }

    /// The range that has an encoded key now.
    fn range_of(&self, _key: &[u8]) -> Option<RangeId> {
        None
    }

    /// Ranges that this node holds, and that have lately begun in the place of others.
    fn begun(&self) -> Vec<RangeId> {
        Vec::new()
    }

    /// Ranges that are to be joined with a neighbour.
    fn merging(&self) -> Vec<RangeId> {
        Vec::new()
    }

    /// Whether this node has a catalog of this epoch on its disk, or a later one.
    fn has_saved(&self, _epoch: u64) -> bool {
        false
    }
}

/// What the log of a `mixed` range has committed, as this node has applied it.
#[async_trait::async_trait]
pub trait CommittedState: Send + Sync {
    /// A key's live values and all dots that the log knows of it, and the entry as of which that
    /// is so, or a later one. `None`: this node is no replica of the range's log.
    ///
    /// # Errors
    /// [`EventualError`] where it is one and cannot say, now or because of damage.
    fn committed(
        &self,
        range: RangeId,
        key: &[u8],
    ) -> Result<Option<(KeyState, u64)>, EventualError>;

    /// A page of the keys that the log shows, in order, after a look at what it had taken in by then.
    /// `None`: this node is no replica of the range's log.
    ///
    /// # Errors
    /// As [`Decisions::committed`].
    fn keys(
        &self,
        range: RangeId,
        request: &quorate_storage::engine::ScanRequest,
    ) -> Result<Option<KeysPage>, EventualError>;

    /// A page of the entries that the log's keys have in an index.
    ///
    /// # Errors
    /// As [`CommittedState::committed`]; also where the index is not built.
    fn entries(&self, range: RangeId, _request: &IndexRequest) -> Result<IndexPage, EventualError> {
        Err(EventualError::NoRange(range))
    }

    /// All dots that the log has taken in, closed starts among them, and the last entry applied
    /// then. `None`: this node is no replica of the range's log.
    fn taken_in(&self, range: RangeId) -> Option<(Dots, u64)>;

    /// The last entry applied here, and the last whose effects are on this disk.
    fn applied_and_durable(&self, range: RangeId) -> (u64, u64);

    /// Whether the log has ended a range on this node. `None`: this node is no replica of the range's
    /// log, or no more.
    fn ending(&self, _range: RangeId) -> Option<Ending> {
        None
    }

    /// Has the catalog note the old names of a range's merge.
    ///
    /// # Errors
    /// [`EventualError`] where it has others, the merge is over, or it did not answer by `deadline`.
    async fn note_old_names(
        &self,
        range: RangeId,
        _merge: u64,
        _names: &Dots,
        _deadline: Instant,
    ) -> Result<(), EventualError> {
        Err(EventualError::NoRange(range))
    }

    /// Who leads the range's log, as far as this node knows.
    fn leader(&self, range: RangeId) -> Option<NodeId>;

    /// Whether a key waits for a transaction, so that the log takes in nothing of it now.
    fn is_reserved(&self, _range: RangeId, _key: &[u8]) -> bool {
        false
    }

    /// Brings what is applied to the disk, soon.
    async fn flush(&self, range: RangeId);

    /// Waits until all is applied here that the log had committed when this was called. Returns
    /// whether it is.
    async fn catch_up(&self, range: RangeId, deadline: Instant) -> bool;

    /// Has the log decide. Returns once that is applied here; only a leader can do it. After an
    /// error it may be committed late, or never.
    ///
    /// # Errors
    /// [`EventualError`] where it was not committed by `deadline`.
    async fn decide(
        &self,
        range: RangeId,
        proposal: Proposal,
        deadline: Instant,
    ) -> Result<Revision, EventualError>;
}

/// A page of the keys that a log shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeysPage {
    /// Encoded, in the order of the scan.
    pub keys: Vec<Bytes>,
    /// All dots that the log knew of every key before they were read.
    pub base: Dots,
    /// Where the next page begins (or ends, if reverse).
    pub resume: Option<Bytes>,
}

/// What a log is to decide.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// What is known of some keys is to be joined into what is committed.
    Absorb {
        /// Encoded keys, with their states.
        items: Vec<(Bytes, Bytes)>,
        /// The dots of which the log then knows all that this node does.
        base: Option<Bytes>,
    },
    /// The strong attempt of a ladder.
    Tentative {
        /// The encoded key.
        key: Bytes,
        /// Its deltas, encoded.
        deltas: Vec<Bytes>,
    },
}

/// Where no range has a log.
pub struct NoLogs;

#[async_trait::async_trait]
impl CommittedState for NoLogs {
    fn committed(&self, _: RangeId, _: &[u8]) -> Result<Option<(KeyState, u64)>, EventualError> {
        Ok(None)
    }

    fn keys(
        &self,
        _: RangeId,
        _: &quorate_storage::engine::ScanRequest,
    ) -> Result<Option<KeysPage>, EventualError> {
        Ok(None)
    }

    fn taken_in(&self, _: RangeId) -> Option<(Dots, u64)> {
        None
    }

    fn applied_and_durable(&self, _: RangeId) -> (u64, u64) {
        (0, 0)
    }

    fn leader(&self, _: RangeId) -> Option<NodeId> {
        None
    }

    async fn flush(&self, _: RangeId) {}

    async fn catch_up(&self, _: RangeId, _: Instant) -> bool {
        false
    }

    async fn decide(
        &self,
        range: RangeId,
        _: Proposal,
        _: Instant,
    ) -> Result<Revision, EventualError> {
        Err(EventualError::NoRange(range))
    }
}
