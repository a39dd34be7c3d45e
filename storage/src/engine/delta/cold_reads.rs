//! Reads the rows of many scattered keys, on several threads if the reads wait for the device.
//!
//! One thread keeps one request at the device, so its rate is bound by latency. Cached reads stay on one thread,
//! where they take the least CPU time.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::rows::RowSnapshot;
use crate::disk::Disk;
use crate::engine::error::EngineError;

/// The number of threads is chosen again after this many keys.
const BATCH_KEYS: usize = 8_192;
/// The first keys of a batch are timed.
const TIMED_KEYS: usize = 32;
/// A lookup that takes this long has missed the page cache, or its thread was preempted.
const SLOW_LOOKUP: Duration = Duration::from_micros(100);
/// This many slow lookups among the timed ones are unlikely to be preemptions.
const SLOW_LOOKUPS_MIN: usize = 3;
const THREADS_MAX: usize = 16;
/// The keys that a thread takes at a time.
const CHUNK_KEYS: usize = 16;

/// Receives the index of a key, and its encoded record.
type Found<'a> = &'a (dyn Fn(usize, &[u8]) + Sync);

/// Calls `found` for each of `keys` that has a row, in any order and on any thread.
pub(super) fn read_rows(
    rows: &RowSnapshot,
    keys: &[&[u8]],
    disk: &dyn Disk,
    found: Found<'_>,
) -> Result<(), EngineError> {
    for start in (0..keys.len()).step_by(BATCH_KEYS) {
        let end = keys.len().min(start + BATCH_KEYS);
        let read = |first: usize, count: usize| {
            let keys = &keys[first..end.min(first + count)];
            rows.get_many(keys, |at, record| found(first + at, record))
        };
        let (rest, mut slow_lookups) = (end.min(start + TIMED_KEYS), 0);
        for at in start..rest {
            let before = disk.elapsed();
            read(at, 1)?;
            slow_lookups += usize::from(disk.elapsed().saturating_sub(before) >= SLOW_LOOKUP);
        }
        if slow_lookups < SLOW_LOOKUPS_MIN {
            read(rest, BATCH_KEYS)?;
            continue;
        }
        let (next, failure) = (AtomicUsize::new(rest), OnceLock::new());
        disk.run_concurrently((end - rest).div_ceil(CHUNK_KEYS).min(THREADS_MAX), &|| {
            while failure.get().is_none()
                && let first = next.fetch_add(CHUNK_KEYS, Ordering::Relaxed)
                && first < end
            {
                if let Err(error) = read(first, CHUNK_KEYS) {
                    failure.get_or_init(|| error);
                }
            }
        });
        failure.into_inner().map_or(Ok(()), Err)?;
    }
    Ok(())
}
