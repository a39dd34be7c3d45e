//! Starts and stops the heartbeat and election timers of a replica. `node::quiescence` decides when.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_types::LeaseId;

use crate::group::Group;

impl Group {
    /// Marks the group as active and restarts its timers, except on a follower: the follower's request wakes
    /// the leader, which then wakes the follower.
    pub(crate) fn wake(&self) {
        self.activity.fetch_add(1, Ordering::Relaxed);
        self.pace.set_idle(false);
        if self.is_quiesced() && self.leader_id().is_none_or(|leader| leader == self.id) {
            self.start_timers();
        }
    }

    /// Wakes a range that is about to move, split or merge. It may have no leader, but a follower checks that first:
    /// it would campaign at once, and depose a leader that is only idle.
    pub(crate) fn wake_for_change(self: &Arc<Self>) {
        if self.is_quiesced() {
            self.wake();
            self.probe_leader();
        }
    }

    /// Unquiesces the group after a message from a leader or candidate.
    pub(crate) fn wake_by_leader(&self) {
        if self.is_quiesced() {
            self.start_timers();
        }
    }

    /// Unquiesces the group. A follower that has not heard from its leader recently campaigns at once.
    pub(crate) fn start_timers(&self) {
        self.start_heartbeat_timer();
        self.update_election_timer();
    }

    /// Unquiesces the group, but leaves its election timer off. The caller must call
    /// [`Group::update_election_timer`] afterwards.
    pub(crate) fn start_heartbeat_timer(&self) {
        self.activity.fetch_add(1, Ordering::Relaxed);
        self.pace.set_idle(false);
        let _switching = self.quiesced_term.lock();
        if self.quiesced.swap(false, Ordering::Release) {
            self.active_ranges.lock().insert(self.range);
        }
        self.raft.runtime_config().tick(true);
    }

    /// Runs the election timer unless the group is quiesced, and recomputes its deadline at the current pace.
    pub(crate) fn update_election_timer(&self) {
        let _switching = self.quiesced_term.lock();
        self.raft.runtime_config().elect(!self.is_quiesced());
    }

    /// Whether the background tasks have work for this replica even while it is quiesced.
    pub(crate) fn has_pending_work(&self) -> bool {
        if self.table().memory_bytes() > 0 || self.has_transactions() {
            return true;
        }
        let (is_leader, machine) = (self.is_leader(), self.shared.machine.lock());
        let has_leases = !machine.leases().all_from(LeaseId(0), 1).is_empty();
        is_leader && (has_leases || machine.expiry().next().is_some())
    }

    /// Quiesces the group under the leader of `term`.
    pub(crate) fn stop_timers(&self, term: u64) {
        let mut switching = self.quiesced_term.lock();
        *switching = term;
        self.quiesced.store(true, Ordering::Release);
        self.raft.runtime_config().tick(false);
        self.raft.runtime_config().elect(false);
    }
}
