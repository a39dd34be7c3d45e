//! The eventual store, a Dynamo-style leaderless path: any reachable replica of a range accepts a write,
//! stand-ins keep hints for unreachable primaries, and anti-entropy repair makes all replicas converge.
//!
//! Start at [`EventualNode`], one node's part of the store. `replica` is a node's state of one range, in the
//! node log (WAL) and the engine. `coordinator` serves reads and writes, and sends a write to its *holders*
//! (primaries or stand-ins). `mixed` connects a range to its Raft log. `anti_entropy` delivers hints and
//! compares Merkle trees. `succession` passes a range's state on when it is split or merged. `quorum`, `hints`
//! and `tree` are pure code. The rules of causality are in `quorate_types::causal`.
//!
//! Not here: consensus and the transport. This crate sees other nodes and the catalog only through the traits
//! in `dependencies`.

mod anti_entropy;
mod coordinator;
mod dependencies;
mod error;
mod held_hints;
mod mixed;
mod node;
pub mod quorum;
mod registry;
mod replica;
mod request;
mod retries;
mod transport;
mod write_observer;

pub use anti_entropy::repair::RepairResult;
pub use coordinator::overlap::Fallback;
pub use coordinator::read::{ReadRequest, ReadResult, SessionRequirement};
pub use coordinator::scan::{ScanRequest, ScanResult};
pub use coordinator::staleness;
pub use coordinator::{SessionDots, WriteRequest, WriteResult, WriteRung};
pub use dependencies::{
    CommittedState, EventualDependencies, KeysPage, Merge, NoLogs, PeerFailure, Peers, Placements,
    Proposal, QuorumChange, RangeEnd, RangePlacement,
};
pub use error::{EventualError, REQUEST_ID_REUSED};
pub use node::report::{BackgroundWork, RangeReport};
pub use node::{EventualNode, EventualOptions, ResponseCallback, WeakEventualNode};
pub use replica::{SalvagedRange, VisibleBatch, VisiblePosition, VisibleSubscriber, VisibleWrite};
pub use replica::{hints, tree};
pub use request::removal::Removal;
#[doc(hidden)]
pub use write_observer::WriteObserver;
