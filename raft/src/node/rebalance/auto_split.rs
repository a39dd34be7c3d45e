//! Size-based splits, in keyspaces that enable them. Each leader measures its own ranges and splits those
//! that are too large at their midpoint.
//!
//! Measuring requires a full scan. A range is measured again only if the bytes flushed since the last
//! measurement could have taken it over the limit and amount to at least half of the limit. Ranges are
//! measured one at a time, with pauses in between.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use quorate_cluster::catalog::{CatalogError, CatalogView, KeyspaceView};
use quorate_cluster::colocation::nearest_split_key;
use quorate_cluster::splits::with_split;
use quorate_proto::internal as wire;
use quorate_storage::engine::SplitPoint;
use quorate_types::{RangeId, probe};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::Group;
use crate::node::catalog_updater::UpdateError;
use crate::node::rebalance::{Rebalancer, SCAN_INTERVAL};

/// Pause after a measurement, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 9;
/// Maximum pause. Ranges keep growing, so each measurement would otherwise take longer than the last.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Maximum concurrent automatic splits per cluster. Each lists a range and its two successors in the catalog.
const SPLITS_MAX: usize = 4;
const RANGES_PER_SPLIT: usize = 3;

/// The earliest time for the next measurement, or `None` while one is running.
#[derive(Debug)]
pub(crate) struct NextMeasurement(Mutex<Option<Instant>>);

impl Default for NextMeasurement {
    fn default() -> NextMeasurement {
        NextMeasurement(Mutex::new(Some(Instant::now() + SCAN_INTERVAL)))
    }
}

impl Rebalancer {
    /// Measures the largest split candidate that this node leads, and splits it if it is too large.
    pub(super) fn split_large_ranges(self: &Arc<Self>, view: &CatalogView) {
        let mut next = self.next_measurement.0.lock();
        if next.is_none_or(|next| Instant::now() < next) {
            return;
        }
        *next = Some(Instant::now() + SCAN_INTERVAL);
        let max = self.options.range_max_bytes;
        let size_if_due = self
            .ranges_to_split(view, CatalogView::splits_by_size)
            .into_iter()
            .filter_map(|group| {
                let bytes = group.size_estimate.suspected(self.flushed_bytes(&group), max)?;
                Some((bytes, group))
            });
        // Unmeasured ranges come first, the oldest among them.
        let Some((_, group)) = size_if_due.min_by_key(|(bytes, _)| Reverse(*bytes)) else {
            return;
        };
        *next = None;
        self.spawn_step(&group, move |rebalancer, group| async move {
            let started = Instant::now();
            let halves = rebalancer.measure_range(&group).await;
            let pause = PAUSE_MAX.min(started.elapsed() * PAUSE_FACTOR);
            *rebalancer.next_measurement.0.lock() = Some(Instant::now() + pause);
            if let Some(halves) = halves.filter(|halves| halves.bytes >= max) {
                rebalancer.split_large(&group, halves).await;
            }
        });
    }

    /// The ranges that this node leads and that are currently eligible for an automatic split, in the
    /// keyspaces for which `is_enabled` holds.
    pub(super) fn ranges_to_split(
        &self,
        view: &CatalogView,
        is_enabled: fn(&CatalogView, &KeyspaceView) -> bool,
    ) -> Vec<Arc<Group>> {
        if view.splitting().len() >= SPLITS_MAX * RANGES_PER_SPLIT {
            return Vec::new();
        }
        let keyspaces = view.keyspaces().iter();
        let split = keyspaces.filter(|keyspace| is_enabled(view, keyspace));
        let stable = split
            .flat_map(|keyspace| &keyspace.ranges)
            .filter(|range| !range.lineage.is_changing());
        let groups = stable.filter_map(|range| self.groups.get(range.id));
        let is_free = |group: &Arc<Group>| group.phase().permits().splits && !self.is_busy(group);
        groups.filter(|group| group.is_leader() && is_free(group)).collect()
    }

    /// Starts a split in the catalog. `at` is the first encoded key of the right half. If it falls among
    /// colocated keys, the split point moves to their boundary.
    pub(super) async fn split_at(&self, range: RangeId, at: &[u8]) -> Result<(), UpdateError> {
        let has_space = self.check_space_for_split(range).await;
        has_space.map_err(|problem| UpdateError::Refused(CatalogError::Refused(problem)))?;
        let view = self.catalog.current();
        let boundary = view.range(range).and_then(|(keyspace, range)| {
            nearest_split_key(&keyspace.colocation_separator, &range.interval, at)
        });
        // If there is no such boundary, the catalog rejects the split with a reason.
        let at = boundary.as_deref().unwrap_or(at);
        let change = |base: &wire::Catalog| with_split(base, range, at);
        self.updater.try_change(change).await.map(drop)
    }

    async fn split_large(&self, group: &Group, halves: SplitPoint) {
        let (range, bytes) = (group.range, halves.bytes);
        if let Some(size) = &mut *group.size_estimate.0.lock() {
            size.is_split_attempted = true;
        }
        let Some(middle) = halves.middle else {
            return;
        };
        probe!("split: started for size");
        tracing::info!(%range, bytes, "splitting large range");
        if let Err(error) = self.split_at(range, &middle).await {
            tracing::debug!(%range, %error, "failed to start split of large range");
            // A split that the catalog rejects is retried once the range has grown further.
            if matches!(error, UpdateError::TimedOut) {
                *group.size_estimate.0.lock() = None;
            }
        }
    }
}
