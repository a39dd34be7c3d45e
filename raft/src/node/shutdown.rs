//! Graceful shutdown. Leadership is transferred first to minimize client impact. Then the groups stop, the
//! engine is flushed, and the log is closed.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use quorate_cluster::replica_ids::node_of;
use tokio::time::Instant;

use crate::group::voters::NEARLY_ENTRIES;
use crate::group::{Group, ProposeError};
use crate::node::{Inner, RaftNode};

/// Total time allowed for all leadership transfers.
const HAND_OVER_MAX: Duration = Duration::from_secs(3);
const HAND_OVER_POLL: Duration = Duration::from_millis(2);

impl RaftNode {
    /// Transfers leadership of all groups to live, caught-up replicas where possible. The node keeps serving.
    /// Returns the number of groups that it led, and how many of them it no longer leads.
    pub fn hand_over(&self) -> BoxFuture<'_, (usize, usize)> {
        Box::pin(self.hand_over_all())
    }

    async fn hand_over_all(&self) -> (usize, usize) {
        let deadline = Instant::now() + HAND_OVER_MAX;
        let groups = self.inner.all_groups();
        let hand_overs = groups.iter().filter(|g| g.is_leader()).map(|group| {
            let inner = self.inner.clone();
            async move {
                inner.hand_over_group(group, deadline).await;
                !group.is_leader()
            }
        });
        let handed_over = futures::future::join_all(hand_overs).await;
        let gone = handed_over.iter().filter(|gone| **gone).count();
        (handed_over.len(), gone)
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

    /// Stops everything. First call [`RaftNode::hand_over`] and stop accepting requests.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(&self) {
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        self.inner.save_met_disks();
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
    pub(crate) async fn hand_over_group(&self, group: &Arc<Group>, deadline: Instant) {
        if group.raft.voter_ids().all(|id| id == group.id) {
            return;
        }
        group.wake();
        while group.is_leader() && Instant::now() < deadline {
            let Some(target) = self.successor(group) else {
                tokio::time::sleep(HAND_OVER_POLL).await;
                continue;
            };
            let usual = Duration::from_millis(self.options.election_max_ms);
            let patience = Instant::now() + group.pace.stretched(usual);
            let handed = group.hand_to(target, patience.min(deadline)).await;
            if handed == Err(ProposeError::Stopped) {
                return;
            }
        }
    }

    /// Picks the reachable voter with the highest match index. Voters with a healthy disk are preferred, then
    /// those in this region that are nearly caught up.
    fn successor(&self, group: &Arc<Group>) -> Option<u64> {
        let metrics = group.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let last = metrics.last_log_index.unwrap_or(0);
        let voters: Vec<u64> = group.raft.voter_ids().collect();
        replication
            .iter()
            .filter(|(id, _)| **id != group.id && voters.contains(id))
            .filter(|(id, _)| self.reaches(node_of(**id)))
            .filter_map(|(id, matched)| matched.as_ref().map(|m| (m.index, *id)))
            .max_by_key(|(index, id)| {
                let is_near = self.distances.to(node_of(*id)).is_zero();
                let has_fast_disk = !self.is_disk_slow(node_of(*id));
                (
                    has_fast_disk,
                    is_near && index + NEARLY_ENTRIES >= last,
                    *index,
                    *id,
                )
            })
            .map(|(_, id)| id)
    }
}
