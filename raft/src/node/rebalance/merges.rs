//! Leader-side steps of a range merge, until the catalog assigns the merged range an ID. From then on a merge
//! proceeds like a split (see `splits`). [`quorate_cluster::merges`] describes the catalog's part and why the
//! logs are held.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogView, RangeView};
use quorate_cluster::merges::{next_aligning_move, with_log_held, with_merge_aborted};
use quorate_cluster::moves::with_move;
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_proto::internal::{Hold, RangeMerge, command};
use quorate_types::causal::Dots;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{Mode, RangeId, probe};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::rebalance::Rebalancer;

/// Maximum time for all replicas to reach the `Hold` entry. After that the merge is aborted, because
/// cross-range transactions are blocked meanwhile.
const HOLD_WAIT_MAX: Duration = Duration::from_secs(5);
/// Maximum time before the hold for `mixed` ranges to absorb their old dots, which involves every node.
const ABSORB_TIMEOUT: Duration = Duration::from_secs(15);
/// The steps that wait for a disk within either limit above: an entry in the range's log, and the catalog changes of
/// both leaders. The limits are extended by the time for each.
const DISK_STEPS: u32 = 3;
/// Maximum time to move both ranges onto the same nodes before the merge is aborted.
const COLOCATE_TIMEOUT: Duration = Duration::from_secs(600);

impl Rebalancer {
    /// On the leader of either range, takes the next step of a merge whose result has no ID yet.
    pub(super) fn prepare_merge(
        self: &Arc<Self>,
        group: &Arc<Group>,
        view: &CatalogView,
        (range, merge): (&RangeView, &RangeMerge),
    ) {
        let Some((keyspace, neighbour)) = view.range(RangeId(merge.with)) else {
            return self.abort_merge(group, merge.number, "the adjacent range is gone");
        };
        let progress = self.progress.of(group).merging.update(merge.number, |_| ());
        if let Some((from, to)) = next_aligning_move(view, range, neighbour) {
            let accepts_replicas =
                view.node(to).is_some_and(|node| !node.draining && !node.removed);
            if !accepts_replicas || progress.since.elapsed() >= COLOCATE_TIMEOUT {
                return self.abort_merge(group, merge.number, "failed to colocate the ranges");
            }
            // The right range moves to the left range's nodes.
            if neighbour.interval.end == range.interval.start && range.has_no_pending_move() {
                probe!("merge: replica moved to align the ranges");
                let id = range.id;
                let moved = move |base: &wire::Catalog| with_move(base, id, from, to);
                self.update_catalog_in_background(group, Box::new(moved));
            }
            return;
        }
        if !range.has_no_pending_move() || !neighbour.has_no_pending_move() || merge.is_held {
            return;
        }
        // A replica that stores the ranges in different files copies one of them.
        if let Err(reason) = self.check_space_for_copy(range.id) {
            return self.abort_merge(group, merge.number, &reason);
        }
        let disk_time = DISK_STEPS * self.peers.disk_margin(&range.replicas);
        let is_mixed =
            keyspace.options.mode == Mode::Mixed && !is_planted(Bug::MergeWithDotsInFlight);
        if is_mixed
            && ![range.id, neighbour.id].iter().all(|id| self.has_absorbed_old_dots(*id, merge))
        {
            let progress = self.progress.of(group).merging.update(merge.number, |progress| {
                progress.colocated_at.get_or_insert_with(Instant::now);
            });
            if progress.colocated_at.is_some_and(|at| at.elapsed() >= ABSORB_TIMEOUT + disk_time) {
                let reason = "a node is unreachable, or eventual writes are not absorbed yet";
                self.abort_merge(group, merge.number, reason);
            }
            return;
        }
        let hold = group.shared.machine.lock().hold();
        let applied = group.applied().index;
        let progress = self.progress.of(group).merging.update(merge.number, |progress| {
            progress.ready_at.get_or_insert_with(Instant::now);
            if hold.is_for(merge.number) {
                progress.held_at.get_or_insert(applied);
            }
        });
        let since = progress.ready_at.unwrap_or(progress.since);
        if since.elapsed() >= HOLD_WAIT_MAX + disk_time || hold.number() > merge.number {
            return self.abort_merge(group, merge.number, "a replica is down or lagging");
        }
        let (voters, _) = group.next_voters();
        if !group.has_voters(&voters) {
            return;
        }
        match progress.held_at {
            // Propose the hold only if it can reach all voters, so that nothing is blocked in vain.
            None if self.all_nearly_caught_up(group, &voters) => {
                self.propose_hold(group, merge.number, false);
            }
            Some(hold_index) if group.all_have_index(hold_index, &voters) => {
                let (id, number) = (range.id, merge.number);
                let held = move |base: &wire::Catalog| with_log_held(base, id, number);
                self.update_catalog_in_background(group, Box::new(held));
            }
            None | Some(_) => {}
        }
    }

    /// Whether a range's log, as applied on this node, has absorbed all old dots of a merge.
    fn has_absorbed_old_dots(&self, range: RangeId, merge: &RangeMerge) -> bool {
        let (Some(group), Ok(dots)) = (self.groups.get(range), Dots::from_bytes(&merge.old_names))
        else {
            return false;
        };
        dots.is_subset(group.shared.machine.lock().causal().absorbed())
    }

    fn all_nearly_caught_up(&self, group: &Group, voters: &BTreeSet<u64>) -> bool {
        voters.iter().all(|id| {
            let node = node_of(*id);
            node == self.node || self.peers.is_alive(node) && group.is_nearly_caught_up(node)
        })
    }

    fn abort_merge(self: &Arc<Self>, group: &Arc<Group>, number: u64, reason: &str) {
        tracing::warn!(range = %group.range, reason, "aborting merge");
        let range = group.range;
        let abort = move |base: &wire::Catalog| with_merge_aborted(base, range, number);
        self.update_catalog_in_background(group, Box::new(abort));
    }

    fn propose_hold(self: &Arc<Self>, group: &Arc<Group>, number: u64, release: bool) {
        self.spawn_step(group, move |_, group| async move {
            let hold = Hold { number, lifts: release };
            group.propose_step(command::Operation::Hold(hold), "set or lift log hold").await;
        });
    }

    /// Whether a range's log must not be compacted because of a hold. If the merge was aborted, the leader
    /// proposes lifting the hold.
    pub(crate) fn is_log_held(self: &Arc<Self>, group: &Arc<Group>) -> bool {
        let hold = group.shared.machine.lock().hold();
        if !hold.is_held() {
            return false;
        }
        let view = self.catalog.current();
        let lineage = view.range(group.range).map(|(_, range_view)| &range_view.lineage);
        let is_wanted = lineage.is_none_or(|lineage| {
            let merge = lineage.merge.as_ref();
            // A catalog that predates the merge does not list it.
            view.epoch() < hold.number()
                || !lineage.successors.is_empty()
                || merge.is_some_and(|merge| merge.number <= hold.number())
        });
        if !is_wanted && group.is_leader() {
            probe!("merge: hold lifted");
            self.propose_hold(group, hold.number(), true);
        }
        true
    }
}
