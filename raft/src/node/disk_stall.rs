//! Detects a disk on which WAL syncs or flushes do not return, and moves leadership away from it.
//!
//! A *slow* disk only changes routing: requests prefer other nodes and still use this one if no other
//! can serve them, so a cluster in which every disk is slow keeps working. A *stalled* disk also raises
//! an alarm, fails the readiness check, and makes the node reject appends, which it would otherwise
//! queue in memory without limit. A disk that is bypassed for lack of space counts as slow, and so does one
//! whose flushes have stalled, which also raises the alarm.

use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::failure_detector::HEARTBEAT_INTERVAL;
use quorate_cluster::replica_ids::node_of;
use quorate_storage::log::LogProgress;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::{NodeId, probe};

use crate::consensus::sync_times::SYNC_TIME_MAX;
use crate::group::{Group, backpressure};
use crate::node::alarms::AlarmSubject;
use crate::node::health::ALARM_AFTER;
use crate::node::{Inner, RaftNode};

/// A disk is slow once the WAL has completed no write for this long while writes were waiting.
const SLOW_AFTER: Duration = Duration::from_millis(700);
/// A slow disk counts as healthy again after this long without a slow write.
const RECOVERED_AFTER: Duration = Duration::from_secs(2);

/// Classifies a disk from samples of the WAL's progress, one per [`HEARTBEAT_INTERVAL`]. It counts samples
/// instead of reading a clock, so a pause of the whole process is not taken for a stall.
#[derive(Debug, Default)]
struct Detector {
    previous: LogProgress,
    waited: Duration,
    recovery_left: Duration,
}

impl Detector {
    fn sample(&mut self, progress: LogProgress) {
        if progress.is_waiting && progress == self.previous && !is_planted(Bug::IgnoreStalledDisk) {
            self.waited += HEARTBEAT_INTERVAL;
        } else {
            self.waited = Duration::ZERO;
        }
        self.previous = progress;
        self.recovery_left = if self.waited >= SLOW_AFTER {
            RECOVERED_AFTER
        } else {
            self.recovery_left.saturating_sub(HEARTBEAT_INTERVAL)
        };
    }

    fn is_slow(&self) -> bool {
        !self.recovery_left.is_zero()
    }

    /// Whether the current wait is no longer than the disk's last sync explains.
    fn is_responding(&self, last_sync_time: Duration) -> bool {
        self.waited < (2 * last_sync_time).clamp(SLOW_AFTER, SYNC_TIME_MAX)
    }

    fn is_stalled(&self) -> bool {
        self.waited >= SYNC_TIME_MAX
    }
}

/// Like [`Detector`], for the engine's flushes.
#[derive(Debug, Default)]
struct FlushDetector {
    flushed_bytes: u64,
    waited: Duration,
}

impl FlushDetector {
    /// Returns whether flushes have stalled.
    fn sample(&mut self, flushed_bytes: u64, is_behind: bool) -> bool {
        let has_progress =
            std::mem::replace(&mut self.flushed_bytes, flushed_bytes) != flushed_bytes;
        self.waited = if is_behind && !has_progress {
            self.waited + HEARTBEAT_INTERVAL
        } else {
            Duration::ZERO
        };
        self.waited >= ALARM_AFTER
    }
}

impl Inner {
    /// Samples the WAL and the engine until the node stops. Never waits for the disk.
    pub(crate) async fn watch_disk(self: Arc<Self>) {
        let (mut detector, mut flushes) = (Detector::default(), FlushDetector::default());
        loop {
            quorate_timers::next_round(HEARTBEAT_INTERVAL).await;
            let mut progress = self.log.progress();
            // The sync of a seal completes no batch, but a write may have to wait for it.
            progress.completed += self.log.stats().syncs;
            detector.sample(progress);
            let (is_slow, is_stalled) = (detector.is_slow(), detector.is_stalled());
            // A flush that waits for space has its own alarm.
            let is_behind = backpressure::is_behind(self.throttle.memory_percent())
                && !self.throttle.space.is_disk_full(self.node);
            let is_flush_stalled = flushes.sample(self.engine.flushed_bytes(), is_behind);
            let is_responding =
                detector.is_responding(self.log.last_sync_time()) && !is_flush_stalled;
            self.disk_health.set_progress(is_slow || is_flush_stalled, is_responding, is_stalled);
            let text = is_flush_stalled.then(|| {
                let (node, seconds) = (self.node, ALARM_AFTER.as_secs());
                format!("the disk of node {node} is stalled: no flush has finished for {seconds} s")
            });
            self.alarms.set(AlarmSubject::FlushStalled, text);
            if is_stalled {
                probe!("disk: stalled");
                let text = format!(
                    "the disk of node {} is stalled: a WAL sync has taken more than {} s",
                    self.node,
                    SYNC_TIME_MAX.as_secs()
                );
                self.alarms.raise(AlarmSubject::DiskStalled, text);
            } else if !is_slow {
                self.alarms.clear(AlarmSubject::DiskStalled);
            }
            let mut nodes = self.peers.ids().into_iter().chain([self.node]);
            if self.throttle.space.is_disk_full(self.node)
                || nodes.any(|node| self.peers.is_disk_slow(node))
            {
                self.disk_health.trouble.notify_waiters();
            }
        }
    }

