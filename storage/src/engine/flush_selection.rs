//! Selects the frozen data for a file's next flush, and performs the flush's random reads in advance.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use super::delta;
use super::error::EngineError;
use super::file::EngineFile;
use super::free_space::Claim;
use super::range::{FrozenData, Range};
use super::store::SharedState;

/// A flush takes no further large range once it has this many bytes. It frees memory only when it ends,
/// and on a cold page cache this much can take ten seconds.
const FLUSH_BYTES_TARGET: usize = 24 << 20;
/// A smaller range is never postponed, because it adds little.
const POSTPONED_BYTES_MIN: usize = 1 << 20;

/// Takes the data for the next flush. Call this without the writer lock. Ranges that are left out stay
/// marked as frozen. That includes those for which `claim` finds no space.
pub(super) fn take_and_prefetch(
    file: &EngineFile,
    common: &SharedState,
    claim: &mut Claim<'_>,
) -> Result<Vec<FrozenData>, EngineError> {
    let mut taken = Vec::new();
    take_more(file, &mut taken, claim);
    if prefetch(&taken, common)? && !common.has_memory_pressure() {
        // Ranges that become due together freeze moments apart. Let them share one delta run.
        let prefetched = taken.len();
        take_more(file, &mut taken, claim);
        prefetch(&taken[prefetched..], common)?;
    }
    taken.sort_by_key(|frozen| frozen.range.id);
    Ok(taken)
}

/// Adds the frozen data of ranges that are not in `taken` yet. Those that have waited longest go first.
fn take_more(file: &EngineFile, taken: &mut Vec<FrozenData>, claim: &mut Claim<'_>) {
    let ranges = file.take_frozen();
    let mut waiting: Vec<_> = ranges.iter().filter_map(Range::frozen_data).collect();
    waiting.sort_by_cached_key(|frozen| Reverse(frozen.range.postponed.load(Ordering::Relaxed)));
    let earlier = taken.len();
    let mut bytes: usize = taken.iter().map(FrozenData::bytes).sum();
    for frozen in waiting {
        let id = frozen.range.id;
        let is_taken = taken[..earlier].iter().any(|other| other.range.id == id);
        if is_taken {
            file.wake(id);
        } else if bytes >= FLUSH_BYTES_TARGET && frozen.bytes() >= POSTPONED_BYTES_MIN {
            frozen.range.postponed.fetch_add(1, Ordering::Relaxed);
            file.wake(id);
        } else if !claim.try_add_flush(&frozen.tables) {
            file.mark_frozen(id);
        } else {
            frozen.range.postponed.store(0, Ordering::Relaxed);
            bytes += frozen.bytes();
            taken.push(frozen);
        }
    }
}

/// Prefetches the data that is likely to go to a delta run. Returns whether there was any.
fn prefetch(taken: &[FrozenData], common: &SharedState) -> Result<bool, EngineError> {
    let mut has_prefetched = false;
    for frozen in taken {
        if delta::should_prefetch(frozen, common)? {
            delta::prefetch(&frozen.tables, &frozen.view, frozen.floor, common)?;
            has_prefetched = true;
        }
    }
    Ok(has_prefetched)
}
