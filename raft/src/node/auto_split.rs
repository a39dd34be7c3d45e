//! Ranges that have grown too large are cut in their middle, in keyspaces that want that: each by its
//! leader, which alone looks how large they are.
//!
//! Measuring reads all of a range. So it is done where what was flushed since the last time could have
//! made it too large, and is at least half of that; of one range at a time, with rests in between.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_cluster::catalog::CatalogView;
use quorate_cluster::splits::with_split;
use quorate_cluster::together::cut_near;
use quorate_proto::internal as wire;
use quorate_storage::engine::Halves;
use quorate_types::{RangeId, Splitting};
use tokio::time::Instant;

use crate::group::Group;
use crate::node::Inner;
use crate::node::reconcile::{UPDATE_ATTEMPT_TIMEOUT, UpdateError};

const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Rest after a range was measured, in times of how long that took.
const REST: u32 = 9;
/// The longest rest. Ranges grow meanwhile, and would take longer to measure with each time.
const REST_MAX: Duration = Duration::from_secs(10);
/// Ranges of a cluster that split at the same time by themselves. Each is in the catalog with two heirs.
const SPLITS_MAX: usize = 4;
const RANGES_PER_SPLIT: usize = 3;

/// How large a range was, and what had been flushed by then; nothing: not known yet.
#[derive(Debug, Default)]
pub(crate) struct Measured(Mutex<Option<Size>>);

#[derive(Clone, Copy, Debug)]
struct Size {
    bytes: u64,
    flushed: u64,
    /// It was too large, and a cut was tried.
    is_tried: bool,
}

/// Growth of a range after which its size is measured anew for whoever asks: a part of it, and bytes.
const GROWN_SHARE: u64 = 10;
const GROWN_MIN_BYTES: u64 = 64 << 10;

impl Measured {
    /// Bytes that the range takes at most, by now; none: it was never measured.
    pub(crate) fn bytes(&self, flushed: u64) -> Option<u64> {
        let size = (*self.0.lock())?;
        Some(size.bytes + flushed.saturating_sub(size.flushed))
    }

    /// Bytes that the range took when it was last measured.
    pub(crate) fn last_bytes(&self) -> Option<u64> {
        self.0.lock().map(|size| size.bytes)
    }

    /// Whether it was never measured, or may have grown by much since.
    pub(crate) fn has_changed(&self, flushed: u64) -> bool {
        self.0.lock().is_none_or(|size| {
            let grown = flushed.saturating_sub(size.flushed);
            grown > (size.bytes / GROWN_SHARE).max(GROWN_MIN_BYTES)
        })
    }

    /// How large a range may have grown since it was measured; none: not so large that it is due.
    fn suspected(&self, flushed: u64, max: u64) -> Option<u64> {
        let Some(size) = *self.0.lock() else {
            return Some(u64::MAX);
        };
        let grown = flushed.saturating_sub(size.flushed);
        let bytes = size.bytes + grown;
        // Others measure too, and cut nothing.
        let waits = size.bytes >= max && !size.is_tried;
        (waits || bytes >= max && grown >= max / 2).then_some(bytes)
    }
}

/// When a range may be measured next; none: one is being measured.
#[derive(Debug)]
pub(crate) struct NextMeasure(Mutex<Option<Instant>>);

impl Default for NextMeasure {
    fn default() -> NextMeasure {
        NextMeasure(Mutex::new(Some(Instant::now() + LOOK_INTERVAL)))
    }
}

impl Inner {
    /// Looks for ranges led here that have grown too large, and begins to cut the largest.
    pub(crate) fn split_large_ranges(self: &Arc<Self>, view: &CatalogView) {
        let mut next = self.next_measure.0.lock();
        if next.is_none_or(|next| Instant::now() < next) {
            return;
        }
        *next = Some(Instant::now() + LOOK_INTERVAL);
        let max = self.options.range_max_bytes;
        let suspected = self.ranges_to_split(view).into_iter().filter_map(|group| {
            let bytes = group
                .measured
                .suspected(group.table().flushed_bytes(), max)?;
            Some((bytes, group))
        });
        // Of those that nobody has measured, the oldest.
        let Some((_, group)) = suspected.min_by_key(|(bytes, _)| Reverse(*bytes)) else {
            return;
        };
        *next = None;
        self.step(&group, move |inner, group| async move {
            let began = Instant::now();
            let halves = inner.measure_range(&group).await;
            let rest = REST_MAX.min(began.elapsed() * REST);
            *inner.next_measure.0.lock() = Some(Instant::now() + rest);
            if let Some(halves) = halves.filter(|halves| halves.bytes >= max) {
                inner.split_large(&group, halves).await;
            }
        });
    }

