//! Decides when a node counts as dead. [`quorate_cluster::dead_nodes`] describes what follows.
//!
//! Every node measures the downtime of its peers, so a new meta leader need not start over.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_cluster::catalog::CatalogView;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::node::peers::Peers;

/// A longer time between two measurements means that this process was suspended, and counts only this much.
const STEP_MAX: Duration = Duration::from_secs(5);

/// For how long each peer has been unreachable while this node reached a majority of the meta range.
#[derive(Debug, Default)]
pub(crate) struct Downtimes {
    by_node: BTreeMap<NodeId, Duration>,
    measured_at: Option<Instant>,
}

impl Downtimes {
    /// Adds the time since the last call.
    pub(crate) fn measure(&mut self, peers: &Peers, view: &CatalogView) {
        let previous = self.measured_at.replace(Instant::now());
        let step = previous.map_or(Duration::ZERO, |at| at.elapsed().min(STEP_MAX));
        let voters = view.replicas(RangeId::META);
        let has_majority =
            voters.iter().filter(|it| peers.is_connected_to(**it)).count() * 2 > voters.len();
        for node in view.nodes() {
            if node.removed || peers.is_connected_to(node.id) || peers.is_relayed(node.id) {
                self.by_node.remove(&node.id);
            } else if has_majority {
                *self.by_node.entry(node.id).or_default() += step;
            }
        }
    }

    /// A node that has died or returned, unknown to the catalog. A node dies after a downtime of `limit`,
    /// unless that is zero or rebuilds are paused.
    pub(crate) fn changed_node(
        &self,
        peers: &Peers,
        view: &CatalogView,
        limit: Duration,
    ) -> Option<NodeId> {
        let is_enabled = !limit.is_zero() && !view.are_rebuilds_paused();
        let overdue = self.by_node.iter().filter(|(_, downtime)| is_enabled && **downtime >= limit);
        // A drained node may be stopped, and an operator's replacement changes the voters itself.
        let died = overdue.map(|(node, _)| *node).find(|node| {
            !view.is_dead(*node) && !view.is_drained(*node) && view.replacement_of(*node).is_none()
        });
        died.or_else(|| view.dead_nodes().iter().copied().find(|node| peers.is_connected_to(*node)))
    }
}
