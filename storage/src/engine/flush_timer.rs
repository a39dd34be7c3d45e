//! Requests flushes when unflushed data gets old or memory gets scarce.
//!
//! Age is measured in ticks of half a flush interval, so this module reads no clock. The timer
//! stops while there is no unflushed data.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::file::EngineFile;
use super::range::Range;
use super::store::{SharedState, StopMode};
use crate::disk::{NextStep, Worker};

/// Data written during one tick is due three ticks later, which is after 1 to 1.5 flush intervals.
const TICKS_UNTIL_DUE: u64 = 3;

/// Asks ranges to freeze.
pub(super) struct Ticker {
    pub(super) files: Vec<Arc<EngineFile>>,
    pub(super) common: Arc<SharedState>,
}

impl Worker for Ticker {
    fn step(&mut self) -> NextStep {
        if self.common.stop() != StopMode::Running {
            return NextStep::Stop;
        }
        let now = self.common.tick.fetch_add(1, Ordering::Relaxed) + 1;
        self.common.update_memory_gauge();
        let ranges: Vec<_> = self.files.iter().flat_map(|file| file.ranges()).collect();
        if self.common.has_memory_pressure() {
            flush_largest(&ranges);
        }
        for range in &ranges {
            let touched = range.dirty_since_tick.load(Ordering::Relaxed);
            if touched != 0 && now.saturating_sub(touched) >= TICKS_UNTIL_DUE {
                range.set_due();
            }
        }
        if has_pending_data(&ranges) {
            return NextStep::WaitTimeout(self.common.options.flush_interval / 2);
        }
        // From here on, the next write rings the bell again. The second check catches a write that
        // came just before.
        self.common.ticking.store(false, Ordering::SeqCst);
        if has_pending_data(&ranges) && !self.common.ticking.swap(true, Ordering::SeqCst) {
            return NextStep::WaitTimeout(self.common.options.flush_interval / 2);
        }
        NextStep::Wait
    }
}

/// Requests a freeze from the ranges with at least the average amount of unfrozen data.
fn flush_largest(ranges: &[Arc<Range>]) {
    let bytes = |range: &Arc<Range>| range.unfrozen_bytes.load(Ordering::Relaxed);
    let mean = ranges.iter().map(bytes).sum::<usize>() / ranges.len().max(1);
    for range in ranges {
        if bytes(range) > 0 && bytes(range) >= mean {
            range.set_due();
        }
    }
}

/// Whether any range has data that will become due.
fn has_pending_data(ranges: &[Arc<Range>]) -> bool {
    let mut ranges = ranges.iter();
    ranges.any(|range| range.dirty_since_tick.load(Ordering::SeqCst) != 0 && !range.is_due())
}
