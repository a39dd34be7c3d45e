//! Check-quorum, the timeout of a leadership transfer, and progress tracking for one Raft group.
//!
//! A leader that has lost its quorum keeps sending heartbeats, which keeps every follower that receives them
//! from voting. A leader whose transfer request was lost rejects all requests until its term ends, and openraft
//! ends it only if a majority grants the leader a pre-vote. The checks here end both states.
//! They affect liveness only. The node runs them once per node heartbeat on each active group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_cluster::replica_ids::node_of;
use quorate_proto::internal as wire;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, probe};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::network::vote_request_from_wire;
use crate::group::Group;

/// A range that has made no progress for this long is no longer in an ordinary election.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(2);
/// A member ID that no replica has.
const NO_MEMBER: u64 = u64::MAX;

/// State of the checks for one replica.
#[derive(Debug, Default)]
pub(crate) struct Leadership {
    transfer: Mutex<Option<Transfer>>,
    progress: Mutex<Progress>,
    /// Notified of the changes that Raft's metrics do not show; see [`Group::until`].
    pub(super) changed: Notify,
}

/// A leadership transfer that this replica has started.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    term: u64,
    target: u64,
    started: Instant,
}

#[derive(Debug, Default)]
struct Progress {
    /// Index of the last applied entry at the previous check.
    applied: Option<u64>,
    /// Consecutive checks without progress. Counting checks instead of time keeps a pause of the
    /// whole process from looking like a stall.
    stalled_checks: u32,
    /// How many of them had passed when the replica last lacked a healthy quorum.
    explained_checks: u32,
}

impl Group {
    /// Whether this replica has made no progress for longer than an election takes.
    pub fn is_stalled(&self) -> bool {
        self.stalled_for() >= STALLED_AFTER
    }

    /// How long this replica has had no leader, or has had log entries and applied none of them.
    pub fn stalled_for(&self) -> Duration {
        if self.is_quiesced() {
            return Duration::ZERO;
        }
        HEARTBEAT_INTERVAL * self.leadership.progress.lock().stalled_checks
    }

    /// Whether the nodes for which `counts` is true form a quorum of the voters, in both
    /// configurations during a membership change.
    pub(crate) fn is_quorum(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let membership = self.server_metrics.borrow_watched().membership_config.clone();
        let mut configs = membership.membership().get_joint_config().iter();
        configs.all(|voters| {
            voters.iter().filter(|id| counts(node_of(**id))).count() * 2 > voters.len()
        })
    }

    /// Check-quorum (Ongaro's dissertation, 6.2): a leader sends no appends while it is not
    /// connected to a quorum, so that its followers time out and elect another leader.
    ///
    /// The leader keeps its term. If the partition ends before an election, it simply resumes.
    /// A follower notes that its leader is unreachable, so that reads go to another replica at once.
    pub(crate) fn check_quorum(&self, is_connected: impl Fn(NodeId) -> bool) {
        let lost = self.leader().filter(|leader| !is_connected(*leader));
        let unreachable_leader = &self.replication.unreachable_leader;
        unreachable_leader.store(lost.map_or(0, |leader| leader.0), Ordering::Relaxed);
        let is_muted = self.is_leader()
            && !self.is_quorum(is_connected)
            && !self.is_acknowledged()
            && !is_planted(Bug::NoCheckQuorum);
        if self.replication.is_muted.swap(is_muted, Ordering::Relaxed) != is_muted {
            if is_muted {
                probe!("raft: leader without a quorum muted");
            }
            tracing::debug!(range = %self.range, is_muted, "check-quorum changed");
            self.leadership.changed.notify_waiters();
        }
    }

    /// Whether this replica is the leader, and check-quorum has not muted it.
    pub(super) fn can_commit(&self) -> bool {
        self.is_leader() && !self.replication.is_muted.load(Ordering::Relaxed)
    }

    /// Records that this replica has refused the entries of the leader of `term`, because its disk is stalled.
    pub(crate) fn record_refusal(&self, term: u64) {
        self.refused_term.fetch_max(term, Ordering::Relaxed);
        self.leadership.changed.notify_waiters();
    }

    /// Returns once this replica has refused a leader after the one of `refused_term`, and has thereby lost its own
    /// leadership. It cannot learn the results of its proposals then.
    pub(super) async fn await_refused_successor(&self, refused_term: u64) {
        loop {
            // Created before the check, so that no notification is missed.
            let notified = self.leadership.changed.notified();
            if self.refused_term.load(Ordering::Relaxed) > refused_term && !self.is_leader() {
                return;
            }
            notified.await;
        }
    }

    /// Whether a quorum has acknowledged an append within the election timeout.
    fn is_acknowledged(&self) -> bool {
        let acknowledged = self.metrics().last_quorum_acked;
        acknowledged.is_some_and(|at| at.into_inner().0.elapsed() < self.election_timeout())
    }

    pub(crate) fn election_timeout(&self) -> Duration {
        let configured = Duration::from_millis(self.raft.config().election_timeout_max);
        self.pace.stretched(configured)
    }

