//! Graceful shutdown. Leadership is transferred first to minimize client impact. Then the groups stop, the
//! engine is flushed, and the log is closed.

use std::time::Duration;

use quorate_types::boxed_future;
use tokio::time::Instant;

use crate::node::RaftNode;

/// Total time allowed for all leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

impl RaftNode {
    /// Transfers leadership of all groups to live, caught-up replicas where possible. The node keeps serving.
    /// Returns the number of groups that it led, and how many of them it no longer leads.
    #[boxed_future]
    pub async fn transfer_leaderships(&self) -> (usize, usize) {
        let deadline = Instant::now() + TRANSFER_TIMEOUT;
        let groups = self.inner.groups.all();
        let led = Vec::from_iter(groups.iter().filter(|group| group.is_leader()));
        let transfer = |group| self.inner.rebalancer.transfer_group_leadership(group, deadline);
        futures::future::join_all(Vec::from_iter(led.iter().copied().map(transfer))).await;
        (led.len(), led.iter().filter(|group| !group.is_leader()).count())
    }

    /// Stops the node immediately, like a crash: no leadership transfers, flushes or responses. This is for
    /// simulations, which cannot kill processes. Disconnect the node's disk and network first.
    #[doc(hidden)]
    pub fn abandon(&self) {
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        for (_, group) in self.inner.groups.remove_all() {
            tokio::spawn(async move {
                // An error means that the core has already stopped, for example because its disk failed.
                let _ = group.raft.shutdown().await;
            });
        }
    }

    /// Stops everything. First call [`RaftNode::transfer_leaderships`] and stop accepting requests.
    #[boxed_future]
    pub async fn stop(&self) {
        for task in self.inner.tasks.lock().drain(..) {
            task.abort();
        }
        self.inner.save_peer_disks();
        let groups = self.inner.groups.all();
        let stops = groups.iter().map(|group| async move {
            let freeze = |m: &mut crate::consensus::state_machine::RangeMachine| m.freeze();
            let frozen =
                group.raft.with_state_machine(move |m| Box::pin(async move { freeze(m) })).await;
            if let Err(error) = frozen {
                tracing::debug!(range = %group.range, %error, "failed to flush on shutdown");
            }
            group.clone().shut_down().await;
        });
        futures::future::join_all(stops).await;
        self.inner.groups.remove_all();
        if let Err(error) = self.inner.engine.close().await {
            tracing::warn!(%error, "failed to flush the engine; all writes are still in the log");
        }
        self.inner.log.close().await;
    }
}
