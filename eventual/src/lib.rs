//! The eventual store, a Dynamo-style leaderless path: any reachable replica of a range accepts a write,
//! stand-ins keep hints for unreachable primaries, and anti-entropy repair makes all replicas converge.
//!
//! [`EventualNode`] is one node's part of the store. It passes each call to a component, which holds its own state
//! and some of the components above it in this table. To follow a write to its *holders* (primaries or stand-ins),
//! start at `Writer::write`.
//!
//! | module | components | job |
//! | --- | --- | --- |
//! | `signals` | `Signals` | lets the background tasks wake each other |
//! | `attempts` | `Attempts` | remembers the tags of recent writes |
//! | `replica` | `Replica` | a node's state of one range and its phase, in the node log (WAL) and the engine |
//! | `host` | `Host` | the node's identity, settings and dependencies |
//! | `transport` | `Transport` | requests of any size to other nodes |
//! | `retries` | `Retries` | makes the attempts of a write act as one |
//! | `registry` | `Replicas` | opens and removes replicas, and passes their state on after a split or merge |
//! | `mixed` | `RaftLogs`, `Fences`, `Absorber` | connects a range to its Raft log |
//! | `coordinator` | `Reader`, `Replicator`, `Batches`, `Writer` | serves reads and writes |
//! | `anti_entropy` | `HintedHandoff`, `Repairer`, `DotCloser` | makes replicas converge |
//! | `succession` | `Succession` | prepares splits, and decides when a replica is removed |
//!
//! `quorum`, `hints` and `tree` are pure code. The rules of causality are in `quorate_types::causal`.
//!
//! Not here: consensus and the transport. This crate sees other nodes and the catalog only through the traits
//! in `dependencies`.

mod anti_entropy;
mod attempts;
mod coordinator;
mod dependencies;
mod error;
mod host;
mod mixed;
mod node;
mod options;
pub mod quorum;
mod registry;
mod replica;
mod request;
mod retries;
mod signals;
mod succession;
mod timing;
mod transport;
mod wire;
mod write_observer;

pub use anti_entropy::repair::RepairResult;
pub use coordinator::read::scan::{ScanRequest, ScanResult};
pub use coordinator::read::{ReadRequest, ReadResult};
pub use coordinator::staleness;
pub use dependencies::{
    CatchUp, CommittedState, EventualDependencies, KeysPage, LoggedAttempt, Merge, NoLogs,
    PeerFailure, Peers, Placements, Proposal, QuorumChange, RangeEnd, RangePlacement, TailPage,
};
pub use error::{EventualError, REQUEST_ID_REUSED};
pub use node::peer_requests::ResponseCallback;
pub use node::report::{BackgroundWork, RangeReport};
pub use node::{EventualNode, WeakEventualNode};
pub use options::EventualOptions;
pub use replica::{SalvagedRange, VisibleBatch, VisiblePosition, VisibleSubscriber, VisibleWrite};
pub use replica::{hints, tree};
pub use request::{
    AttemptKind, Fallback, Removal, RetryTimes, SessionDots, SessionRequirement, WriteRequest,
    WriteResult, WriteRung,
};
pub use signals::Saturation;
#[doc(hidden)]
pub use write_observer::WriteObserver;