    /// Starts the timeout of a leadership transfer to the member `target`. Further attempts in the
    /// same term do not extend it.
    pub(super) fn start_transfer(&self, target: u64) {
        if is_planted(Bug::TransferWithoutTimeout) {
            return;
        }
        self.start_timers();
        let Some(term) = self.leader_term() else {
            return;
        };
        let mut transfer = self.leadership.transfer.lock();
        let earlier = transfer.filter(|earlier| earlier.term == term);
        let started = earlier.map_or_else(Instant::now, |earlier| earlier.started);
        *transfer = Some(Transfer { term, target, started });
        self.yield_to_transfer(term, target);
    }

    /// Keeps this replica from campaigning while `target`, the successor to the leader of `term`, waits for its disk.
    pub(crate) fn yield_to_transfer(&self, term: u64, target: u64) {
        if target != self.id {
            let margin = self.network.sync_times.margin(node_of(target));
            self.replication.tiebreak.yield_to_rival(term + 1, margin);
        }
    }

    /// Whether a leadership transfer from this replica is in progress.
    pub(crate) fn is_transferring(&self) -> bool {
        self.leadership.transfer.lock().is_some()
    }

    /// Steps down if a leadership transfer has not ended this leader's term in time.
    pub(crate) fn check_transfer(&self) {
        if is_planted(Bug::TransferWithoutTimeout) {
            // openraft's own timeout of a transfer is the leader's election timer.
            let may_campaign = !self.is_leader() && !self.is_quiesced();
            self.raft.runtime_config().elect(may_campaign);
        }
        let mut transfer = self.leadership.transfer.lock();
        let Some(started) = *transfer else { return };
        let margin =
            self.pace.rpc_margin() + self.network.sync_times.margin(node_of(started.target));
        if self.leader_term() != Some(started.term) {
            *transfer = None;
        } else if started.started.elapsed() >= self.election_timeout() + margin {
            probe!("raft: leadership transfer timed out");
            *transfer = None;
            self.step_down(started);
        }
    }

    /// openraft cannot cancel a transfer, so the leader spends its vote of the next term on
    /// [`NO_MEMBER`] and becomes a follower. A vote for a real member would be unsafe to spread:
    /// openraft panics if a leader learns of a later vote for itself.
    fn step_down(&self, transfer: Transfer) {
        tracing::info!(range = %self.range, target = %node_of(transfer.target), "leadership transfer timed out, stepping down");
        let request = wire::VoteRequest {
            vote: Some(wire::Vote { term: transfer.term + 1, node: NO_MEMBER, committed: false }),
            last: Some(wire::LogId { term: transfer.term, index: u64::MAX }),
            leadership_transfer: true,
            pre_vote: false,
        };
        let request = vote_request_from_wire(&request, &self.stored_vote());
        let raft = self.raft.clone();
        tokio::spawn(async move {
            // Fails only if the replica has stopped, which also ends its leadership.
            let _ = raft.vote(request).await;
        });
    }

    /// Updates [`Group::stalled_for`]. A leader that is unreachable or has no quorum counts as no leader.
    /// `is_catching_up`: the replica is receiving a snapshot from a leader that commits.
    pub(crate) fn check_progress(&self, leader_lacks_quorum: bool, is_catching_up: bool) {
        let metrics = self.metrics();
        let applied = metrics.last_applied.map(|id| id.index);
        let is_waiting = leader_lacks_quorum
            || metrics.current_leader.is_none()
            || metrics.last_log_index > applied && !is_catching_up;
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == self.id);
        drop(metrics);
        let mut progress = self.leadership.progress.lock();
        let is_stalled = is_voter && is_waiting && applied == progress.applied && !self.has_ended();
        if is_stalled {
            progress.stalled_checks = progress.stalled_checks.saturating_add(1);
        } else {
            *progress = Progress { applied, ..Progress::default() };
        }
    }

    /// The part of [`Group::stalled_for`] since `has_quorum` was last false. Call it after each progress check.
    pub(crate) fn stalled_with_quorum_for(&self, has_quorum: impl FnOnce() -> bool) -> Duration {
        if self.stalled_for().is_zero() {
            return Duration::ZERO;
        }
        let has_quorum = has_quorum();
        let mut progress = self.leadership.progress.lock();
        if !has_quorum {
            progress.explained_checks = progress.stalled_checks;
        }
        HEARTBEAT_INTERVAL * (progress.stalled_checks - progress.explained_checks)
    }

    /// Makes a quiesced follower verify that its leader still leads, and restart its election timer
    /// if not. Called when a request has found no replica that serves it.
    pub fn probe_leader(self: &Arc<Self>) {
        if !self.is_quiesced() || is_planted(Bug::TransferWithoutTimeout) {
            return;
        }
        let group = self.clone();
        tokio::spawn(async move {
            if group.read_rounds.join().await.is_err() {
                group.start_timers();
            }
        });
    }
}
