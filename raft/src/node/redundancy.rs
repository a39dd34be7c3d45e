//! Whether ranges have the replicas that they need: for readiness, and for metrics.

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::placement::all_ranges;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::node::RaftNode;

/// The fewest replicas that tolerate a failure.
const TOLERANT_REPLICAS: usize = 3;

/// The numbers of ranges, including the meta range, that lack replicas as one node sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Redundancy {
    /// Ranges without a reachable majority.
    pub unavailable: usize,
    /// Ranges with fewer reachable and complete replicas than they should have.
    pub under_replicated: usize,
}

/// Whether a range is about to tolerate a failure, but does not yet.
fn is_becoming_tolerant(view: &CatalogView, range: RangeId) -> bool {
    let complete = view.replicas(range).len().saturating_sub(view.moves(range).is_growing.into());
    let will_grow =
        || view.range(range).is_some_and(|(it, _)| view.grown_replication(it).is_some());
    complete < TOLERANT_REPLICAS
        && (view.wanted_replicas(range) >= TOLERANT_REPLICAS || will_grow())
}

impl RaftNode {
    /// Waits for all local replicas to apply what their leaders had committed at the time of the call.
    /// Returns a range in which this node cannot make up for another one yet: its replica is still behind at
    /// `deadline`, does not vote, or lacks eventual store data, or the range is still growing to three replicas.
    pub async fn find_lagging_range(&self, deadline: Instant) -> Option<RangeId> {
        let (inner, view) = (&self.inner, self.catalog());
        let mut awaited = Vec::new();
        for range in inner.assigned_ranges(&view) {
            let Some(group) = inner.groups.get(range) else {
                return Some(range);
            };
            let committed = group.raft.metrics().borrow_watched().cluster_committed;
            let must_vote = view.replicas(range).contains(&inner.node);
            let is_complete =
                self.is_store_filled(range) && (!must_vote || group.is_committed_voter(group.id));
            match committed.filter(|_| is_complete) {
                Some(committed) => awaited.push((group, committed.index)),
                None => return Some(range),
            }
        }
        for (group, index) in awaited {
            if group.wait_applied_until(|at| at.index >= index, deadline).await.is_err() {
                return Some(group.range);
            }
        }
        // A newer catalog may assign more ranges to this node.
        if self.catalog().epoch() > view.epoch() || !inner.peers.has_confirmed_catalog() {
            return Some(RangeId::META);
        }
        all_ranges(&view).into_iter().find(|range| is_becoming_tolerant(&view, *range))
    }

    fn is_store_filled(&self, range: RangeId) -> bool {
        self.inner.eventual.get().is_none_or(|store| store.is_filled(range))
    }

    /// Returns a range that should tolerate a failure, but would lose its majority if another node stopped.
    /// `None` on a node without replicas: it has nothing to restore, and may be joining to replace a failed node.
    pub fn find_fragile_range(&self) -> Option<RangeId> {
        let view = self.catalog();
        let (live, ranges) = (self.live_nodes(&view), all_ranges(&view));
        if !ranges.iter().any(|range| view.replicas(*range).contains(&self.inner.node)) {
            return None;
        }
        ranges.into_iter().find(|range| {
            let replicas = view.replicas(*range).len();
            let remaining = self.live_voters(&view, *range, &live).len().saturating_sub(1);
            replicas >= TOLERANT_REPLICAS && remaining * 2 <= replicas
        })
    }

    /// The nodes that can store a write.
    fn live_nodes(&self, view: &CatalogView) -> Vec<NodeId> {
        let mut reachable: Vec<NodeId> = view.nodes().iter().map(|node| node.id).collect();
        reachable.retain(|node| self.is_routable(*node) && self.inner.is_valid_member(*node));
        let gate = &self.inner.throttle.space;
        reachable.iter().copied().filter(|node| !gate.bypasses(*node, &reachable)).collect()
    }

    fn live_voters(&self, view: &CatalogView, range: RangeId, live: &[NodeId]) -> Vec<NodeId> {
        // During a move, the log is ahead of the catalog.
        let group =
            self.group(range).filter(|it| view.moves(range).current.is_none() && !it.is_filling());
        let mut voters = view.replicas(range).to_vec();
        voters.retain(|node| {
            let id = view.replica_id(range, *node);
            live.contains(node) && group.as_ref().is_none_or(|it| it.is_committed_voter(id))
        });
        voters
    }

    /// Counts the ranges that lack replicas. Only a range's own nodes know that a replica on a new disk does
    /// not vote or lacks eventual data, so the highest count of all nodes is the most accurate.
    pub fn redundancy(&self) -> Redundancy {
        let view = self.catalog();
        let live = self.live_nodes(&view);
        let mut counts = Redundancy::default();
        for range in all_ranges(&view) {
            let (replicas, moves) = (view.replicas(range), view.moves(range));
            let mut voters = self.live_voters(&view, range, &live);
            counts.unavailable += usize::from(voters.len() * 2 <= replicas.len());
            voters.retain(|node| node.0 != moves.filling);
            voters.retain(|node| *node != self.inner.node || self.is_store_filled(range));
            counts.under_replicated += usize::from(voters.len() < view.wanted_replicas(range));
        }
        counts
    }
}
