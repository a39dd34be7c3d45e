//! Write backpressure for when the engine's flushes fall behind. Unflushed writes occupy memory, and must be
//! replayed from the log after a restart.
//!
//! Writers are throttled first: starting at three times the flush rate, the allowed rate falls as memory fills.
//! A write that would time out at that rate proceeds earlier if enough memory is free, and is rejected
//! otherwise. This applies to proposals, and to eventual writes at their coordinator. Committed entries are
//! always applied (`state_machine` describes how apply waits).

use std::time::Duration;

use quorate_storage::engine::Engine;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::state_machine::FOLLOWER_MEMORY_PERCENT_MAX;
use crate::group::space_gate::SpaceGate;

/// The memory for unflushed writes is full. The write had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryFull {
    /// The limit on unflushed data, in bytes.
    pub limit_bytes: usize,
}

/// Fraction of memory in use at which throttling starts. Flushes start at one half.
const THROTTLE_THRESHOLD: f64 = 0.6;
/// Writes that are due within the same interval of this length proceed together, at its start. Evenly spaced
/// writes would each need a Raft round and a log sync, which takes CPU time and disk bandwidth from flushes.
pub(super) const RELEASE_INTERVAL: Duration = Duration::from_millis(50);
/// A write may always wait this long. It is also the longest pause that one write imposes on the next.
const DELAY_PERMITTED: Duration = Duration::from_millis(500);
/// A write may wait for half of its remaining time, up to this long. A gateway resends a forwarded write after 1.5 s.
const DELAY_MAX: Duration = Duration::from_millis(1250);
/// Writes that are not due even then may use this fraction of the free memory per second.
const EXCESS_FRACTION_PER_SECOND: f64 = 0.1;
/// In a draining range, they are also limited to this fraction of the flush rate.
const DRAINING_EXCESS_FACTOR: f64 = 0.5;
/// The allowed rate at [`THROTTLE_THRESHOLD`], as a multiple of the flush rate.
const INITIAL_RATE_FACTOR: f64 = 3.0;
/// A draining range may be written at this fraction of the flush rate.
const DRAINING_RATE_FACTOR: f64 = 1.0 / 15.0;
/// Lower bound on that rate, in bytes per second. A node that keeps up flushes only what it admits, so the rate
/// would otherwise fall until writes time out.
const DRAINING_RATE_MIN: f64 = (256 << 10) as f64;
/// The estimated flush rate before the first flush, in bytes of memory per second.
const FLUSH_RATE_INITIAL: f64 = (4 << 20) as f64;
/// Lower bound on that estimate, which idle periods reduce.
const FLUSH_RATE_MIN: f64 = (1 << 20) as f64;
/// The estimate averages over about this many seconds.
const FLUSH_RATE_WINDOW_SECONDS: f64 = 10.0;
/// Memory overhead per write, in bytes.
const WRITE_OVERHEAD_BYTES: usize = 128;

/// Whether a node's flushes have fallen behind, given its memory usage in percent.
pub(crate) fn is_behind(memory_percent: u32) -> bool {
    f64::from(memory_percent) / 100.0 >= THROTTLE_THRESHOLD
}

/// A range's reasons to throttle writes, in addition to the node's own memory usage.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RangePressure {
    /// The highest memory usage among the followers needed for a majority, in percent.
    pub(crate) followers_percent: u32,
    /// Whether the range must flush faster than it is written, because it is about to split or merge.
    pub(crate) is_draining: bool,
}

impl RangePressure {
    /// The followers' memory usage, as a fraction. It slows writers down, but never counts as full.
    fn usage(self) -> f64 {
        f64::from(self.followers_percent).min(FOLLOWER_MEMORY_PERCENT_MAX as f64) / 100.0
    }
}

/// The rate limiter shared by all writers.
pub(crate) struct WriteThrottle {
    engine: Engine,
    pace: Mutex<RateState>,
    pub(crate) space: SpaceGate,
}

