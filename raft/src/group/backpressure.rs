//! Write backpressure for when the engine's flushes fall behind. Unflushed writes occupy memory, and must be
//! replayed from the log after a restart.
//!
//! Writers are throttled first: starting at twice the flush rate, the allowed rate falls as memory fills.
//! Once memory is full, writes are rejected with a retry delay. This applies to proposals, and to eventual
//! writes at their coordinator. Committed entries are always applied (`state_machine` describes how apply
//! waits).

use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::internal::command::Operation;
use quorate_storage::engine::Engine;
use tokio::time::Instant;

/// The memory for unflushed writes is full. The write had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryFull {
    /// The limit on unflushed data, in bytes.
    pub limit_bytes: usize,
    /// How long to wait before retrying.
    pub retry_after: Duration,
}

/// Fraction of memory in use at which throttling starts. Flushes start at one half.
const THROTTLE_THRESHOLD: f64 = 0.6;
/// Delays up to this length are skipped, because timers are not precise enough.
const DELAY_MIN: Duration = Duration::from_millis(5);
/// Maximum delay. A write that would wait longer is rejected.
const DELAY_MAX: Duration = Duration::from_millis(500);
/// Cap on the memory usage that followers contribute to throttling, as a fraction.
const FOLLOWER_USAGE_MAX: f64 = 0.95;
/// The retry delay when memory is full.
const FULL_RETRY_AFTER: Duration = Duration::from_millis(200);
/// Lower bound on the estimated flush rate, in bytes of memory per second. A node that has just started
/// flushing has no better estimate.
const FLUSH_RATE_MIN: f64 = (4 << 20) as f64;
/// Memory overhead per write, in bytes.
const WRITE_OVERHEAD_BYTES: usize = 128;

/// The rate limiter shared by all writers.
pub(crate) struct WriteThrottle {
    engine: Engine,
    pace: Mutex<RateState>,
}

struct RateState {
    /// When the next write may proceed.
    next: Instant,
    /// The rate at which flushes free memory, in bytes per second.
    rate: f64,
    /// When flush progress was last observed, and the total bytes flushed by then.
    last_flush: (Instant, u64),
}

impl WriteThrottle {
    pub(crate) fn new(engine: Engine) -> WriteThrottle {
        let now = Instant::now();
        WriteThrottle {
            engine,
            pace: Mutex::new(RateState {
                next: now,
                rate: FLUSH_RATE_MIN,
                last_flush: (now, 0),
            }),
        }
    }

    /// The limit on unflushed data, in bytes.
    pub(crate) fn limit_bytes(&self) -> usize {
        self.engine.memory_bytes_max()
    }

    fn memory_used(&self) -> f64 {
        let (used, max) = (self.engine.backlog_bytes(), self.engine.memory_bytes_max());
        used as f64 / max.max(1) as f64
    }

    /// Memory usage in percent, which followers report to their leaders.
    pub(crate) fn memory_percent(&self) -> u32 {
        (self.memory_used() * 100.0) as u32
    }

    /// Throttles a write of `bytes` bytes, at most until `deadline`.
    ///
    /// # Errors
    /// Memory is full.
    pub(crate) async fn throttle(
        &self,
        bytes: usize,
        followers_percent: u32,
        deadline: Instant,
    ) -> Result<(), MemoryFull> {
        match self.admit(bytes, followers_percent) {
            Ok(None) => Ok(()),
            // Boxed: this is rare, and every write's future would be as large.
            Ok(Some(until)) => {
                Box::pin(tokio::time::sleep_until(until.min(deadline))).await;
                Ok(())
            }
            Err(retry_after) => Err(MemoryFull {
                limit_bytes: self.limit_bytes(),
                retry_after,
            }),
        }
    }

    /// Returns when a write of `bytes` bytes may proceed, or `None` if it need not wait. `followers_percent`
    /// is the highest memory usage among the followers needed for a majority.
    ///
    /// # Errors
    /// The write is rejected, and may be retried after the returned delay.
    fn admit(&self, bytes: usize, followers_percent: u32) -> Result<Option<Instant>, Duration> {
        let followers = f64::from(followers_percent) / 100.0;
        let used = self.memory_used();
        if used.max(followers) < THROTTLE_THRESHOLD {
            return Ok(None);
        }
        if used >= 1.0 {
            return Err(FULL_RETRY_AFTER);
        }
        // Followers wait for their own disks, so they slow writers down but do not count as full.
        let used = used.max(followers.min(FOLLOWER_USAGE_MAX));
        let now = Instant::now();
        let mut pace = self.pace.lock();
        pace.measure(now, self.engine.flushed_bytes());
        let start = pace.next.max(now);
        let delay = start - now;
        if delay > DELAY_MAX {
            return Err(delay);
        }
        // The rate falls linearly from twice the flush rate to zero.
        let rate = pace.rate * 2.0 * (1.0 - used) / (1.0 - THROTTLE_THRESHOLD);
        let cost_seconds = (bytes + WRITE_OVERHEAD_BYTES) as f64 / rate;
        pace.next = start + Duration::from_secs_f64(cost_seconds.min(DELAY_MAX.as_secs_f64()));
        Ok((delay > DELAY_MIN).then_some(start))
    }
}

