//! Routing: chooses the local or remote replica that serves a request, and retries on others.

pub mod attempt;
pub(crate) mod coordinator;
pub(crate) mod coordinator_choice;
pub mod leader;
pub(crate) mod newer_ranges;
pub(crate) mod peer;
pub(crate) mod replica_order;
pub(crate) mod resend;
mod stale_catalog;
pub(crate) mod successors;

use std::collections::HashMap;

use quorate_eventual::EventualNode;
use quorate_raft::RaftNode;
use quorate_types::{NodeId, RangeId};
use tracing_mutex::parkinglot::RwLock;

use self::resend::ForwardedWrites;

/// Maximum number of ranges that one scan asks at a time.
pub(crate) const RANGE_CONCURRENCY_MAX: usize = 64;

/// Maximum number of ranges without a local replica whose last serving node is cached. A full cache is
/// cleared.
const SERVED_BY_MAX_RANGES: usize = 65_536;

/// Finds the replica or coordinator for a request, forwards to it, and refreshes the catalog.
pub struct Router {
    node: RaftNode,
    eventual_store: EventualNode,
    /// The node that last served each range without a local replica.
    served_by: RwLock<HashMap<RangeId, NodeId>>,
    forwarded_writes: ForwardedWrites,
}

impl Router {
    pub(crate) fn new(node: RaftNode, eventual_store: EventualNode) -> Router {
        Router {
            node,
            eventual_store,
            served_by: RwLock::default(),
            forwarded_writes: ForwardedWrites::default(),
        }
    }

    /// This node's Raft groups and catalog.
    pub(crate) fn node(&self) -> &RaftNode {
        &self.node
    }

    /// The writes that this node forwards, or executes for its peers.
    pub(crate) fn forwarded_writes(&self) -> &ForwardedWrites {
        &self.forwarded_writes
    }

    /// Records which node served a range that has no local replica.
    pub fn record_served_by(&self, range: RangeId, node: NodeId) {
        if self.last_served(range) == Some(node) {
            return;
        }
        let mut served_by = self.served_by.write();
        if served_by.len() >= SERVED_BY_MAX_RANGES {
            served_by.clear();
        }
        served_by.insert(range, node);
    }

    pub(crate) fn last_served(&self, range: RangeId) -> Option<NodeId> {
        self.served_by.read().get(&range).copied()
    }
}
