//! Quiescence: an idle Raft group stops its heartbeat and election timers.
//!
//! openraft relies on those timers to recover from every failure, so each failure needs another event
//! that restarts them:
//!
//! | event | replicas that wake |
//! | --- | --- |
//! | a request, a leadership transfer | the leader, and followers through its appends |
//! | the leader's node is disconnected in either direction | its followers |
//! | a node restarts | leaders of its replicas, and followers of the groups that it led |
//! | a connected replica asks for a vote | all that are asked |
//! | the term changes, or no leader is known | that replica |
//! | a request finds no leader, and the leader fails a probe | the follower on the gateway's node |
//! | a move, split or merge | the leader, and followers whose probe of it fails |
//!
//! `maintenance` decides when a group is idle.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::replica_ids::node_of;
use quorate_cluster::transport::Class;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, RangeId, probe};

use crate::consensus::types::{LogId, log_id_term};
use crate::group::Group;
use crate::node::Inner;

/// The leader quiesces only if every follower has acknowledged a heartbeat within this time.
const HEARTBEAT_AGE_MAX: Duration = Duration::from_secs(1);

impl Inner {
    /// Wakes the followers of `peer`, which has become unreachable.
    pub(crate) fn wake_groups_led_by(&self, peer: NodeId) {
        for group in self.groups.all() {
            if group.is_quiesced() && group.leader() == Some(peer) {
                group.start_timers();
            }
        }
    }

    /// A replica stays quiesced only under the leader that told it to. An election that was in
    /// progress at the time may have deposed that leader.
    pub(crate) fn wake_if_leaderless(&self, group: &Group) {
        if !group.is_quiesced() {
            return;
        }
        let term = group.metrics().current_term;
        let has_leader = term == *group.quiesced_term.lock()
            && group.leader().is_some_and(|leader| self.peers.is_connected_to(leader));
        if !has_leader {
            group.start_timers();
        }
    }

    /// Handles a restart of `peer`: it leads nothing now, and its replicas need an append to learn the
    /// commit index. Waking a leader that is already active restarts its idle period.
    pub(crate) fn wake_groups_with(&self, peer: NodeId) {
        for group in self.groups.all() {
            if is_planted(Bug::QuiescedAfterRestart) && !(group.is_quiesced() && group.is_leader())
            {
                continue;
            }
            let membership = group.server_metrics.borrow_watched().membership_config.clone();
            let is_member = membership.nodes().any(|(id, _)| node_of(*id) == peer);
            if is_member && group.is_leader() || group.leader() == Some(peer) {
                group.start_timers();
            }
        }
    }

    /// Handles a vote request from `candidate`, which no longer hears the leader.
    ///
    /// A leader wakes at once. A follower would time out as soon as it wakes, so it first gives the
    /// leader or the candidate time to send an append. A candidate that cannot receive wakes no replica:
    /// it would never stop asking.
    pub(crate) fn wake_for_candidate(&self, group: &Arc<Group>, candidate: NodeId) {
        if !group.is_quiesced()
            || !self.peers.is_connected_to(candidate)
            || is_planted(Bug::QuiescedAfterRestart)
        {
            return;
        }
        if group.is_leader() {
            probe!("raft: quiesced leader woken by a candidate");
            return group.start_timers();
        }
        let delay = Duration::from_millis(self.options.election_min_ms);
        let group = Arc::downgrade(group);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            if let Some(group) = group.upgrade() {
                group.wake_by_leader();
            }
        });
    }

    /// Quiesces a follower at its leader's request, if it has applied the leader's whole log and
    /// knows that the log is committed. After a restart only an append tells it so.
    pub(crate) fn handle_quiesce(&self, from: NodeId, range: RangeId, quiesce: &wire::Quiesce) {
        let Some(group) = self.groups.get(range) else {
            return;
        };
        let metrics = group.metrics();
        let last = quiesce.last.unwrap_or_default();
        let is_last = |id: Option<LogId>| id.is_some_and(|id| id.index == last.index);
        let is_caught_up = metrics.current_leader.map(node_of) == Some(from)
            && metrics.current_term == quiesce.term
            && metrics.last_log_index == Some(last.index)
            && is_last(metrics.last_applied)
            && (is_last(metrics.cluster_committed) || is_planted(Bug::QuiescedAfterRestart));
        drop(metrics);
        if is_caught_up {
            group.stop_timers(quiesce.term);
        }
    }

    /// The message with which a leader quiesces its group; `None` if the group must stay active.
    pub(crate) fn quiesce_message(&self, group: &Group) -> Option<wire::Quiesce> {
        if group.is_transferring() {
            return None;
        }
        let metrics = group.metrics();
        let (last, applied) = (metrics.last_log_index?, metrics.last_applied?);
        let (matched, heartbeats) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
        // The match index alone may date from before the follower restarted.
        let is_caught_up = |id: &u64| {
            let heartbeat = heartbeats.get(id).copied().flatten();
            let age_max = group.scaled_timeout(HEARTBEAT_AGE_MAX);
            matched.get(id).copied().flatten().map(|id| id.index) == Some(last)
                && (heartbeat.is_some_and(|at| at.into_inner().0.elapsed() < age_max)
                    || is_planted(Bug::QuiescedAfterRestart))
                && self.peers.is_connected_to(node_of(*id))
        };
        let voters = metrics.membership_config.voter_ids();
        let mut followers = voters.filter(|id| *id != group.id);
        let is_ready = applied.index == last && followers.all(|id| is_caught_up(&id));
        is_ready.then_some(wire::Quiesce {
            term: metrics.current_term,
            last: Some(wire::LogId { term: log_id_term(&applied), index: last }),
        })
    }

    /// Asks the followers of `group` to quiesce. A follower that misses the message times out, and its
    /// vote request wakes the leader.
    pub(crate) fn send_quiesce(&self, group: &Group, quiesce: wire::Quiesce) {
        for peer in group.raft.voter_ids().filter(|id| *id != group.id) {
            let body = Body::Quiesce(quiesce);
            let _ = self.calls.notify(node_of(peer), Class::Control, group.range.0, body);
        }
    }
}
