//! Membership changes. The leader adds a new replica as a learner, and promotes it once it has caught up.
//!
//! Each step is a log entry, so a majority of the current voters commits it, and a new leader continues where
//! the old one stopped. Disk replacement is automatic: if a node's disk differs from the voter's, the replica
//! on the new disk replaces the old one.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::ChangeMembers;
use openraft::impls::EmptyNode;
use openraft::raft::Precondition;
use quorate_cluster::replica_ids::node_of;
use quorate_types::{NodeId, probe};

use crate::consensus::types::{Consensus, log_id_term};
use crate::group::Group;

/// Maximum number of entries by which a replica may lag and still be a candidate for leadership.
pub(crate) const CAUGHT_UP_LAG_ENTRIES_MAX: u64 = 1_000;

impl Group {
    /// Changes the voters in the background. A change in progress to a different set is abandoned.
    pub(crate) fn start_membership_change(self: &Arc<Self>, desired: BTreeSet<u64>) {
        let before = self.new_voters.lock().replace(desired);
        if before.is_some() {
            return self.leadership.changed.notify_waiters();
        }
        let group = self.clone();
        tokio::spawn(async move {
            let range = group.range;
            let desired_voters = || group.new_voters.lock().clone();
            while let Some(desired) = desired_voters() {
                tracing::info!(%range, ?desired, "changing voters");
                match group.change_voters(&desired).await {
                    Ok(()) => tracing::info!(%range, ?desired, "changed voters"),
                    Err(problem) => tracing::warn!(%range, problem, "failed to change voters"),
                }
                // Finish, unless the target has changed meanwhile.
                let mut new = group.new_voters.lock();
                if *new == Some(desired) {
                    *new = None;
                }
            }
        });
    }

    /// Keeps replicating to non-voters that the catalog lists: they are about to be promoted, or are still
    /// handing off data.
    pub(crate) fn keep_learners(&self, is_known: impl Fn(u64) -> bool) {
        let members = self.raft.voter_ids().chain(self.raft.learner_ids());
        *self.kept_learners.lock() = members.filter(|id| is_known(*id)).collect();
    }

    /// Learners that are no longer needed.
    fn unneeded_learners(&self) -> BTreeSet<u64> {
        let kept = self.kept_learners.lock();
        let learners = self.raft.learner_ids();
        learners.filter(|id| !kept.contains(id)).collect()
    }

    /// Whether there are unneeded learners, and no change in progress that would remove them.
    pub(crate) fn has_unneeded_learners(&self) -> bool {
        !self.unneeded_learners().is_empty() && self.new_voters.lock().is_none()
    }

    /// Whether a member is not a voter, and no membership change is in progress.
    pub(crate) fn is_stable_non_voter(&self, id: u64) -> bool {
        let (voters, is_joint) = self.next_voters();
        !is_joint && !voters.contains(&id) && self.new_voters.lock().is_none()
    }

    /// Whether this replica is running a membership change.
    pub(crate) fn is_changing_voters(&self) -> bool {
        self.new_voters.lock().is_some()
    }

    /// Returns the voters, and whether the group is in joint consensus. If it is, the voters are the new set.
    pub(crate) fn next_voters(&self) -> (BTreeSet<u64>, bool) {
        let metrics = self.metrics();
        let sets = metrics.membership_config.membership().get_joint_config();
        (sets.last().cloned().unwrap_or_default(), sets.len() > 1)
    }

    /// Whether a member votes in the committed configuration. A joint one still needs the outgoing voters, so
    /// the incoming ones do not count yet.
    pub(crate) fn is_committed_voter(&self, id: u64) -> bool {
        let metrics = self.metrics();
        let configs = metrics.committed_membership_config.get_joint_config();
        !configs.is_empty() && configs.iter().all(|voters| voters.contains(&id))
    }

    /// Whether exactly these voters form the committed configuration.
    pub(crate) fn has_voters(&self, desired: &BTreeSet<u64>) -> bool {
        let metrics = self.metrics();
        let effective = &metrics.membership_config;
        let committed = &metrics.committed_membership_config;
        let voters: BTreeSet<u64> = effective.voter_ids().collect();
        effective.log_id() == committed.log_id()
            && effective.get_joint_config().len() == 1
            && voters == *desired
    }

