//! Replica moves: the leader's steps for a move that the catalog has started, and the planning of moves that
//! drain or rebalance nodes. [`quorate_cluster::moves`] describes the catalog's part and why it is safe.
//!
//! No function here waits for a whole move. Each call takes the next step, and a new leader recovers the
//! progress from the catalog and the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView, apply_batch};
use quorate_cluster::dead_nodes::with_dead;
use quorate_cluster::moves::{
    NO_NODE, owes_handoff, with_copy_finished, with_fill_finished, with_handoff_finished,
    with_move_claimed, with_move_ended,
};
use quorate_cluster::placement::{PlannedMove, plan_moves};
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::replication::with_replication_adjusted;
use quorate_proto::internal as wire;
use quorate_proto::internal::RangeMove;
use quorate_types::{NodeId, RangeId, probe};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::rebalance::Rebalancer;
use crate::node::rebalance::dead_nodes::Downtimes;
use crate::node::rebalance::range_costs::Surveys;

/// A move is aborted if the target node is unreachable, or its disk is full, for this long.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between rebalancing checks while no range is moving.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Rebalancer {
    /// Takes the next step of a move, on the range's leader. `voters` are the current voters, mapped to their
    /// nodes' current disks.
    pub(super) fn advance_move(
        self: &Arc<Self>,
        group: &Arc<Group>,
        view: &CatalogView,
        current: RangeMove,
        voters: &BTreeSet<u64>,
    ) {
        let Some(term) = group.leader_term() else {
            return;
        };
        if self.is_busy(group) {
            return;
        }
        let (from, to) = (NodeId(current.from), NodeId(current.to));
        let range = group.range;
        if from == self.node && voters.len() > 1 {
            // Transfer leadership first. Removing the leader would make clients wait for an election.
            return self.spawn_step(group, |rebalancer, group| async move {
                rebalancer.transfer_group_leadership(&group, group.step_deadline()).await;
            });
        }
        if current.term != term {
            if current.term != 0 {
                probe!("move: taken over by a new leader");
            }
            let take_over =
                move |base: &wire::Catalog| with_move_claimed(base, range, current.number, term);
            return self.update_catalog_in_background(group, Box::new(take_over));
        }
        let new_member = view.replica_id(range, to);
        let mut desired = voters.clone();
        // An only voter first adds the new one, so that it has a target for the transfer.
        desired.retain(|id| node_of(*id) != from || from == self.node);
        if to != NO_NODE {
            desired.insert(new_member);
        }
        let move_id = (current.number, term);
        if group.has_voters(&desired) {
            tracing::info!(%range, %from, %to, "moved replica");
            let done = move |base: &wire::Catalog| with_move_ended(base, range, move_id, true);
            return self.update_catalog_in_background(group, Box::new(done));
        }
        let (is_reachable, is_removed) = if to == NO_NODE {
            // The joint configuration needs a majority of the remaining voters.
            let reachable = desired.iter().filter(|id| self.peers.is_connected_to(node_of(**id)));
            (reachable.count() * 2 > desired.len(), false)
        } else {
            // The new replica may become leader before the old one is removed.
            let is_removed = view.node(to).is_none_or(|node| node.removed) || view.is_dead(to);
            (self.peers.is_connected_to(to) && !self.throttle.space.is_disk_full(to), is_removed)
        };
        let unreachable_for = self.progress.of(group).moving.silence(current.number, is_reachable);
        // A joint configuration can only be completed, even if its new voter has failed.
        if is_reachable && !is_removed || voters.contains(&new_member) {
            // Quorums grow with the move, and may need the new primary at once.
            if !current.awaits_copy {
                group.start_membership_change(desired);
            }
        } else if unreachable_for >= UNREACHABLE_TIMEOUT && group.is_changing_voters() {
            // Stops waiting for a learner that cannot catch up.
            group.start_membership_change(voters.clone());
        } else if (is_removed || unreachable_for >= UNREACHABLE_TIMEOUT)
            && group.is_stable_non_voter(new_member)
            && (to != NO_NODE || group.has_voters(voters))
        {
            tracing::warn!(%range, %from, %to, "aborting move: the target node is unavailable");
            let abort = move |base: &wire::Catalog| with_move_ended(base, range, move_id, false);
            self.update_catalog_in_background(group, Box::new(abort));
        }
    }

    /// Records in the catalog the copies, fills and handoffs that this node has completed.
    pub(super) async fn finish_handoffs(&self, view: &CatalogView) {
        let Some(eventual) = self.eventual.get() else {
            return;
        };
        let is_filling = |range: RangeId| view.moves(range).filling == self.node.0;
        let is_copying = |range| {
            view.moves(range).current.is_some_and(|it| it.awaits_copy && it.to == self.node.0)
        };
        // The successors of such a range have inherited its postponed handoffs.
        let is_ending =
            |range| view.range(range).is_some_and(|(_, it)| !it.lineage.successors.is_empty());
        let ranges = view.moving().iter().copied().chain(view.postponed_handoffs(self.node));
        let finished: BTreeSet<RangeId> = ranges
            .filter(|range| {
                is_filling(*range) && eventual.is_filled(*range)
                    || is_copying(*range) && eventual.has_copied(*range)
                    || owes_handoff(view.moves(*range), self.node)
                        && !is_ending(*range)
                        && eventual.has_handed_over(*range)
            })
            .collect();
        if finished.is_empty() {
            return;
        }
        let finish = |next: &wire::Catalog, range: &RangeId| {
            if is_copying(*range) {
                Ok(with_copy_finished(next, *range))
            } else if is_filling(*range) {
                with_fill_finished(next, *range, self.node)
            } else {
                with_handoff_finished(next, *range, self.node)
            }
        };
        let finished = Vec::from_iter(finished);
        let change = |base: &wire::Catalog| apply_batch(base, &finished, finish);
        if let Err(error) = self.updater.try_change(change).await {
            tracing::debug!(%error, "failed to record completed handoffs in the catalog");
        }
    }

    /// Stores the successor of `view`, unless the catalog has changed and the decision must be made again.
    /// Returns whether it did.
    async fn replace_catalog(
        &self,
        view: &CatalogView,
        next: Result<wire::Catalog, CatalogError>,
    ) -> bool {
        let change = |base: &wire::Catalog| {
            if base.epoch != view.epoch() {
                return Err(CatalogError::Refused("the catalog has changed".to_owned()));
            }
            next.clone()
        };
        let updated = self.updater.try_change(change).await;
        updated.inspect_err(|error| tracing::debug!(%error, "failed to update the catalog")).is_ok()
    }

    /// On the meta leader, records which nodes are dead, and raises replication factors with the cluster's size.
    pub(super) async fn track_nodes(&self, view: &CatalogView, downtimes: &mut Downtimes) {
        downtimes.measure(&self.peers, view);
        if !self.groups.get(RangeId::META).is_some_and(|meta| meta.is_leader()) {
            return;
        }
        if let Some(node) = downtimes.changed_node(&self.peers, view, self.options.rebuild_after) {
            let next = with_dead(view.wire(), node, !view.is_dead(node));
            if self.replace_catalog(view, Ok(next)).await && !view.is_dead(node) {
                tracing::warn!(
                    "node {node} stays unreachable; rebuilding its replicas on other nodes"
                );
            }
        } else if let Some(next) = with_replication_adjusted(view) {
            self.replace_catalog(view, Ok(next)).await;
        }
    }

    /// On the meta leader, starts moves that repair ranges, empty draining nodes and balance the others.
    pub(super) async fn start_moves(
        self: &Arc<Self>,
        view: &CatalogView,
        last_check: &mut Instant,
        surveys: &mut Surveys,
    ) {
        let is_leader = self.groups.get(RangeId::META).is_some_and(|g| g.is_leader());
        if !is_leader {
            *surveys = Surveys::default();
            return;
        }
        // While moves are in progress, plan the next ones without delay.
        let is_due = !view.moving().is_empty() || last_check.elapsed() >= CHECK_INTERVAL;
        if !is_due {
            return;
        }
        // The end of the last move may allow the next step of a resize.
        if view.moving().is_empty() {
            *last_check = Instant::now();
        } else if let Some(overdue) = Instant::now().checked_sub(CHECK_INTERVAL) {
            *last_check = overdue;
        }
        let mut costs = surveys.costs().cloned().unwrap_or_default();
        costs.space = surveys.space(self, view);
        let is_alive = |node| self.peers.is_connected_to(node);
        let planned = plan_moves(view, &costs, is_alive);
        costs.space.spare_bytes.clear();
        let lacks_space =
            self.throttle.space.is_active() && plan_moves(view, &costs, is_alive) != planned;
        // Wait for costs: balancing by count alone would undo the previous leader's cost-based placement.
        let is_required = |planned_move: &PlannedMove| {
            let source = view.node(planned_move.from);
            planned_move.to == NO_NODE
                || planned_move.range == RangeId::META
                || source.is_none_or(|node| node.draining || view.is_dead(node.id))
        };
        let needs_costs = surveys.costs().is_none() && !planned.iter().all(is_required);
        surveys.poll(self, view, needs_costs, lacks_space);
        if needs_costs || planned.is_empty() {
            return;
        }
        let next = apply_batch(view.wire(), &planned, |next, planned| planned.start(next));
        if self.replace_catalog(view, next).await {
            tracing::info!(moves = planned.len(), "started replica moves");
        }
    }
}