    /// The ranges led here that may be cut now, by what their keyspaces want.
    pub(crate) fn ranges_to_split(&self, view: &CatalogView) -> Vec<Arc<Group>> {
        if view.splitting().len() >= SPLITS_MAX * RANGES_PER_SPLIT {
            return Vec::new();
        }
        let keyspaces = view.keyspaces().iter();
        let split = keyspaces.filter(|keyspace| keyspace.splitting == Splitting::Auto);
        let settled = split
            .flat_map(|keyspace| &keyspace.ranges)
            .filter(|range| !range.lineage.is_changing());
        let groups = settled.filter_map(|range| self.group(range.id));
        let is_free = |group: &Arc<Group>| !group.moving.is_busy.load(Ordering::Relaxed);
        groups
            .filter(|group| group.is_leader() && is_free(group))
            .collect()
    }

    /// Has the catalog cut a range at a key as it is stored: the first one of the right half. Keys that stay
    /// together move the cut to their border.
    pub(crate) async fn split_at(&self, range: RangeId, at: &[u8]) -> Result<(), UpdateError> {
        let view = self.catalog.borrow().clone();
        let near = view
            .range(range)
            .and_then(|(keyspace, range)| cut_near(&keyspace.together, &range.interval, at));
        // Where there is no such border the catalog says why.
        let at = near.as_deref().unwrap_or(at);
        let change = |base: &wire::Catalog| with_split(base, range, at);
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        self.update_catalog(deadline, change).await.map(drop)
    }

    pub(crate) async fn measure_range(&self, group: &Group) -> Option<Halves> {
        let flushed = group.table().flushed_bytes();
        let halves = group.table().halves().await;
        let refused =
            |error| tracing::debug!(range = %group.range, %error, "a range was not measured");
        let halves = halves.map_err(refused).ok()?;
        let bytes = halves.bytes;
        *group.measured.0.lock() = Some(Size {
            bytes,
            flushed,
            is_tried: false,
        });
        Some(halves)
    }

    async fn split_large(&self, group: &Group, halves: Halves) {
        let (range, bytes) = (group.range, halves.bytes);
        if let Some(size) = &mut *group.measured.0.lock() {
            size.is_tried = true;
        }
        let Some(middle) = halves.middle else {
            return;
        };
        tracing::info!(%range, bytes, "a range has grown large, and is cut in two");
        if let Err(error) = self.split_at(range, &middle).await {
            tracing::debug!(%range, %error, "a large range stays whole for now");
            // What the catalog refuses now is asked again when the range has grown further.
            if matches!(error, UpdateError::TimedOut) {
                *group.measured.0.lock() = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_measured_when_it_may_have_grown_too_large() {
        let measured = Measured::default();
        assert_eq!(measured.suspected(0, 800), Some(u64::MAX), "nobody knows");
        let set = |bytes, flushed| {
            *measured.0.lock() = Some(Size {
                bytes,
                flushed,
                is_tried: false,
            })
        };
        set(100, 5_000);
        assert_eq!(measured.suspected(5_600, 800), None);
        assert_eq!(measured.suspected(5_700, 800), Some(800));
        // Many small changes of a range that is nearly too large.
        set(799, 5_000);
        assert_eq!(measured.suspected(5_399, 800), None);
        assert_eq!(measured.suspected(5_400, 800), Some(1_199));
        // Somebody who looked at sizes has found it too large.
        set(900, 5_000);
        assert_eq!(measured.suspected(5_000, 800), Some(900));
    }
}