    /// Waits until this leader has committed an entry in its own term, and returns a precondition on that
    /// term.
    ///
    /// Until then, a change started by an earlier leader may be committed elsewhere. openraft does not check
    /// this, so two leaders could end up with disjoint majorities.
    async fn await_own_entry(&self) -> Result<Precondition<Consensus>, String> {
        self.until(|| !self.is_leader() || self.has_own_entry()).await;
        let now = self.metrics();
        match now.last_applied.filter(|id| log_id_term(id) == now.current_term && self.is_leader())
        {
            Some(id) => Ok(Precondition::CommittedLeaderId { committed_leader_id: id.leader_id }),
            None => Err("the leader has not committed an entry in its term yet".to_string()),
        }
    }

    async fn change_voters(&self, desired: &BTreeSet<u64>) -> Result<(), String> {
        let as_leader = self.await_own_entry().await?;
        // Each entry wakes the followers, which would elect another leader if this one sent no heartbeats.
        self.wake();
        let voters: BTreeSet<u64> = self.raft.voter_ids().collect();
        let new: Vec<u64> = desired.difference(&voters).copied().collect();
        // A learner of an abandoned change keeps its replication, which may be in the middle of a snapshot.
        let known = BTreeSet::from_iter(self.raft.voter_ids().chain(self.raft.learner_ids()));
        for id in desired.difference(&known) {
            let added = self.raft.add_learner(*id, EmptyNode::new(), false).await;
            added.map_err(|error| error.to_string())?;
        }
        self.await_catch_up(&new, desired).await?;
        // A removed voter stays a learner while it has data to hand off.
        let retain_as_learners = !self.kept_learners.lock().is_subset(desired);
        let change =
            self.raft.change_membership_if(desired.clone(), retain_as_learners, [as_leader]);
        change.await.map_err(|error| error.to_string())?;
        // This includes learners left over from abandoned changes.
        let unneeded = self.unneeded_learners();
        if unneeded.is_empty() {
            return Ok(());
        }
        self.wake();
        let leave = ChangeMembers::RemoveNodes(unneeded);
        let changed = self.raft.change_membership(leave, false).await;
        changed.map(drop).map_err(|error| error.to_string())
    }

    /// Waits until the new replicas have every entry that the log had at the time of the call.
    async fn await_catch_up(&self, new: &[u64], desired: &BTreeSet<u64>) -> Result<(), String> {
        let (_, target) = self.replication_progress(None);
        let is_behind = || new.iter().any(|id| self.replication_progress(Some(*id)).0 < target);
        let is_superseded = || self.new_voters.lock().as_ref() != Some(desired);
        let is_connected = |id: &u64| self.network.calls.transport().connected(node_of(*id));
        while is_behind() {
            let is_over = || {
                // A quiesced leader would not replicate.
                self.wake();
                !is_behind() || !self.is_leader() || is_superseded()
            };
            match tokio::time::timeout_at(self.step_deadline(), self.until(is_over)).await {
                Ok(false) => return Err("the replica has stopped".to_string()),
                _ if is_superseded() => {
                    return Err("superseded by another membership change".to_string());
                }
                _ if self.is_leader() && new.iter().all(is_connected) => {}
                _ => {
                    probe!("move: catch-up of a new replica abandoned");
                    return Err("the new replica cannot be reached from the leader".to_string());
                }
            }
        }
        Ok(())
    }

    /// Whether a node's replica has a long queue of entries to apply, or may get one because it waits for
    /// flushes. As the leader, it could not serve requests until that queue is empty.
    pub(crate) fn may_lag_in_apply(&self, node: NodeId) -> bool {
        let report = self.replication.report_of(node);
        // A quiesced range gets no new reports, and has had nothing to apply.
        !self.is_quiesced()
            && (super::backpressure::is_behind(report.percent)
                || report.unapplied_entries > CAUGHT_UP_LAG_ENTRIES_MAX)
    }

    /// Whether a node's replica is caught up enough to take over leadership.
    pub(crate) fn is_nearly_caught_up(&self, node: NodeId) -> bool {
        let (matched, last_index) = self.replication_progress(Some(self.member_id(node)));
        matched > 0 && last_index.saturating_sub(matched) <= CAUGHT_UP_LAG_ENTRIES_MAX
    }

    /// Returns a replica's match index and the leader's last log index.
    pub(crate) fn replication_progress(&self, id: Option<u64>) -> (u64, u64) {
        let metrics = self.metrics();
        let replication = metrics.replication.as_ref();
        let matched = id.and_then(|id| replication?.get(&id)?.as_ref());
        let last = metrics.last_log_index.unwrap_or(0);
        (matched.map_or(0, |log_id| log_id.index), last)
    }
}