struct RateState {
    /// When the next write is due.
    next: Instant,
    /// Until when the budget for writes in excess of the allowed rate is spent.
    excess_until: Instant,
    /// When the latest group of writes proceeds.
    release: Instant,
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
            space: SpaceGate::default(),
            pace: Mutex::new(RateState {
                next: now,
                excess_until: now,
                release: now,
                rate: FLUSH_RATE_INITIAL,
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
    /// Memory is full, the excess budget is spent, or `deadline` is too close to wait in the queue.
    pub(crate) async fn throttle(
        &self,
        bytes: usize,
        pressure: RangePressure,
        deadline: Instant,
    ) -> Result<(), MemoryFull> {
        if let Some(until) = self.admit(bytes, pressure, deadline)? {
            // Boxed: this is rare, and every write's future would be as large.
            Box::pin(tokio::time::sleep_until(until.min(deadline))).await;
        }
        Ok(())
    }

    /// Returns when a write of `bytes` bytes may proceed, or `None` if it need not wait.
    fn admit(
        &self,
        bytes: usize,
        pressure: RangePressure,
        deadline: Instant,
    ) -> Result<Option<Instant>, MemoryFull> {
        let used = self.memory_used().max(pressure.usage());
        if used < THROTTLE_THRESHOLD && !pressure.is_draining {
            return Ok(None);
        }
        let limit_bytes = self.limit_bytes();
        if used >= 1.0 {
            return Err(MemoryFull { limit_bytes });
        }
        let now = Instant::now();
        let mut pace = self.pace.lock();
        pace.measure(now, self.engine.flushed_bytes());
        let start = pace.next.max(now);
        let bytes = (bytes + WRITE_OVERHEAD_BYTES) as f64;
        let remaining = deadline.saturating_duration_since(now);
        let delay_max = (remaining / 2).clamp(DELAY_PERMITTED, DELAY_MAX);
        if start > now + delay_max {
            let mut rate = (1.0 - used) * limit_bytes as f64 * EXCESS_FRACTION_PER_SECOND;
            if pressure.is_draining {
                rate = rate.min(pace.rate * DRAINING_EXCESS_FACTOR);
            }
            // A shorter delay would not slow the writer enough. Clients retry with a longer timeout.
            if delay_max < DELAY_MAX || !pace.try_spend_excess(now, bytes / rate) {
                return Err(MemoryFull { limit_bytes });
            }
            return Ok(Some(now + DELAY_MAX));
        }
        // A flush frees memory only when it ends, and the leaders on other nodes fill it too. With a linear
        // rate, the free memory would shrink exponentially, and run out during a long flush.
        let free = (1.0 - used) / (1.0 - THROTTLE_THRESHOLD);
        let mut rate = pace.rate * INITIAL_RATE_FACTOR * free * free;
        if pressure.is_draining {
            rate = rate.min(DRAINING_RATE_MIN.max(pace.rate * DRAINING_RATE_FACTOR));
        }
        let cost_seconds = bytes / rate;
        pace.next =
            start + Duration::from_secs_f64(cost_seconds.min(DELAY_PERMITTED.as_secs_f64()));
        if start >= pace.release + RELEASE_INTERVAL {
            pace.release = start;
        }
        Ok((pace.release > now).then_some(pace.release))
    }
}

impl RateState {
    /// Spends `seconds` of the budget for excess writes, unless it would then be spent beyond [`DELAY_MAX`].
    fn try_spend_excess(&mut self, now: Instant, seconds: f64) -> bool {
        let spent = self.excess_until.duration_since(now).as_secs_f64() + seconds;
        let is_affordable = spent <= DELAY_MAX.as_secs_f64();
        if is_affordable {
            self.excess_until = now + Duration::from_secs_f64(spent);
        }
        is_affordable
    }

    /// Flushes free memory in large steps, so the estimate is updated only after a step. Each step is
    /// weighted by its duration, because small flushes of other files end during a large one.
    fn measure(&mut self, now: Instant, flushed: u64) {
        let (since, before) = self.last_flush;
        if flushed == before {
            return;
        }
        let elapsed = now.duration_since(since).as_secs_f64().max(0.001);
        let rate = (flushed - before) as f64 / elapsed;
        let weight = (elapsed / FLUSH_RATE_WINDOW_SECONDS).min(0.5);
        self.rate = (self.rate + (rate - self.rate) * weight).max(FLUSH_RATE_MIN);
        self.last_flush = (now, flushed);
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

    fn open(memory_bytes_max: usize) -> (WriteThrottle, RangeTable) {
        let options = EngineOptions { memory_bytes_max, ..EngineOptions::default() };
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap();
        (WriteThrottle::new(engine), table)
    }

    /// Applies a put of 1,000 bytes to a new key.
    fn put(table: &RangeTable) {
        let index = table.applied().map_or(1, |at| at.index + 1);
        let put = Change::Put {
            key: Bytes::copy_from_slice(&index.to_be_bytes()),
            version: Version {
                revision: index,
                expiry: None,
                value: Bytes::from_static(&[7; 1000]),
                causal: None,
            },
            author: Author::NONE,
        };
        table.apply(Position { term: 1, index }, vec![put]);
    }

    /// Writes until `percent` of the memory is used.
    fn fill(table: &RangeTable, percent: usize) {
        while table.backlog_bytes() * 100 < MEMORY_BYTES * percent {
            put(table);
        }
    }

    fn followers(followers_percent: u32) -> RangePressure {
        RangePressure { followers_percent, is_draining: false }
    }

    /// How many sequential writes are admitted in one second.
    async fn admitted_per_second(backlog: &WriteThrottle, pressure: RangePressure) -> u32 {
        let end = Instant::now() + Duration::from_secs(1);
        let mut count = 0;
        while Instant::now() < end && count < MANY {
            match backlog.admit(1000, pressure, end) {
                Ok(None) => {}
                Ok(Some(until)) => tokio::time::sleep_until(until).await,
                Err(_) => return count,
            }
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn memory_lasts_through_a_long_flush_with_three_leaders() {
        let (backlog, table) = open(EngineOptions::default().memory_bytes_max);
        let flush_ends = Instant::now() + Duration::from_secs(30);
        let writer = async || {
            while Instant::now() < flush_ends {
                let deadline = Instant::now() + Duration::from_secs(5);
                let admitted = backlog.throttle(1000, followers(0), deadline).await;
                assert_eq!(admitted, Ok(()), "{} % used", backlog.memory_percent());
                // The two other leaders admit as much.
                (0..3).for_each(|_| put(&table));
            }
        };
        futures::future::join_all((0..16).map(|_| writer())).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_queue_is_rejected_only_when_it_would_fill_the_memory() {
        let limit = 32 << 20;
        let (backlog, table) = open(limit);
        while backlog.memory_percent() < 97 {
            put(&table);
        }
        let now = Instant::now();
        let admit_all = |timeout_seconds| {
            let deadline = now + Duration::from_secs(timeout_seconds);
            let admit = |_| backlog.admit(300, followers(0), deadline).ok();
            (0..MANY).map_while(admit).collect::<Vec<_>>()
        };
        // First attempts must leave the budget to retries.
        assert!(admit_all(1).len() < 100);
        let releases = admit_all(4);
        assert!(releases.len() >= 350, "{}", releases.len());
        assert!(releases.len() * 300 < (limit - table.backlog_bytes()) / 3);
        assert_eq!(releases.last(), Some(&Some(now + DELAY_MAX)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_drain_delays_many_writers_without_rejecting_them() {
        let (backlog, _table) = open(EngineOptions::default().memory_bytes_max);
        let draining = RangePressure { is_draining: true, ..RangePressure::default() };
        let started = Instant::now();
        let writer = async |_| {
            for _ in 0..10 {
                let deadline = Instant::now() + Duration::from_secs(5);
                assert_eq!(backlog.throttle(4096, draining, deadline).await, Ok(()));
            }
        };
        futures::future::join_all((0..256).map(writer)).await;
        assert!(started.elapsed() > 8 * DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_drain_rejects_no_small_writes() {
        let (backlog, table) = open(MEMORY_BYTES);
        let draining = RangePressure { is_draining: true, ..RangePressure::default() };
        for _ in 0..30 {
            let deadline = Instant::now() + Duration::from_secs(5);
            assert!((0..500).all(|_| backlog.admit(350, draining, deadline).is_ok()));
            put(&table);
            table.flush_all(vec![]).await.unwrap();
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_writes_proceed_in_groups() {
        let (backlog, _table) = open(MEMORY_BYTES);
        let deadline = Instant::now() + Duration::from_secs(5);
        let admit = |_| backlog.admit(300, followers(85), deadline).unwrap();
        let mut releases: Vec<_> = (0..1000).map(admit).collect();
        releases.dedup();
        assert!((3..10).contains(&releases.len()), "{}", releases.len());
    }

    #[tokio::test(start_paused = true)]
    async fn writers_are_throttled_progressively_before_rejection() {
        let (backlog, table) = open(MEMORY_BYTES);
        let mut admitted = Vec::new();
        for percent in [50, 65, 80, 95, 100] {
            fill(&table, percent);
            admitted.push(admitted_per_second(&backlog, followers(0)).await);
        }
        assert_eq!((admitted[0], admitted[4]), (MANY, 0), "{admitted:?}");
        assert!(admitted.is_sorted_by(|more, less| more > less), "{admitted:?}");
        assert!(admitted[3] > 0, "no write is rejected before memory is full");
        // The disk has caught up.
        table.flush_all(vec![]).await.unwrap();
        assert_eq!(admitted_per_second(&backlog, followers(50)).await, MANY);
        // The followers needed for a majority also throttle writes.
        let held = admitted_per_second(&backlog, followers(100)).await;
        assert!(held > 0 && held < admitted[2], "{held} of {admitted:?}");
        let draining = RangePressure { is_draining: true, ..RangePressure::default() };
        let drained = admitted_per_second(&backlog, draining).await;
        assert!(drained > 0 && drained < held / 2, "{drained} of {held}");
    }
}
