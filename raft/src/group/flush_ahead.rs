//! Flushes a range's data ahead of a split or merge.
//!
//! Each replica flushes the rest when it applies the range's end. The keys are unavailable until a majority
//! has done so, so the leader proposes the end only when a majority has little left. Most of a small flush's time
//! goes to random reads, so each replica also performs those as the writes arrive.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::NodeId;
use tokio::time::Instant;

use crate::group::{Group, backpressure};

/// A range with more unflushed bytes than this flushes before it ends, for at most the time below.
const FLUSH_AHEAD_BYTES: usize = 512 << 10;
const FLUSH_AHEAD_MAX: Duration = Duration::from_secs(2);
const FLUSH_AHEAD_PAUSE: Duration = Duration::from_millis(25);
/// Prefetching stops after this many pauses, unless it is requested again.
const PREFETCH_ROUNDS: usize = 16;
/// If more than this is still unflushed then, the range throttles its writers, for at most the time below.
const DRAIN_BYTES: usize = 1 << 20;
const DRAIN_MAX: Duration = Duration::from_secs(60);

impl Group {
    /// Starts a flush on this replica, unless little data is unflushed, and prefetches for the final flush.
    /// Call this repeatedly while the range's end is pending.
    pub(crate) fn flush_ahead(self: &Arc<Self>) {
        if self.has_ended() {
            return;
        }
        if !self.is_flushed_enough() {
            let group = self.clone();
            tokio::spawn(async move { group.flush_urgently().await });
        }
        let rounds = &self.split_state.prefetch_rounds;
        if rounds.swap(PREFETCH_ROUNDS, Ordering::Relaxed) == 0 {
            tokio::spawn(self.clone().prefetch_new_writes());
        }
    }

    async fn prefetch_new_writes(self: Arc<Self>) {
        let rounds = &self.split_state.prefetch_rounds;
        loop {
            // An I/O error also fails the engine, which stops the node. Others recur in the final flush.
            if let Err(error) = self.table().prefetch().await {
                tracing::debug!(range = %self.range, %error, "failed to prefetch for a split");
            }
            if rounds.fetch_sub(1, Ordering::Relaxed) == 1 {
                return;
            }
            tokio::time::sleep(FLUSH_AHEAD_PAUSE).await;
        }
    }

    /// On the leader, waits until it and a majority have little unflushed data, for at most 62 s. `followers`
    /// are the other voters. If writers outpace the disks, it slows them down, because they would otherwise
    /// time out during the final flush.
    pub(crate) async fn await_flushed(
        &self,
        followers: &[NodeId],
        is_alive: impl Fn(NodeId) -> bool,
    ) {
        let is_drained = || {
            // The last report of a follower that is down says nothing about the majority.
            let live = followers.iter().filter(|node| is_alive(**node));
            let reports = live.map(|node| self.replication.memory_of(*node));
            let drained = reports.filter(|it| it.range_bytes <= DRAIN_BYTES as u64);
            self.table().memory_bytes() <= DRAIN_BYTES
                && drained.count() >= followers.len().div_ceil(2)
        };
        self.flush_until(FLUSH_AHEAD_MAX, || self.is_flushed_enough() && is_drained())
            .await;
        if is_drained() {
            return;
        }
        // Followers with little free memory may not have applied their entries yet.
        let is_behind = || backpressure::is_behind(self.replication.majority_memory());
        self.split_state.is_draining.store(true, Ordering::Relaxed);
        self.flush_until(DRAIN_MAX, || is_drained() && !is_behind())
            .await;
        self.split_state.is_draining.store(false, Ordering::Relaxed);
    }

    fn is_flushed_enough(&self) -> bool {
        self.has_ended() || self.table().memory_bytes() < FLUSH_AHEAD_BYTES
    }

    async fn flush_urgently(&self) {
        self.flush().await;
        self.table().expedite_flush();
    }

    /// Flushes repeatedly until `is_done`, the timeout or the loss of leadership.
    async fn flush_until(&self, timeout: Duration, is_done: impl Fn() -> bool) {
        let until = Instant::now() + timeout;
        while self.is_leader() && !is_done() && Instant::now() < until {
            if !self.is_flushed_enough() {
                self.flush_urgently().await;
            }
            tokio::time::sleep(FLUSH_AHEAD_PAUSE).await;
        }
    }
}
