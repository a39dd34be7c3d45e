//! The eventual path: any reachable holder of a range takes a write, stand-ins keep hints for
//! holders that are away, and repair brings all of them to the same bytes.
//!
//! Start at [`EventualNode`] (a node's part of it). `replica` is what a node holds of a range, in
//! the node log and the engine. `coordinator` serves writes and `read` reads; `replicate` and
//! `batching` bring a write's copies to its holders, and `hinted_handoff` brings hints home. `repair`
//! compares hash trees (`tree`), and `retire_incarnations` forgets the gaps of starts that are over.
//! `quorum`, `hints` and `tree` are pure code. The rules of causality are `quorate_types::causal`'s.
//!
//! Not here: consensus, and the transport: what this crate sees of other nodes and of the catalog
//! are the traits of `seam`.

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
