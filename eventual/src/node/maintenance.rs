//! The background task that flushes a node's replicas, builds their Merkle trees and removes expired data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::Task;
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use tokio::task::AbortHandle;

use super::{Inner, settle_all};
use crate::anti_entropy::hinted_handoff::HintedHandoff;
use crate::anti_entropy::repair::Repairer;
use crate::error::EventualError;
use crate::replica::Replica;

/// Pause between maintenance rounds.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(200);
/// Most expiry batches per replica in one round. Later rounds remove the rest.
const EXPIRE_STEPS_MAX: usize = 16;

/// Starts the task.
pub(super) fn start(inner: &Arc<Inner>) -> AbortHandle {
    let weak = Arc::downgrade(inner);
    let task = tokio::spawn(async move {
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let Some(inner) = weak.upgrade() else { return };
            inner.run_maintenance().await;
        }
    });
    task.abort_handle()
}

impl Inner {
    /// Runs one round of periodic maintenance.
    async fn run_maintenance(&self) {
        self.complete_inheritances();
        self.transfers.drop_idle();
        self.forget_decided_amounts();
        self.expire_attempts();
        for replica in self.replicas_including_ended() {
            // Every memtable counts against all writes, and a partition can keep that of an ended range indefinitely.
            replica.flush_if_due();
            if self.has_ended(replica.range) {
                continue;
            }
            self.unshare_counter(&replica);
            replica.purge_wal();
            let maintained = settle_all(&replica).await;
            self.record_task(Task::EventualMaintenance, replica.range, &maintained);
            if let Err(error) = maintained {
                tracing::error!(range = %replica.range, %error, "replica maintenance failed");
            }
            self.build_tree(&replica).await;
            if replica.is_copy() {
                continue;
            }
            let expired = self.expire(&replica).await;
            self.record_task(Task::Expiry, replica.range, &expired);
            if let Err(error) = expired {
                tracing::error!(range = %replica.range, %error, "failed to remove expired values");
            }
            if let Ok(placement) = self.placement(replica.range) {
                HintedHandoff::new(self).sweep_hints(&replica, &placement);
            }
        }
        let hint_bytes = self.hint_bytes();
        let is_full = hint_bytes > self.options.hints_max_bytes;
        self.were_hints_full.store(is_full, Ordering::Relaxed);
        metrics::gauge!("quorate_hint_bytes").set(hint_bytes as f64);
        metrics::gauge!("quorate_repair_lag_seconds")
            .set(Repairer::new(self).repair_lag().as_secs_f64());
    }

    /// Finishes building a replica's Merkle tree.
    async fn build_tree(&self, replica: &Replica) {
        loop {
            match replica.build_tree_step() {
                Ok(false) => break,
                Ok(true) => tokio::task::yield_now().await,
                Err(error) => {
                    tracing::error!(range = %replica.range, %error, "failed to build Merkle tree");
                    break;
                }
            }
        }
    }

    /// Removes values that have expired on every clock within the offset bound. Reads already hide them.
    async fn expire(&self, replica: &Replica) -> Result<(), EventualError> {
        if !self.peers.clock_is_sound() && !is_planted(Bug::TrustAnyClock) {
            return Ok(());
        }
        let Some(placement) = self.placements.place(replica.range) else {
            return Ok(());
        };
        let mut clock = self.peers.expiry_clock();
        clock.now = clock.now.saturating_sub(CLOCK_OFFSET_MAX);
        for _ in 0..EXPIRE_STEPS_MAX {
            let rule = placement.expiry_rule;
            if !replica.expire_batch(clock.wall(), rule)? && !replica.sweep_expired(clock, rule)? {
                break;
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}

/// Removes values that have expired on every clock within the offset bound. Reads already hide them.
async fn expire(host: &Host, replica: &Replica) -> Result<(), EventualError> {
    if !host.peers.clock_is_sound() && !is_planted(Bug::TrustAnyClock) {
        return Ok(());
    }
    let Some(placement) = host.placements.place(replica.range) else {
        return Ok(());
    };
    let mut clock = host.peers.expiry_clock();
    clock.now = clock.now.saturating_sub(CLOCK_OFFSET_MAX);
    for _ in 0..EXPIRE_STEPS_MAX {
        let rule = placement.expiry_rule;
        if !replica.expire_batch(clock.wall(), rule)? && !replica.sweep_expired(clock, rule)? {
            break;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
