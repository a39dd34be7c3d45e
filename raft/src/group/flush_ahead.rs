//! Flushes a range's data ahead of a split or merge.
//!
//! Each replica flushes the rest when it applies the range's end. The keys are unavailable until a majority
//! has done so, so the leader proposes the end only when a majority has little left, and no large flush of
//! another range occupies its engine file. Most of a small flush's time goes to random reads, so each replica
//! also performs those as the writes arrive.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_storage::engine::EngineError;
use quorate_types::NodeId;
use tokio::time::{Instant, timeout};

use crate::consensus::network::ReplicaBacklog;
use crate::consensus::state_machine::FOLLOWER_MEMORY_PERCENT_MAX;
use crate::group::Group;
use crate::group::membership::CAUGHT_UP_LAG_ENTRIES_MAX;

/// A range with more unflushed bytes than this flushes before it ends, for at most the time below.
const FLUSH_AHEAD_BYTES: usize = 512 << 10;
const FLUSH_AHEAD_MAX: Duration = Duration::from_secs(2);
const FLUSH_AHEAD_PAUSE: Duration = Duration::from_millis(25);
/// Prefetching stops after this many pauses, unless it is requested again.
const PREFETCH_ROUNDS: usize = 16;
/// If more than this is still unflushed then, the range throttles its writers, for at most the time below.
const DRAIN_BYTES: usize = 1 << 20;
const DRAIN_MAX: Duration = Duration::from_secs(60);
/// Longest wait of a drained range for the flushes of other ranges in its file, which may never pause.
const BUSY_FILE_WAIT_MAX: Duration = Duration::from_secs(15);

/// Decides when a range can end without making its keys unavailable for long.
#[derive(Default)]
struct EndCondition {
    /// When the leader and a majority first had little of their own left.
    drained_at: Option<Instant>,
}

impl EndCondition {
    /// Whether the leader and `required` of the `followers` are ready.
    fn is_met(
        &mut self,
        leader: ReplicaBacklog,
        followers: &[ReplicaBacklog],
        required: usize,
    ) -> bool {
        let has_majority = |flushing_bytes_max| {
            let is_ready = |report: &ReplicaBacklog| {
                report.range_bytes <= DRAIN_BYTES as u64
                    && report.unapplied_entries <= CAUGHT_UP_LAG_ENTRIES_MAX
                    && report.flushing_bytes <= flushing_bytes_max
            };
            is_ready(&leader) && followers.iter().filter(|it| is_ready(it)).count() >= required
        };
        if !has_majority(u64::MAX) {
            return false;
        }
        let drained_at = self.drained_at.get_or_insert_with(Instant::now);
        has_majority(DRAIN_BYTES as u64) || drained_at.elapsed() >= BUSY_FILE_WAIT_MAX
    }
}

impl Group {
    /// Makes this replica flush until little data is left, and prefetch for the final flush.
    /// Call this repeatedly while the range's end is pending.
    pub(crate) fn flush_ahead(self: &Arc<Self>) {
        if self.has_ended() {
            return;
        }
        let rounds = &self.split_state.prefetch_rounds;
        if rounds.swap(PREFETCH_ROUNDS, Ordering::Relaxed) == 0 {
            tokio::spawn(self.clone().prefetch_and_flush());
        }
    }

    async fn prefetch_and_flush(self: Arc<Self>) {
        let rounds = &self.split_state.prefetch_rounds;
        loop {
            // An I/O error also fails the engine, which stops the node. Others recur in the final flush.
            if let Err(error) = self.table().prefetch().await {
                tracing::debug!(range = %self.range, %error, "failed to prefetch for a split");
            }
            self.start_flush();
            if rounds.fetch_sub(1, Ordering::Relaxed) == 1 {
                return;
            }
            tokio::time::sleep(FLUSH_AHEAD_PAUSE).await;
        }
    }

