//! The end of a replica move, when the former primary has left and the new one is not filled yet. The range then
//! lacks one primary, so requests that need it start the last comparisons at once and wait for them.
//!
//! Not here: when a replica counts as filled (`replica_moves`).

use std::sync::Arc;
use std::time::Duration;

use quorate_types::{NodeId, RangeId};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::repair::Repairer;
use crate::dependencies::RangePlacement;
use crate::node::Inner;
use crate::replica::Replica;

/// Interval at which a request asks the primaries again, and shortest pause between rounds of comparisons.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// Longest time that a request waits for a new primary.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Starts the task that fills new primaries on demand. Periodic repair may be busy with other ranges.
pub(crate) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let (weak, demand) = (Arc::downgrade(inner), inner.move_state.demand.clone());
    let task = tokio::spawn(async move {
        loop {
            demand.notified().await;
            let Some(inner) = weak.upgrade() else { return };
            let started = Instant::now();
            for replica in inner.active_replicas() {
                inner.take_over(&replica).await;
            }
            drop(inner);
            sleep(started.elapsed().clamp(RETRY_INTERVAL, WAIT_MAX)).await;
        }
    });
    task.abort_handle()
}

impl Inner {
    fn are_reachable(&self, nodes: &[NodeId]) -> bool {
        nodes.iter().all(|node| self.can_reach(*node))
    }

    fn can_take_over(&self, replica: &Replica, placement: &RangePlacement) -> bool {
        (!placement.leaving.is_empty() || placement.change.filling == Some(self.node))
            && placement.holders.is_primary(self.node)
            && self.are_reachable(&placement.leaving)
            && !replica.is_filled()
    }

    async fn take_over(&self, replica: &Arc<Replica>) {
        let Ok(placement) = self.placement(replica.range) else {
            return;
        };
        for node in placement.leaving.iter().chain(&placement.holders.primaries) {
            if *node != self.node && self.can_take_over(replica, &placement) {
                Repairer::new(self).compare(replica, *node).await;
            }
        }
    }

    /// Starts the last comparisons if the local replica is a new primary.
    pub(crate) fn request_takeover(&self, replica: &Replica, placement: &RangePlacement) {
        if self.can_take_over(replica, placement) {
            self.move_state.demand.notify_one();
        }
    }

    /// Pauses a request for which too few primaries have responded, if a move can explain that and no node has
    /// failed. Returns whether it should try again. It waits for at most half of its time.
    pub(crate) async fn await_takeover(
        &self,
        range: RangeId,
        started: Instant,
        deadline: Instant,
    ) -> bool {
        let (Ok(placement), Ok(replica)) = (self.placement(range), self.replica(range)) else {
            return false;
        };
        self.request_takeover(&replica, &placement);
        // This node's catalog may be older than that of the former primary.
        let should_wait = placement.change.is_pending
            && self.are_reachable(&placement.holders.primaries)
            && self.are_reachable(&placement.leaving)
            && started.elapsed() + RETRY_INTERVAL < WAIT_MAX.min((deadline - started) / 2);
        if should_wait {
            sleep(RETRY_INTERVAL).await;
        }
        should_wait
    }
}
