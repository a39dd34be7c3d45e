//! Derives timeouts, distances and the pace of Raft groups from the round-trip times to peers, and from their
//! disks' sync times.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::replica_ids::node_of;
use quorate_types::NodeId;

use crate::consensus::pace;
use crate::consensus::types::log_id_term;
use crate::group::Group;
use crate::node::peers::Peers;

impl Peers {
    /// The median round-trip time to a peer, or `None` if it has not been measured.
    pub(super) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.round_trips.lock().get(&node)?.median()
    }

    /// Extends `base_timeout`, a timeout for a low-latency network, by the time needed to reach another node and for
    /// that node to reach others.
    pub(crate) fn scaled_timeout(&self, base_timeout: Duration) -> Duration {
        let farthest = self.farthest.load(Ordering::Relaxed);
        base_timeout + 4 * Duration::from_micros(farthest)
    }

    /// The time to allow for the disks of the connected majority of `voters` in one step of Raft.
    pub(crate) fn disk_margin(&self, voters: &[NodeId]) -> Duration {
        self.sync_times.majority_margin(voters, |node| self.is_connected_to(node))
    }

    /// Updates peer distances from the measured round-trip times.
    pub(crate) fn update_distances(&self) {
        let view = self.catalog.current();
        let round_trip = |peer| self.round_trip(peer);
        self.distances.update(&view, self.node, round_trip);
    }

    /// Updates each group's pace from the round-trip times to its voters and the number of active groups.
    pub(crate) fn update_paces(&self, awake: &[Arc<Group>]) {
        let peers = self.ids().into_iter();
        let farthest = peers.filter_map(|peer| self.round_trip(peer)).max();
        let micros = u64::try_from(farthest.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
        self.farthest.store(micros, Ordering::Relaxed);
        let active_groups = awake.len();
        for group in awake {
            let stretch = group.pace.stretch_under_load();
            self.update_pace(group, active_groups);
            self.update_election_backoff(group);
            // openraft rechecks a deadline when it is reached, so only an earlier one needs a notification.
            if group.pace.stretch_under_load() < stretch {
                group.update_election_timer();
            }
        }
    }

    /// Sets the time that the disks need for an election, and ends the backoff of one that has succeeded, or that
    /// has lost its winner or its majority.
    fn update_election_backoff(&self, group: &Group) {
        let Some(vote) = group.pace.with_election(|it| it.pending_vote()) else {
            return;
        };
        let committed = group.metrics().cluster_committed;
        let has_succeeded = committed.is_some_and(|id| log_id_term(&id) >= vote.term);
        let winner = Some(node_of(vote.node)).filter(|node| vote.committed && *node != self.node);
        let is_hopeless = match winner {
            Some(winner) => !self.keeps_quorum(group, winner),
            None => !group.is_quorum(|node| self.is_connected_to(node)),
        };
        let margin = self.disk_margin(&group.voter_nodes()).max(self.sync_times.margin(self.node));
        let stretch = margin.div_duration_f64(Duration::from_millis(self.options.election_min_ms));
        group.pace.with_election(|election| {
            election.set_disk_stretch(stretch);
            if has_succeeded {
                election.reset(vote.term);
            } else if is_hopeless {
                election.suspend();
            }
        });
    }

    fn update_pace(&self, group: &Group, active_groups: usize) {
        let is_alive = |leader| {
            leader == self.node
                || self.is_alive_without_restart(leader) && self.keeps_quorum(group, leader)
        };
        let has_leader = group.leader().is_some_and(is_alive);
        group.pace.set_active_groups(if has_leader { active_groups } else { 0 });
        let voters = group.raft.voter_ids().map(node_of);
        let others: Vec<_> = voters.filter(|id| *id != self.node).collect();
        let known = others.iter().filter_map(|id| self.round_trip(*id));
        if known.count() == 0 {
            // Nothing is measured yet: keep the generous initial timeouts.
            return;
        }
        let measured = |id: &NodeId| self.round_trip(*id).unwrap_or_default();
        // An unreachable voter counts as the farthest reachable one. Its own round-trip time is no longer
        // measured, so a past delay would stretch timeouts for as long as the partition lasts.
        let alive = others.iter().filter(|id| self.is_alive(**id));
        let mut awaited: Vec<Duration> = alive.map(measured).collect();
        let farthest_alive = awaited.iter().copied().max().unwrap_or_default();
        awaited.resize(others.len(), farthest_alive);
        let majority = pace::nearest_majority(awaited);
        let heartbeat = Duration::from_millis(self.options.heartbeat_ms);
        group.pace.update(majority, farthest_alive, heartbeat);
    }
}
