//! Which replicas can vote, and whether ranges have the replicas that they need: for advice, readiness and metrics.

use std::sync::Arc;

use quorate_cluster::catalog::CatalogView;
use quorate_cluster::placement::all_ranges;
use quorate_cluster::quorum::Quorum;
use quorate_cluster::replica_ids::generation_of;
use quorate_proto::internal as wire;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::health::REPORTED_RANGES_MAX;
use crate::node::{Inner, RaftNode};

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

/// Whether a replica's own log makes it a voter. An initial member also votes before it has received the first entry.
fn is_voter(group: &Group) -> bool {
    let metrics = group.metrics();
    match &metrics.membership_config.get_joint_config()[..] {
        [] => generation_of(group.id) == 0,
        sets => sets.iter().all(|voters| voters.contains(&group.id)),
    }
}

impl Inner {
    /// Makes heartbeats report the local replicas that should vote, but cannot. A quiesced group has no such replica.
    pub(crate) fn report_non_voters(&self, active: &[Arc<Group>]) {
        let view = self.catalog.current();
        let learners = active.iter().filter(|group| {
            view.replicas(group.range).contains(&self.node)
                && view.moves(group.range).current.is_none()
                && !is_voter(group)
        });
        let mut ranges = self.alarms.stopped_ranges();
        ranges.extend(learners.map(|group| group.range.0));
        let is_truncated = ranges.len() > REPORTED_RANGES_MAX;
        ranges.truncate(REPORTED_RANGES_MAX);
        let non_voters = (!ranges.is_empty()).then_some(wire::NonVoters { ranges, is_truncated });
        self.peers.set_non_voters(non_voters);
    }
}

impl RaftNode {
    /// The replicas of a range, and which of them can vote if they are reachable. One cannot if its disk is invalid, it
    /// has stopped, or the range has not made it a voter yet.
    pub fn quorum(&self, view: &CatalogView, range: RangeId) -> Quorum {
        let inner = &self.inner;
        // During a move, the log is ahead of the catalog. With a slow disk, or a leader behind a relay, it is behind.
        let is_log_current = view.moves(range).current.is_none()
            && !self.is_disk_slow(inner.node)
            && !view.replicas(range).iter().any(|node| self.is_relayed(*node));
        let group = self.group(range).filter(|it| is_log_current && !it.is_filling());
        Quorum::new(view.replicas(range), |node| {
            inner.is_valid_member(node)
                && !inner.peers.reports_non_voter(node, range)
                && group
                    .as_ref()
                    .is_none_or(|it| it.is_committed_voter(view.replica_id(range, node)))
        })
    }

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
            let committed = group.metrics().cluster_committed;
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
            view.replicas(*range).len() >= TOLERANT_REPLICAS
                && !self.quorum(&view, *range).among(|it| live.contains(&it)).tolerates_failure()
        })
    }

    /// The nodes that can store a write.
    fn live_nodes(&self, view: &CatalogView) -> Vec<NodeId> {
        let mut reachable: Vec<NodeId> = view.nodes().iter().map(|node| node.id).collect();
        reachable.retain(|node| self.is_routable(*node) && self.inner.is_valid_member(*node));
        let gate = &self.inner.throttle.space;
        reachable.iter().copied().filter(|node| !gate.bypasses(*node, &reachable)).collect()
    }

    /// Counts the ranges that lack replicas. Only a node itself knows that its replica lacks eventual
    /// data, so the highest count of all nodes is the most accurate.
    pub fn redundancy(&self) -> Redundancy {
        let view = self.catalog();
        let live = self.live_nodes(&view);
        let mut counts = Redundancy::default();
        for range in all_ranges(&view) {
            let quorum = self.quorum(&view, range).among(|node| live.contains(&node));
            counts.unavailable += usize::from(!quorum.has_majority());
            let mut voters = quorum.voting();
            voters.retain(|node| node.0 != view.moves(range).filling);
            voters.retain(|node| *node != self.inner.node || self.is_store_filled(range));
            counts.under_replicated += usize::from(voters.len() < view.wanted_replicas(range));
        }
        counts
    }
}
