//! Size-based splits, in keyspaces that enable them. Each leader measures its own ranges and splits those
//! that are too large at their midpoint.
//!
//! Measuring requires a full scan. A range is measured again only if the bytes flushed since the last
//! measurement could have taken it over the limit and amount to at least half of the limit. Ranges are
//! measured one at a time, with pauses in between.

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
use crate::group::rebalance_state::Size;
use crate::node::Inner;
use crate::node::reconcile::{UPDATE_ATTEMPT_TIMEOUT, UpdateError};

const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// Pause after a measurement, as a multiple of its duration.
const REST: u32 = 9;
/// Maximum pause. Ranges keep growing, so each measurement would otherwise take longer than the last.
const REST_MAX: Duration = Duration::from_secs(10);
/// Maximum concurrent automatic splits per cluster. Each lists a range and its two successors in the catalog.
const SPLITS_MAX: usize = 4;
const RANGES_PER_SPLIT: usize = 3;

/// The earliest time for the next measurement, or `None` while one is running.
#[derive(Debug)]
pub(crate) struct NextMeasure(Mutex<Option<Instant>>);

impl Default for NextMeasure {
    fn default() -> NextMeasure {
        NextMeasure(Mutex::new(Some(Instant::now() + LOOK_INTERVAL)))
    }
}

impl Inner {
    /// Measures the largest split candidate that this node leads, and splits it if it is too large.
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
        // Unmeasured ranges come first, the oldest among them.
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

    /// The ranges that this node leads and that are currently eligible for an automatic split.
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

    /// Starts a split in the catalog. `at` is the first encoded key of the right half. If it falls among
    /// colocated keys, the split point moves to their boundary.
    pub(crate) async fn split_at(&self, range: RangeId, at: &[u8]) -> Result<(), UpdateError> {
        let view = self.catalog.borrow().clone();
        let near = view
            .range(range)
            .and_then(|(keyspace, range)| cut_near(&keyspace.together, &range.interval, at));
        // If there is no such boundary, the catalog rejects the split with a reason.
        let at = near.as_deref().unwrap_or(at);
        let change = |base: &wire::Catalog| with_split(base, range, at);
        let deadline = Instant::now() + self.time_for(UPDATE_ATTEMPT_TIMEOUT);
        self.update_catalog(deadline, change).await.map(drop)
    }

    pub(crate) async fn measure_range(&self, group: &Group) -> Option<Halves> {
        let flushed = group.table().flushed_bytes();
        let halves = group.table().halves().await;
        let refused =
            |error| tracing::debug!(range = %group.range, %error, "failed to measure range size");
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
        tracing::info!(%range, bytes, "splitting large range");
        if let Err(error) = self.split_at(range, &middle).await {
            tracing::debug!(%range, %error, "failed to start split of large range");
            // A split that the catalog rejects is retried once the range has grown further.
            if matches!(error, UpdateError::TimedOut) {
                *group.measured.0.lock() = None;
            }
        }
    }
}
