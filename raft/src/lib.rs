//! Multi-Raft: consensus and the replicated state machine for all groups on one node. This is the only crate
//! that uses openraft.
//!
//! Start at [`RaftNode`] (a node's groups), [`Group`] (one replica: propose and read) and [`machine`] (how
//! commands are applied). The catalog and the transport are in `quorate-cluster`.

mod consensus;
mod group;
pub mod machine;
mod node;
pub mod salvage;

pub use consensus::key_counts::KeyCounter;
pub use consensus::overlay_link::OverlayLink;
pub use consensus::recent_events::{Event, EventFilter, EventPosition, Subscriber, WindowRead};
pub use consensus::runtime::seed_thread;
pub use consensus::state_machine::AppliedState;
pub use group::backpressure::MemoryFull;
pub use group::backup_pages::PageQuery;
pub use group::claims::{Claim, ClaimGuard, PendingTerms};
pub use group::committed_reader::CommittedReader;
pub use group::committed_view::CommittedView;
pub use group::majority_writes::{ContextPoint, TailPage};
pub use group::phase::{Permits, Phase, WeakReads};
pub use group::quota_claims::{AllowanceState, QuotaClaim};
pub use group::reservations::ReservationInfo;
pub use group::space_gate::DiskFull;
pub use group::write_gate::{WRITE_PAUSE_MAX, WritePause, WritePermit};
pub use group::{CommittedProposal, Group, ProposeError, ReadError, ReadPoint};
pub use machine::footprint::{Footprint, update_adds_data};
pub use machine::shared_quota::WriteSizes;
pub use node::catalog_updater::UpdateError;
pub use node::disks::DiskFault;
pub use node::group_failure::GroupFailed;
pub use node::handlers::{EventualHandler, EventualResponder, ForwardHandler, QuotaChecker};
pub use node::lost_ranges::LostRange;
pub use node::membership::{Departure, OldCopy};
pub use node::migration::Migration;
pub use node::redundancy::Redundancy;
pub use node::replace_node::{ReplaceError, ReplaceStep};
pub use node::status::NodeLoad;
pub use node::{
    Environment, RANGE_MAX_BYTES_DEFAULT, RANGE_MAX_REQUESTS_DEFAULT, REBUILD_AFTER_DEFAULT,
    RaftNode, RaftNodeOptions, StartError,
};

/// Exported only for tests, which include openraft's conformance suite.
#[doc(hidden)]
pub mod testing {
    pub use crate::consensus::log_store::LogStore;
    pub use crate::consensus::state_machine::RangeMachine;
    pub use crate::consensus::types::Consensus;

    /// Blocks a replica's apply task for `duration`, as a slow flush does. Returns when it continues.
    pub async fn pause_apply(group: &crate::Group, duration: std::time::Duration) {
        let raft = &group.raft;
        let paused = raft.with_state_machine(move |_| Box::pin(tokio::time::sleep(duration)));
        // A stopped replica applies nothing.
        let _ = paused.await;
    }
}