impl RateState {
    /// Flushes free memory in large steps, so the estimate is updated only after a step.
    fn measure(&mut self, now: Instant, flushed: u64) {
        let (since, before) = self.last_flush;
        if flushed == before {
            return;
        }
        let elapsed = now.duration_since(since).as_secs_f64().max(0.001);
        let rate = (flushed - before) as f64 / elapsed;
        self.rate = f64::midpoint(self.rate, rate).max(FLUSH_RATE_MIN);
        self.last_flush = (now, flushed);
    }
}

/// Whether an operation is subject to backpressure: true for client and eventual store writes, which fill
/// memory. Lease expiry, garbage collection and closing requests are small and must not be delayed.
pub(crate) fn is_throttled(operation: Option<&Operation>) -> bool {
    match operation {
        Some(
            Operation::Put(_)
            | Operation::Delete(_)
            | Operation::Conditional(_)
            | Operation::Transaction(_)
            | Operation::Batch(_)
            | Operation::DeleteInterval(_)
            | Operation::Absorb(_)
            | Operation::Tentative(_)
            | Operation::Etcd(_)
            | Operation::Load(_)
            | Operation::Prepare(_)
            | Operation::Decide(_),
        ) => true,
        Some(
            Operation::Expire(_)
            | Operation::CollectBelow(_)
            | Operation::Ceiling(_)
            | Operation::CloseRequest(_)
            | Operation::Options(_)
            | Operation::End(_)
            | Operation::Hold(_)
            | Operation::Guard(_)
            | Operation::ReadLease(_)
            | Operation::LeaseGrant(_)
            | Operation::LeaseRenew(_)
            | Operation::LeaseRevoke(_)
            | Operation::LeaseExpire(_)
            | Operation::LeaseCheckpoint(_)
            | Operation::LeaseCut(_)
            | Operation::Finish(_)
            | Operation::Forget(_),
        )
        | None => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::path::Path;
    use std::sync::Arc;

    use bytes::Bytes;
    use quorate_storage::disk::SimDisk;
    use quorate_storage::engine::{Change, EngineOptions, Position, RangeTable, Version};
    use quorate_types::Author;

    use super::*;

    const MEMORY_BYTES: usize = 1 << 20;
    /// More writes than any throttled rate admits.
    const MANY: u32 = 1_000_000;

    /// Writes until `percent` of the memory is used.
    fn fill(table: &RangeTable, index: &mut u64, percent: usize) {
        while table.backlog_bytes() * 100 < MEMORY_BYTES * percent {
            *index += 1;
            let version = Version {
                revision: *index,
                expiry: None,
                value: vec![7; 1000].into(),
                causal: None,
            };
            let key = Bytes::copy_from_slice(&index.to_be_bytes());
            let position = Position {
                term: 1,
                index: *index,
            };
            table.apply(
                position,
                vec![Change::Put {
                    key,
                    version,
                    author: Author::NONE,
                }],
            );
        }
    }

    /// How many sequential writes are admitted in one second.
    async fn admitted_per_second(backlog: &WriteThrottle, followers: u32) -> u32 {
        let end = Instant::now() + Duration::from_secs(1);
        let mut count = 0;
        while Instant::now() < end && count < MANY {
            match backlog.admit(1000, followers) {
                Ok(None) => {}
                Ok(Some(until)) => tokio::time::sleep_until(until).await,
                Err(_) => return count,
            }
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn writers_are_throttled_progressively_before_rejection() {
        let options = EngineOptions {
            memory_bytes_max: MEMORY_BYTES,
            ..EngineOptions::default()
        };
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap();
        let backlog = WriteThrottle::new(engine);
        let (mut index, mut admitted) = (0, Vec::new());
        for percent in [50, 65, 80, 95, 100] {
            fill(&table, &mut index, percent);
            admitted.push(admitted_per_second(&backlog, 0).await);
        }
        assert_eq!((admitted[0], admitted[4]), (MANY, 0), "{admitted:?}");
        assert!(
            admitted.is_sorted_by(|more, less| more > less),
            "{admitted:?}"
        );
        assert!(
            admitted[3] > 0,
            "no write is rejected before memory is full"
        );
        // The disk has caught up.
        table.flush_all(vec![]).await.unwrap();
        assert_eq!(admitted_per_second(&backlog, 50).await, MANY);
        // The followers needed for a majority also throttle writes.
        let held = admitted_per_second(&backlog, 100).await;
        assert!(held > 0 && held < admitted[2], "{held} of {admitted:?}");
    }
}
