//! Requests flushes when unflushed data gets old or memory gets scarce.
//!
//! Age is measured in ticks of half a flush interval, so this module reads no clock. The timer
//! stops while there is no unflushed data.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::file::EngineFile;
use super::range::Range;
use super::store::{SharedState, StopMode};
use crate::disk::{NextStep, Worker};

/// Data written during one tick is due three ticks later, which is after 1 to 1.5 flush intervals.
const TICKS_UNTIL_DUE: u64 = 3;
/// The ranges of a file become due together if they have this much unfrozen data in total. They then
/// share one delta run, and compaction's cost is per run.
const JOINT_FLUSH_BYTES_MIN: usize = 1 << 20;
/// The interval between checks while memory is scarce.
const PRESSURE_INTERVAL: Duration = Duration::from_millis(100);

/// Asks ranges to freeze.
pub(super) struct Ticker {
    files: Vec<Arc<EngineFile>>,
    common: Arc<SharedState>,
    /// The time from the next step to the next tick.
    until_tick: Duration,
}

impl Ticker {
    pub(super) fn new(files: Vec<Arc<EngineFile>>, common: Arc<SharedState>) -> Self {
        Ticker { files, common, until_tick: Duration::ZERO }
    }

    fn tick(&mut self, ranges: &[Arc<Range>]) {
        let now = self.common.tick.fetch_add(1, Ordering::Relaxed) + 1;
        self.until_tick = self.common.options.flush_interval / 2;
        self.common.update_memory_gauge();
        if self.common.has_memory_pressure() {
            flush_largest(ranges);
        }
        for file in &self.files {
            flush_old(&file.ranges(), now);
        }
    }

    fn pause(&mut self) -> NextStep {
        let longest =
            if self.common.has_memory_pressure() { PRESSURE_INTERVAL } else { Duration::MAX };
        let pause = self.until_tick.min(longest);
        self.until_tick -= pause;
        NextStep::WaitTimeout(pause)
    }
}

impl Worker for Ticker {
    fn step(&mut self) -> NextStep {
        if self.common.stop() != StopMode::Running {
            return NextStep::Stop;
        }
        let ranges: Vec<_> = self.files.iter().flat_map(|file| file.ranges()).collect();
        if self.until_tick.is_zero() {
            self.tick(&ranges);
        } else if self.common.is_scarce(ranges.iter().map(unfrozen_bytes).sum()) {
            // Memory will still be scarce after the flushes in progress, so no write will ring the bell.
            flush_largest(&ranges);
        }
        if has_pending_data(&ranges) {
            return self.pause();
        }
        // From here on, the next write rings the bell again. The second check catches a write that
        // came just before.
        self.common.ticking.store(false, Ordering::SeqCst);
        if has_pending_data(&ranges) && !self.common.ticking.swap(true, Ordering::SeqCst) {
            return self.pause();
        }
        self.until_tick = Duration::ZERO;
        NextStep::Wait
    }
}

/// Requests a freeze from those ranges of one file whose data is old at tick `now`.
fn flush_old(ranges: &[Arc<Range>], now: u64) {
    let is_old = |range: &Arc<Range>| {
        let touched = range.dirty_since_tick.load(Ordering::Relaxed);
        touched != 0 && now.saturating_sub(touched) >= TICKS_UNTIL_DUE
    };
    let is_joint = ranges.iter().any(is_old)
        && ranges.iter().map(unfrozen_bytes).sum::<usize>() >= JOINT_FLUSH_BYTES_MIN;
    for range in ranges {
        if is_old(range) || is_joint && unfrozen_bytes(range) > 0 {
            range.set_due();
        }
    }
}

fn unfrozen_bytes(range: &Arc<Range>) -> usize {
    range.unfrozen_bytes.load(Ordering::Relaxed)
}

/// Requests a freeze from the ranges with at least the average amount of unfrozen data.
fn flush_largest(ranges: &[Arc<Range>]) {
    let mean = ranges.iter().map(unfrozen_bytes).sum::<usize>() / ranges.len().max(1);
    for range in ranges {
        if unfrozen_bytes(range) >= mean.max(1) {
            range.set_due();
        }
    }
}

/// Whether any range has data that will become due.
fn has_pending_data(ranges: &[Arc<Range>]) -> bool {
    let mut ranges = ranges.iter();
    ranges.any(|range| range.dirty_since_tick.load(Ordering::SeqCst) != 0 && !range.is_due())
}
