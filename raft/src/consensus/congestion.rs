//! How long `append_batching` holds requests to one follower.
//!
//! A request costs about the same CPU time whatever its size. With hundreds of active groups, each has so few
//! writes that the minimum delays combine almost none, and the node spends its time on requests without
//! entries. The delays therefore grow with the time that requests spend in queues. They stay at their minimum
//! on a node that keeps up, however distant the follower is, and on a node with few active groups.
//!
//! A follower from which nothing reads learns of a commit from the next append or heartbeat.
//!
//! Safety does not depend on this: a held request is the same as one that arrives late.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::pace::Pace;

/// Minimum time to hold a commit index update while waiting for entries. This delays applying on followers,
/// but not the leader's responses.
pub(super) const COMMIT_DELAY_MIN: Duration = Duration::from_millis(1);
/// Minimum time that entries wait for the response to the previous request, unless it arrives earlier. With
/// distant peers, a request must not wait a full round trip.
pub(super) const ENTRIES_DELAY_MIN: Duration = Duration::from_millis(2);
/// Upper bound on both delays.
const DELAY_MAX: Duration = Duration::from_millis(200);
/// Each active group on the node permits this much delay.
const DELAY_PER_GROUP: Duration = Duration::from_millis(1);
/// Active groups that permit none: the meta range and the ranges of a small cluster.
const FEW_GROUPS: usize = 4;
/// The delays are this multiple of the last request's queueing time. A write passes several such queues before
/// its client sends the next.
const QUEUEING_FACTOR: u32 = 4;
/// After a follower has waited for a commit index, updates get the minimum delay for this long.
const URGENT_FOR: Duration = Duration::from_secs(1);

/// Records that some follower of a group is waiting for the commit index.
#[derive(Debug, Default)]
pub(crate) struct CommitDemand {
    last: Mutex<Option<Instant>>,
    raised: Notify,
}

impl CommitDemand {
    /// Releases the commit index updates that are held for longer than the minimum, now and in the near future.
    pub(crate) fn raise(&self) {
        *self.last.lock() = Some(Instant::now());
        self.raised.notify_waiters();
    }

    fn is_recent(&self) -> bool {
        self.last.lock().is_some_and(|at| at.elapsed() < URGENT_FOR)
    }
}

/// The queueing time of requests to one follower, and the delays that follow from it.
#[derive(Debug)]
pub(crate) struct Congestion {
    pace: Arc<Pace>,
    demand: Arc<CommitDemand>,
    /// The lowest latency so far, in microseconds. It stands for the network and the disk.
    latency_min: AtomicU64,
    /// The last latency minus the lowest, in microseconds.
    queueing: AtomicU64,
    /// Whether the follower's last response reported that nothing reads from it.
    is_unread: AtomicBool,
}

impl Congestion {
    pub(super) fn new(pace: Arc<Pace>, demand: Arc<CommitDemand>) -> Congestion {
        Congestion {
            pace,
            demand,
            latency_min: AtomicU64::new(u64::MAX),
            queueing: AtomicU64::new(0),
            is_unread: AtomicBool::new(false),
        }
    }

    /// Records whether nothing reads from the follower.
    pub(super) fn set_unread(&self, is_unread: bool) {
        self.is_unread.store(is_unread, Ordering::Relaxed);
    }

    /// Records the time from sending a request to its response.
    pub(super) fn record(&self, latency: Duration) {
        let latency = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        let lowest = self.latency_min.fetch_min(latency, Ordering::Relaxed);
        let queueing = latency.saturating_sub(lowest);
        self.queueing.store(queueing, Ordering::Relaxed);
    }

    fn delay(&self) -> Duration {
        let groups = self.pace.active_groups().saturating_sub(FEW_GROUPS);
        let permitted = DELAY_PER_GROUP * u32::try_from(groups).unwrap_or(u32::MAX);
        let queueing = Duration::from_micros(self.queueing.load(Ordering::Relaxed));
        (queueing * QUEUEING_FACTOR).min(permitted).min(DELAY_MAX)
    }

    /// Whether both delays are above their minimum.
    pub(super) fn is_congested(&self) -> bool {
        self.delay() > ENTRIES_DELAY_MIN
    }

    /// The longest time that entries wait for the response to the previous request.
    pub(super) fn entries_delay(&self) -> Duration {
        self.delay().max(ENTRIES_DELAY_MIN)
    }

    /// Returns when a commit index update must be sent.
    pub(super) async fn hold_commit(self: Arc<Self>) {
        // Created before the check, so that no demand is missed.
        let raised = self.demand.raised.notified();
        let delay = if self.is_unread.load(Ordering::Relaxed) { DELAY_MAX } else { self.delay() };
        if delay <= COMMIT_DELAY_MIN || self.demand.is_recent() {
            tokio::time::sleep(COMMIT_DELAY_MIN).await;
        } else {
            let _ = tokio::time::timeout(delay, raised).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn congestion(groups: usize, latencies_ms: [u64; 2]) -> Arc<Congestion> {
        let congestion = Congestion::new(Arc::default(), Arc::default());
        congestion.pace.set_active_groups(groups);
        for latency in latencies_ms {
            congestion.record(Duration::from_millis(latency));
        }
        Arc::new(congestion)
    }

    #[test]
    fn delays_grow_only_with_queueing_and_many_groups() {
        let delay = |groups, latencies| congestion(groups, latencies).entries_delay();
        assert_eq!(delay(300, [150, 150]), ENTRIES_DELAY_MIN);
        assert_eq!(delay(FEW_GROUPS, [1, 500]), ENTRIES_DELAY_MIN);
        assert_eq!(delay(300, [1, 11]), Duration::from_millis(40));
        assert_eq!(delay(300, [1, 500]), DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_follower_with_readers_learns_of_commits_promptly() {
        let congestion = congestion(1, [1, 1]);
        for (is_unread, delay) in [(true, DELAY_MAX), (false, COMMIT_DELAY_MIN)] {
            let started = Instant::now();
            congestion.set_unread(is_unread);
            congestion.clone().hold_commit().await;
            assert_eq!(started.elapsed(), delay);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_follower_releases_the_commit_index() {
        let congestion = congestion(300, [1, 500]);
        let held_for = async || {
            let started = Instant::now();
            congestion.clone().hold_commit().await;
            started.elapsed()
        };
        assert!(held_for().await >= DELAY_MAX);
        let (held, ()) = futures::join!(held_for(), async { congestion.demand.raise() });
        assert_eq!(held, Duration::ZERO);
        assert!(held_for().await <= 2 * COMMIT_DELAY_MIN);
        tokio::time::sleep(URGENT_FOR).await;
        assert!(held_for().await >= DELAY_MAX);
    }
}
