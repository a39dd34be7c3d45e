//! Fills a new primary at once if requests are waiting for it (`registry::takeover`).

use std::sync::Arc;

use quorate_types::probe;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use crate::anti_entropy::repair::Repairer;
use crate::dependencies::RangePlacement;
use crate::registry::takeover::{TAKEOVER_INTERVAL, TAKEOVER_WAIT_MAX};
use crate::replica::Replica;

/// Starts the task that fills new primaries on demand. Periodic repair may be busy with other ranges.
pub(crate) fn start(repairer: &Arc<Repairer>) -> AbortHandle {
    let (weak, signals) = (Arc::downgrade(repairer), repairer.host.signals.clone());
    let task = tokio::spawn(async move {
        loop {
            signals.takeover.notified().await;
            let Some(repairer) = weak.upgrade() else { return };
            let started = Instant::now();
            for (replica, placement) in repairer.replicas.placed() {
                repairer.take_over(&replica, &placement).await;
            }
            drop(repairer);
            sleep(started.elapsed().clamp(TAKEOVER_INTERVAL, TAKEOVER_WAIT_MAX)).await;
        }
    });
    task.abort_handle()
}

impl Repairer {
    async fn take_over(&self, replica: &Arc<Replica>, placement: &RangePlacement) {
        for node in placement.predecessors().chain(&placement.holders.primaries) {
            if *node != self.host.node && self.replicas.can_take_over(replica, placement) {
                probe!("move: fill hastened by a request");
                self.compare(replica, *node, false).await;
            }
        }
    }
}
