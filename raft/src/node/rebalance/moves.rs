//! Replica moves: the leader's steps for a move that the catalog has started, and the planning of moves that
//! drain or rebalance nodes. [`quorate_cluster::moves`] describes the catalog's part and why it is safe.
//!
//! No function here waits for a whole move. Each call takes the next step, and a new leader recovers the
//! progress from the catalog and the log.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView, in_one_change};
use quorate_cluster::moves::{
    MOVES_VERSION, with_left, with_move, with_move_ended, with_move_taken,
};
use quorate_cluster::placement::{Costs, PlannedMove, moves_to_begin};
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_proto::internal::RangeMove;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::Inner;
use crate::node::rebalance::range_costs::Surveys;
use crate::node::reconcile::UPDATE_ATTEMPT_TIMEOUT;

/// A move is aborted if the target node is unreachable for this long.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Timeout for a departing leader's leadership transfer. It is retried later.
const HAND_OVER_MAX: Duration = Duration::from_secs(2);

/// Interval between rebalancing checks while no range is moving.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// A catalog change that completes a step.
pub(crate) type Change =
    Box<dyn Fn(&wire::Catalog) -> Result<wire::Catalog, CatalogError> + Send + Sync>;

impl Inner {
    /// Takes the next step of a move, on the range's leader. `voters` are the current voters, mapped to their
    /// nodes' current disks.
    pub(crate) fn carry_on_move(
        self: &Arc<Self>,
        group: &Arc<Group>,
        view: &CatalogView,
        current: RangeMove,
        voters: &BTreeSet<u64>,
    ) {
        let Some(term) = group.leads_in() else {
            return;
        };
        if group.moving.is_busy.load(Ordering::Relaxed) {
            return;
        }
        let (from, to) = (NodeId(current.from), NodeId(current.to));
        let range = group.range;
        if from == self.node && voters.len() > 1 {
            // Transfer leadership first. Removing the leader would make clients wait for an election.
            return self.step(group, |inner, group| async move {
                let deadline = Instant::now() + HAND_OVER_MAX;
                inner.hand_over_group(&group, deadline).await;
            });
        }
        if current.term != term {
            let taken =
                move |base: &wire::Catalog| with_move_taken(base, range, current.number, term);
            return self.change_in_background(group, Box::new(taken));
        }
        let comes = view.replica_id(range, to);
        let mut wanted = voters.clone();
        wanted.retain(|id| node_of(*id) != from);
        wanted.insert(comes);
        let name = (current.number, term);
        if group.has_voters(&wanted) {
            tracing::info!(%range, %from, %to, "moved replica");
            let done = move |base: &wire::Catalog| with_move_ended(base, range, name, true);
            return self.change_in_background(group, Box::new(done));
        }
        // The new replica may become leader before the old one is removed.
        let is_heard = self.reaches(to);
        let is_removed = view.node(to).is_none_or(|node| node.removed);
        let silence = group.moving.silence(current.number, is_heard);
        if is_heard && !is_removed {
            group.begin_change(wanted);
        } else if (is_removed || silence >= SILENCE_MAX) && group.has_nothing_of(comes) {
            tracing::warn!(%range, %from, %to, "aborting move: the target node is unavailable");
            let given_up = move |base: &wire::Catalog| with_move_ended(base, range, name, false);
            self.change_in_background(group, Box::new(given_up));
        }
    }

    /// Runs a background step for a group, and marks the group as busy until it finishes.
    pub(crate) fn step<F: Future<Output = ()> + Send>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        what: impl FnOnce(Arc<Inner>, Arc<Group>) -> F + Send + 'static,
    ) {
        group.moving.is_busy.store(true, Ordering::Relaxed);
        let (inner, group) = (self.clone(), group.clone());
        tokio::spawn(async move {
            what(inner, group.clone()).await;
            group.moving.is_busy.store(false, Ordering::Relaxed);
        });
    }

    pub(crate) fn change_in_background(self: &Arc<Self>, group: &Arc<Group>, change: Change) {
        self.step(group, |inner, group| async move {
            let deadline = Instant::now() + inner.time_for(UPDATE_ATTEMPT_TIMEOUT);
            if let Err(error) = inner.update_catalog(deadline, change).await {
                tracing::debug!(range = %group.range, %error, "failed to update the catalog");
            }
        });
    }

    /// Updates the catalog for ranges that have moved away from this node and whose handoff is complete.
    pub(crate) async fn leave_ranges(&self, view: &CatalogView) {
        // Without an eventual store, a replica holds nothing that the others lack.
        let has_left = |range: &RangeId| {
            let leaves = view.moves(*range).leaving.contains(&self.node.0);
            let eventual = self.eventual.get();
            leaves && eventual.is_some_and(|eventual| eventual.has_handed_over(*range))
        };
        let left: Vec<RangeId> = view.moving().iter().copied().filter(has_left).collect();
        if left.is_empty() {
            return;
        }
        let leave = |next: &wire::Catalog, range: &RangeId| with_left(next, *range, self.node);
        let change = |base: &wire::Catalog| in_one_change(base, &left, leave);
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        if let Err(error) = self.update_catalog(deadline, change).await {
            tracing::debug!(%error, "failed to record completed handoffs in the catalog");
        }
    }

    /// On the meta leader, starts moves that empty draining nodes and balance the others.
    pub(crate) async fn begin_moves(
        self: &Arc<Self>,
        view: &CatalogView,
        looked: &mut Instant,
        surveys: &mut Surveys,
    ) {
        let leads = self.group(RangeId::META).is_some_and(|g| g.is_leader());
        if !leads {
            *surveys = Surveys::default();
            return;
        }
        // While moves are in progress, plan the next ones without delay.
        let is_due = !view.moving().is_empty() || looked.elapsed() >= LOOK_INTERVAL;
        if !is_due || view.cluster_version() < MOVES_VERSION {
            return;
        }
        *looked = Instant::now();
        let equal = Costs::default();
        let planned = moves_to_begin(view, surveys.costs().unwrap_or(&equal), |node| {
            self.reaches(node)
        });
        // Wait for costs: balancing by count alone would undo the previous leader's cost-based placement.
        let is_drain = |one: &PlannedMove| view.node(one.from).is_some_and(|node| node.draining);
        let waits = surveys.costs().is_none() && !planned.iter().all(is_drain);
        surveys.carry_on(self, view, waits);
        if waits || planned.is_empty() {
            return;
        }
        let change = |base: &wire::Catalog| {
            // A plan based on an older catalog must be made again.
            if base.epoch != view.epoch() {
                let why = "the catalog has changed".to_string();
                return Err(CatalogError::Refused(why));
            }
            let begin = |next: &wire::Catalog, one: &PlannedMove| {
                with_move(next, one.range, one.from, one.to)
            };
            in_one_change(base, &planned, begin)
        };
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        match self.update_catalog(deadline, change).await {
            Ok(_) => tracing::info!(moves = planned.len(), "started replica moves"),
            Err(error) => tracing::debug!(%error, "failed to start replica moves"),
        }
    }
}
