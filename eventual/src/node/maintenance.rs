//! The background task that flushes a node's replicas, builds their Merkle trees and removes expired data.

use std::sync::Arc;

use bytes::Bytes;
use quorate_types::Task;
use quorate_types::causal::{ExpiryRule, KeyState};
use quorate_types::limits::CLOCK_OFFSET_MAX;
use quorate_types::planted::{Bug, is_planted};
use tokio::task::AbortHandle;

use crate::anti_entropy::retire_incarnations::DotCloser;
use crate::error::EventualError;
use crate::host::Host;
use crate::node::{Components, EventualNode};
use crate::replica::{Phase, Replica};
use crate::signals::Saturation;
use crate::timing::ROUND_INTERVAL;

/// Most expiry batches per replica in one round. Later rounds remove the rest.
const EXPIRE_STEPS_MAX: usize = 16;

/// Most keys with retried writes that one round reads.
const SUSPECTS_PER_ROUND: usize = 256;

/// Starts the task.
pub(super) fn start(node: &EventualNode) -> AbortHandle {
    let weak = node.downgrade();
    let task = tokio::spawn(async move {
        let (mut next_suspect, mut epoch) = (Bytes::new(), 0);
        for round in 0_u64.. {
            quorate_timers::next_round(ROUND_INTERVAL).await;
            let Some(node) = weak.upgrade() else { return };
            let Components { host, replicas, .. } = &*node.parts;
            replicas.complete_inheritances();
            // A new catalog can give work to any idle replica.
            let current = host.placements.epoch();
            let is_new = std::mem::replace(&mut epoch, current) != current;
            let due = if is_new { replicas.including_ended() } else { replicas.due(round) };
            node.run_maintenance(due, &mut next_suspect).await;
        }
    });
    task.abort_handle()
}

impl EventualNode {
    /// Where the gateway records that requests saturate this node's CPU.
    pub fn saturation(&self) -> Arc<Saturation> {
        self.parts.host.signals.saturation.clone()
    }

    /// Runs one round of periodic maintenance.
    async fn run_maintenance(&self, due: Vec<Arc<Replica>>, next_suspect: &mut Bytes) {
        let Components { host, transport, replicas, writer, handoff, repairer, closer, .. } =
            &*self.parts;
        transport.drop_idle();
        writer.forget_decided_amounts();
        self.maintain_attempts(next_suspect);
        let mut needs_succession = false;
        for replica in due {
            let placement = host.placements.place(replica.range);
            let phase = replica.record_phase(placement.as_deref());
            needs_succession |= phase != Phase::Serving;
            replica.update_idle(phase);
            // Every memtable counts against all writes, and a partition can keep that of an ended range indefinitely.
            replica.flush_if_due();
            if host.has_ended(replica.range) {
                continue;
            }
            replicas.unshare_counter(&replica);
            writer.resume_in_transit(&replica);
            replica.purge_wal();
            let maintained = replica.settle_all().await;
            host.record_task(Task::EventualMaintenance, replica.range, &maintained);
            if let Err(error) = maintained {
                tracing::error!(range = %replica.range, %error, "replica maintenance failed");
            }
            build_tree(&replica).await;
            if replica.is_copy() {
                continue;
            }
            let expired = expire(host, closer, &replica).await;
            host.record_task(Task::Expiry, replica.range, &expired);
            if let Err(error) = expired {
                tracing::error!(range = %replica.range, %error, "failed to remove expired values");
            }
            handoff.delete_delivered_hints(&replica).await;
            if let Ok(placement) = host.placement(replica.range) {
                handoff.sweep_hints(&replica, &placement);
                if placement.is_log_first()
                    && replica.has_inherited()
                    && let Err(error) = replica.lower_mark_if_quiet()
                {
                    tracing::debug!(range = %replica.range, %error, "failed to check the overlay");
                }
            }
        }
        if needs_succession {
            host.signals.succession.notify_one();
        }
        let hint_bytes = replicas.refresh_hint_bytes();
        metrics::gauge!("quorate_hint_bytes").set(hint_bytes as f64);
        metrics::gauge!("quorate_repair_lag_seconds").set(repairer.repair_lag().as_secs_f64());
    }

    /// Saves and expires the attempts of writes, and removes outdated copies from the keys after `next_suspect`.
    fn maintain_attempts(&self, next_suspect: &mut Bytes) {
        let Components { host, retries, replicas, .. } = &*self.parts;
        let attempts = &retries.attempts;
        // Each range has all nodes as its primaries or stand-ins. An unreachable one may have another attempt.
        let holders = host.placements.any();
        let mut nodes = holders.iter().flat_map(|it| it.holders.members());
        let has_space = host.peers.has_disk_space(false);
        let are_all_reachable = nodes.all(|node| host.can_reach(*node));
        attempts.maintain(has_space, are_all_reachable);
        if are_all_reachable {
            retries.expire_results();
        }
        if !has_space {
            attempts.purge_journal();
        }
        let suspects = attempts.suspects(next_suspect, SUSPECTS_PER_ROUND);
        *next_suspect = suspects.get(SUSPECTS_PER_ROUND - 1).cloned().unwrap_or_default();
        for key in suspects {
            let range = host.placements.range_of(&key);
            let placement = range.and_then(|range| host.placements.place(range));
            match range.filter(|_| placement.is_some_and(|it| it.holders.is_primary(host.node))) {
                Some(range) => {
                    replicas.get(range).into_iter().for_each(|it| it.check_suspect(&key))
                }
                None => attempts.clear_suspect(&key, &KeyState::default()),
            }
        }
    }
}

/// Finishes building a replica's Merkle tree.
async fn build_tree(replica: &Replica) {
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
async fn expire(host: &Host, closer: &DotCloser, replica: &Replica) -> Result<(), EventualError> {
    if !host.peers.clock_is_sound() && !is_planted(Bug::TrustAnyClock) {
        return Ok(());
    }
    let Some(placement) = host.placements.place(replica.range) else {
        return Ok(());
    };
    let mut clock = host.peers.expiry_clock();
    clock.now = clock.now.saturating_sub(CLOCK_OFFSET_MAX);
    let clock = closer.removal_clock(replica.range, placement.policy, clock);
    for _ in 0..EXPIRE_STEPS_MAX {
        let rule = ExpiryRule::of(placement.policy);
        if !replica.expire_batch(clock.wall(), rule)? && !replica.sweep_expired(clock, rule)? {
            break;
        }
        tokio::task::yield_now().await;
    }
    Ok(())
}
