//! Graceful shutdown. Leadership is transferred first to minimize client impact. Then the groups stop, the
//! engine is flushed, and the log is closed.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use quorate_cluster::replica_ids::node_of;
use tokio::time::Instant;

use crate::group::membership::CAUGHT_UP_LAG_ENTRIES_MAX;
use crate::group::{Group, ProposeError};
use crate::node::{Inner, RaftNode};

/// Total time allowed for all leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl RaftNode {
    /// Transfers leadership of all groups to live, caught-up replicas where possible. The node keeps serving.
    /// Returns the number of groups that it led, and how many of them it no longer leads.
    pub fn transfer_leaderships(&self) -> BoxFuture<'_, (usize, usize)> {
        Box::pin(self.transfer_all())
    }

    async fn transfer_all(&self) -> (usize, usize) {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let groups = self.inner.all_groups();
        let transfers = groups.iter().filter(|g| g.is_leader()).map(|group| {
            let inner = self.inner.clone();
            async move {
                inner.transfer_group_leadership(group, deadline).await;
                !group.is_leader()
            }
        });
        let results = futures::future::join_all(transfers).await;
        let transferred = results.iter().filter(|transferred| **transferred).count();
        (results.len(), transferred)
    }

    /// Stops the node immediately, like a crash: no leadership transfers, flushes or responses. This is for
    /// simulations, which cannot kill processes. Disconnect the node's disk and network first.
    #[doc(hidden)]
    pub fn abandon(&self) {
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        for (_, group) in std::mem::take(&mut *self.inner.groups.write()) {
            tokio::spawn(async move {
                // An error means that the core has already stopped, for example because its disk failed.
                let _ = group.raft.shutdown().await;
            });
        }
    }

    /// Stops everything. First call [`RaftNode::transfer_leaderships`] and stop accepting requests.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(&self) {
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        self.inner.save_peer_disks();
        let groups = self.inner.all_groups();
        let stops = groups.iter().map(|group| async move {
            let freeze = |m: &mut crate::consensus::state_machine::RangeMachine| m.freeze();
            let frozen = group
                .raft
                .with_state_machine(move |m| Box::pin(async move { freeze(m) }))
                .await;
            if let Err(error) = frozen {
                tracing::debug!(range = %group.range, %error, "failed to flush on shutdown");
            }
            if let Err(error) = group.raft.shutdown().await {
                tracing::warn!(range = %group.range, %error, "failed to shut down replica");
            }
        });
        futures::future::join_all(stops).await;
        self.inner.groups.write().clear();
        if let Err(error) = self.inner.engine.close().await {
            tracing::warn!(%error, "failed to flush the engine; all writes are still in the log");
        }
        self.inner.log.close().await;
    }
}

impl Inner {
    pub(crate) async fn transfer_group_leadership(&self, group: &Arc<Group>, deadline: Instant) {
        if group.raft.voter_ids().all(|id| id == group.id) {
            return;
        }
        group.wake();
        while group.is_leader() && Instant::now() < deadline {
            let Some(target) = self.pick_transfer_target(group) else {
                tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
                continue;
            };
            let election_timeout = Duration::from_millis(self.options.election_max_ms);
            let attempt_deadline = Instant::now() + group.pace.stretched(election_timeout);
            let result = group
                .transfer_to_member(target, attempt_deadline.min(deadline))
                .await;
            if result == Err(ProposeError::Stopped) {
                return;
            }
        }
    }

    /// Picks the reachable voter with the highest match index. Voters that reach a quorum are preferred, then
    /// those with a healthy disk, then those that keep up in apply, then those in this region that are nearly
    /// caught up.
    fn pick_transfer_target(&self, group: &Arc<Group>) -> Option<u64> {
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let last = metrics.last_log_index.unwrap_or(0);
        let voters: Vec<u64> = group.raft.voter_ids().collect();
        replication
            .iter()
            .filter(|(id, _)| **id != group.id && voters.contains(id))
            .filter(|(id, _)| self.is_connected_to(node_of(**id)))
            .filter_map(|(id, matched)| matched.as_ref().map(|m| (m.index, *id)))
            .max_by_key(|(index, id)| {
                let is_near = self.distances.round_trip_to(node_of(*id)).is_zero();
                let has_fast_disk =
                    !self.is_disk_slow(node_of(*id)) && !self.is_disk_full(node_of(*id));
                (
                    self.can_lead(group, node_of(*id)),
                    has_fast_disk,
                    !group.may_lag_in_apply(node_of(*id)),
                    is_near && index + CAUGHT_UP_LAG_ENTRIES_MAX >= last,
                    *index,
                    *id,
                )
            })
            .map(|(_, id)| id)
    }
}
