//! The eventual store, a Dynamo-style leaderless path: any reachable replica of a range accepts a write,
//! stand-ins keep hints for unreachable primaries, and anti-entropy repair makes all replicas converge.
//!
//! Start at [`EventualNode`], one node's part of the store. `replica` is a node's state of one range, in the
//! node log (WAL) and the engine. `coordinator` serves writes and `read` serves reads. `replicate` and
//! `batching` send a write to its *holders* (primaries or stand-ins), and `hinted_handoff` delivers hints.
//! `repair` compares Merkle trees (`tree`), and `retire_incarnations` forgets the gaps that finished
//! incarnations left in clocks. `quorum`, `hints` and `tree` are pure code. The rules of causality are in
//! `quorate_types::causal`.
//!
//! Not here: consensus and the transport. This crate sees other nodes and the catalog only through the traits
//! in `seam`.

mod absorb;
mod absorb_parts;
mod batching;
mod chunks;
mod coordinator;
mod copy_stats;
mod dedup;
mod draining;
mod error;
mod estimates;
mod fence;
mod held;
mod hinted_handoff;
pub mod hints;
mod latency;
mod log_entry;
mod merging;
mod moved;
mod node;
mod propose;
pub mod quorum;
mod read;
mod removal;
mod repair;
mod replica;
mod replicate;
mod report;
mod restore;
mod retire_incarnations;
mod rows;
mod scan;
mod seam;
pub mod staleness;
pub mod tree;
mod witness;

pub use coordinator::{SeenBefore, WriteDone, WriteRequest, WriteRung};
pub use error::{EventualError, REQUEST_ID_REUSED};
pub use node::{Answer, EventualNode, EventualOptions, WeakEventualNode};
pub use read::{ReadDone, ReadRequest, Wanted};
pub use removal::Removal;
pub use repair::Repaired;
pub use replica::{FoundVisible, Remains, VisiblePlace, VisibleSubscriber, VisibleWrite};
pub use report::{BackgroundWork, RangeReport};
pub use scan::{ScanDone, ScanRequest};
pub use seam::{
    CommittedState, Ending, EventualSeams, KeysPage, Merge, NoLogs, PeerFailure, Peers, Placements,
    Proposal, RangePlacement,
};
#[doc(hidden)]
pub use witness::Witness;