    /// On the leader, waits until it and a majority have little to apply and to flush, for at most 62 s.
    /// `followers` are the other voters. If writers outpace the disks, it slows them down, because they would
    /// otherwise time out during the final flush.
    pub(crate) async fn await_flushed(
        self: &Arc<Self>,
        followers: &[NodeId],
        is_alive: impl Fn(NodeId) -> bool,
    ) {
        let mut condition = EndCondition::default();
        let mut is_drained = || {
            // The last report of a follower that is down says nothing about the majority.
            let live = followers.iter().filter(|node| is_alive(**node));
            let reports: Vec<_> = live.map(|node| self.replication.report_of(*node)).collect();
            let own = ReplicaBacklog {
                range_bytes: self.table().memory_bytes() as u64,
                flushing_bytes: self.table().file_flushing_bytes() as u64,
                ..ReplicaBacklog::default()
            };
            condition.is_met(own, &reports, followers.len().div_ceil(2))
        };
        self.flush_until(FLUSH_AHEAD_MAX, || self.is_flushed_enough() && is_drained()).await;
        if is_drained() {
            return;
        }
        self.split_state.is_draining.store(true, Ordering::Relaxed);
        self.flush_until(DRAIN_MAX, is_drained).await;
        self.split_state.is_draining.store(false, Ordering::Relaxed);
    }

    fn is_flushed_enough(&self) -> bool {
        let table = self.table();
        // A replica that waits for memory would not apply the range's end.
        let may_apply = || self.is_leader() || !table.must_wait(FOLLOWER_MEMORY_PERCENT_MAX);
        self.has_ended() || table.memory_bytes() < FLUSH_AHEAD_BYTES && may_apply()
    }

    /// Flushes in the background, unless little data is unflushed or such a flush is running.
    fn start_flush(self: &Arc<Self>) {
        if self.is_flushed_enough() || self.split_state.is_flushing.swap(true, Ordering::Relaxed) {
            return;
        }
        let group = self.clone();
        tokio::spawn(async move {
            if let Err(error) = group.freeze_and_flush().await {
                tracing::debug!(range = %group.range, %error, "failed to flush for a split");
            }
            let is_flushing = &group.split_state.is_flushing;
            is_flushing.store(false, Ordering::Relaxed);
        });
    }

    async fn freeze_and_flush(&self) -> Result<(), EngineError> {
        let mut frozen = pin!(self.flush());
        // If memory is full, the apply task freezes nothing more until its earlier data is flushed.
        while timeout(FLUSH_AHEAD_PAUSE, &mut frozen).await.is_err() {
            self.table().flush_urgently().await?;
        }
        self.table().flush_urgently().await
    }

    /// Keeps flushing until `is_done`, the time limit or the loss of leadership.
    async fn flush_until(self: &Arc<Self>, limit: Duration, mut is_done: impl FnMut() -> bool) {
        let until = Instant::now() + limit;
        while self.is_leader() && !is_done() && Instant::now() < until {
            self.flush_ahead();
            tokio::time::sleep(FLUSH_AHEAD_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_range_waits_a_limited_time_for_the_flushes_of_other_ranges() {
        let idle = ReplicaBacklog::default();
        let busy = ReplicaBacklog { flushing_bytes: 24 << 20, ..idle };
        let behind = ReplicaBacklog { range_bytes: 24 << 20, ..idle };
        let mut condition = EndCondition::default();
        assert!(!condition.is_met(behind, &[idle, idle], 1));
        for has_waited in [false, true] {
            tokio::time::sleep(BUSY_FILE_WAIT_MAX).await;
            assert_eq!(condition.is_met(busy, &[idle, idle], 1), has_waited);
            assert_eq!(condition.is_met(idle, &[busy, behind], 1), has_waited);
            assert!(condition.is_met(idle, &[busy, idle], 1));
            assert!(!condition.is_met(idle, &[behind, behind], 1));
        }
    }
}
