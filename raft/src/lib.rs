//! Multi-Raft: consensus and the replicated state machine for all groups on one node. This is the only crate
//! that uses openraft.
//!
//! Start at [`RaftNode`] (a node's groups), [`Group`] (one replica: propose and read) and [`machine`] (how
//! commands are applied). The catalog and the transport are in `quorate-cluster`.

mod consensus;
mod group;
pub mod machine;
mod node;
pub mod remains;

pub use consensus::recent_events::{Event, EventPosition, Found, Subscriber, Wanted};
pub use consensus::runtime::seed_thread;
pub use consensus::state_machine::AppliedAt;
pub use group::backlog::MemoryFull;
pub use group::claims::{Claim, Claimed, Pending};
pub use group::committed_view::CommittedView;
pub use group::reserved::Reserved;
pub use group::saving::PageWanted;
pub use group::write_gate::{WRITE_PAUSE_MAX, WritePause, WritePermit};
pub use group::{Group, ProposeError, Proposed, ReadError, ReadPoint};
pub use node::disks::{DiskFault, Standing};
pub use node::dispatch::{EventualAnswer, EventualHandler, ForwardHandler};
pub use node::group_failure::GroupFailed;
pub use node::reconcile::UpdateError;
pub use node::replace_node::{ReplaceError, ReplaceStep};
pub use node::status::{DiskSpace, NodeLoad};
pub use node::{
    RANGE_MAX_BYTES_DEFAULT, RANGE_MAX_REQUESTS_DEFAULT, RaftNode, RaftNodeOptions, Seams,
    StartError,
};

/// The openraft-facing types, exported only for openraft's conformance suite.
#[doc(hidden)]
pub mod testing {
    pub use crate::consensus::log_store::LogStore;
    pub use crate::consensus::state_machine::RangeMachine;
    pub use crate::consensus::types::Consensus;
}