    /// Transfers the leadership of active ranges that slow disks hold up.
    pub(crate) async fn shed_leadership(self: Arc<Self>) {
        loop {
            self.disk_health.trouble.notified().await;
            let mut led = self.groups.all();
            led.retain(|group| {
                !group.is_quiesced()
                    && group.is_leader()
                    && self.is_held_up(group)
                    && group
                        .raft
                        .voter_ids()
                        .map(node_of)
                        .filter(|node| *node != self.node)
                        .any(|node| self.peers.is_healthy(node) && self.peers.can_lead(group, node))
            });
            if !led.is_empty() {
                probe!("disk: leadership shed");
            }
            let transfers = led
                .iter()
                .map(|it| self.rebalancer.transfer_group_leadership(it, it.step_deadline()));
            futures::future::join_all(transfers).await;
        }
    }

    /// Whether a disk keeps this node from leading `group`. A leader whose own disk is stalled still commits
    /// through its followers, but cannot flush and would run out of memory. A leader whose quorum depends on a
    /// slow disk cannot commit, and check-quorum does not depose it.
    fn is_held_up(&self, group: &Group) -> bool {
        let is_affected = self.peers.is_disk_slow(self.node)
            || group.is_quorum(|node| self.peers.is_connected_to(node));
        self.disk_health.is_stalled()
            || self.alarms.is_raised(AlarmSubject::FlushStalled)
            || self.throttle.space.bypasses(self.node, &group.voter_nodes())
            || is_affected && !group.is_quorum(|node| self.peers.is_healthy(node))
    }
}

impl RaftNode {
    /// Whether the disk of `node`, which may be this node, is slow or stalled. Requests should
    /// prefer other nodes.
    pub fn is_disk_slow(&self, node: NodeId) -> bool {
        self.inner.peers.is_disk_slow(node)
    }

    /// Whether the disk of `node` is so slow that it may not complete a write at all.
    pub fn is_disk_unresponsive(&self, node: NodeId) -> bool {
        self.inner.peers.is_disk_unresponsive(node)
    }

    /// Whether this node's disk is stalled. Its replicas no longer follow their leaders.
    pub fn is_disk_stalled(&self) -> bool {
        self.inner.disk_health.is_stalled()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flushes_stall_only_while_they_are_behind_and_make_no_progress() {
        let samples = ALARM_AFTER.as_millis().div_ceil(HEARTBEAT_INTERVAL.as_millis());
        let mut detector = FlushDetector::default();
        assert!((0..2 * samples).all(|_| !detector.sample(0, false)));
        assert!((1..samples).all(|_| !detector.sample(0, true)));
        assert!(detector.sample(0, true));
        assert!(!detector.sample(1, true));
    }

    fn sample(detector: &mut Detector, count: u32, completed: u64, is_waiting: bool) {
        for _ in 0..count {
            detector.sample(LogProgress { completed, is_waiting });
        }
    }

    #[test]
    fn idle_and_busy_disks_are_healthy() {
        let mut detector = Detector::default();
        sample(&mut detector, 100, 0, false);
        assert!(!detector.is_slow());
        (1..100).for_each(|completed| sample(&mut detector, 3, completed, true));
        assert!(!detector.is_slow());
    }

    #[test]
    fn a_disk_stays_slow_between_two_long_syncs() {
        let mut detector = Detector::default();
        sample(&mut detector, 8, 1, true);
        assert!(detector.is_slow() && !detector.is_stalled());
        sample(&mut detector, 23, 1, true);
        assert!(detector.is_stalled());
        sample(&mut detector, 7, 2, true);
        assert!(detector.is_slow() && !detector.is_stalled());
        sample(&mut detector, 13, 3, false);
        assert!(!detector.is_slow());
    }
}
