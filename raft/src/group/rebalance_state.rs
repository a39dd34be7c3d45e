//! A group's in-memory state for splits, sizes and leader placement, which both it and `node::rebalance` use.
//! None of this is persisted: a new leader recovers the progress from the catalog and the log.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;

use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::consensus::types::log_id_term;
use crate::group::Group;

/// Delay between all reachable nodes learning of a split and the range's end. By then earlier requests have
/// finished, and later ones can find the successors.
const NOTICE_DELAY: Duration = Duration::from_millis(300);
/// Maximum time to wait for all nodes to learn of a split.
const NOTICE_MAX: Duration = Duration::from_secs(3);
/// How long the catalog keeps a parent for a healthy follower that has not reached its end.
const FOLLOWER_WAIT_MAX: Duration = Duration::from_secs(120);
/// How long the wait continues if that follower becomes unhealthy, as an overloaded node briefly does.
const FOLLOWER_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A replica's state for ending its range, or for starting it as a successor.
#[derive(Default)]
pub(crate) struct SplitState {
    /// The catalog epoch and time at which the leader learned of the end, and when all nodes knew of it.
    noticed: Mutex<Option<Notice>>,
    /// Set while the leader throttles the range's writes, so that its flushes catch up before the end.
    pub(crate) is_draining: AtomicBool,
    /// Set while a task flushes the range ahead of its end.
    pub(crate) is_flushing: AtomicBool,
    /// The rounds left for the task that prefetches for the final flush, or 0 if none is running.
    pub(crate) prefetch_rounds: AtomicUsize,
    /// When this replica, as a successor's leader, first and last saw a healthy follower without the successor.
    follower_lagged: Mutex<Option<(Instant, Instant)>>,
}

#[derive(Clone, Copy)]
struct Notice {
    epoch: u64,
    since: Instant,
    all_known_since: Option<Instant>,
}

impl SplitState {
    /// Whether to keep waiting for the followers that lack this successor, given whether any of them is healthy.
    pub(crate) fn should_await_followers(&self, is_any_healthy: bool) -> bool {
        let mut lagged = self.follower_lagged.lock();
        let now = Instant::now();
        if is_any_healthy {
            *lagged = Some((lagged.map_or(now, |(first, _)| first), now));
        }
        lagged.is_some_and(|(first, last)| {
            now - first < FOLLOWER_WAIT_MAX && now - last < FOLLOWER_GRACE_PERIOD
        })
    }

    /// Whether the other nodes have had time to learn of the end. `all_know` reports whether all reachable
    /// nodes have the given catalog epoch.
    pub(crate) fn is_due(&self, epoch: u64, all_know: impl Fn(u64) -> bool) -> bool {
        let mut noticed = self.noticed.lock();
        let now = Instant::now();
        let notice = noticed.get_or_insert(Notice { epoch, since: now, all_known_since: None });
        if notice.all_known_since.is_none() && all_know(notice.epoch) {
            notice.all_known_since = Some(now);
        }
        notice.all_known_since.is_some_and(|since| since.elapsed() >= NOTICE_DELAY)
            || notice.since.elapsed() >= NOTICE_MAX
    }
}

/// A range's last measured size and its flushed byte count at that time, if it has been measured.
#[derive(Debug, Default)]
pub(crate) struct SizeEstimate(pub(crate) Mutex<Option<Size>>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    pub(crate) flushed: u64,
    /// Whether a split was attempted after this measurement.
    pub(crate) is_split_attempted: bool,
}

/// Growth after which a requested size is measured again: a divisor of the size, and a minimum in bytes.
const GROWTH_DIVISOR: u64 = 10;
const GROWTH_MIN_BYTES: u64 = 64 << 10;

impl SizeEstimate {
    /// An upper bound on the range's current size in bytes, or `None` if it was never measured.
    pub(crate) fn bytes(&self, flushed: u64) -> Option<u64> {
        let size = (*self.0.lock())?;
        Some(size.bytes + flushed.saturating_sub(size.flushed))
    }

    /// The last measured size, in bytes.
    pub(crate) fn last_bytes(&self) -> Option<u64> {
        self.0.lock().map(|size| size.bytes)
    }

    /// Whether the range was never measured, or may have grown significantly since.
    pub(crate) fn has_changed(&self, flushed: u64) -> bool {
        self.0.lock().is_none_or(|size| {
            let grown = flushed.saturating_sub(size.flushed);
            grown > (size.bytes / GROWTH_DIVISOR).max(GROWTH_MIN_BYTES)
        })
    }

    /// The range's largest possible size if it is due to be measured, otherwise `None`.
    pub(crate) fn suspected(&self, flushed: u64, max: u64) -> Option<u64> {
        let Some(size) = *self.0.lock() else {
            return Some(u64::MAX);
        };
        let grown = flushed.saturating_sub(size.flushed);
        let bytes = size.bytes + grown;
        // Measurements made for other purposes do not trigger a split.
        let needs_split = size.bytes >= max && !size.is_split_attempted;
        (needs_split || bytes >= max && grown >= max / 2).then_some(bytes)
    }
}

/// A leader moves to a region that sends this many times its own region's requests, with a minimum count, for
/// several consecutive checks. This prevents flapping between regions with similar load.
const WRITE_RATIO_MIN: u32 = 2;
const WRITES_MIN: u32 = 3;
const CHECKS_MIN: u32 = 3;

/// Tracks where leader-only requests come from.
#[derive(Default)]
pub(crate) struct RequestOrigins(pub(crate) Mutex<OriginCounts>);

#[derive(Default)]
pub(crate) struct OriginCounts {
    /// Requests since the last check, by the client's gateway node.
    by_node: BTreeMap<NodeId, u32>,
    /// The other region with the most requests, and for how many consecutive checks.
    busiest_region: Option<(String, u32)>,
}

impl OriginCounts {
    /// Returns the region that the leader should move to, if it is not `own`, and resets the counts.
    pub(crate) fn check<'a>(
        &mut self,
        own: &str,
        region_of: impl Fn(NodeId) -> &'a str,
    ) -> Option<String> {
        let mut by_region: BTreeMap<&str, u32> = BTreeMap::new();
        for (node, count) in std::mem::take(&mut self.by_node) {
            *by_region.entry(region_of(node)).or_default() += count;
        }
        let local = by_region.remove(own).unwrap_or(0);
        let busiest = by_region.into_iter().max_by_key(|(_, count)| *count);
        let before = self.busiest_region.take();
        let (region, _) =
            busiest.filter(|(_, count)| *count >= WRITES_MIN.max(local * WRITE_RATIO_MIN))?;
        let checks =
            1 + before.filter(|(previous, _)| previous == region).map_or(0, |(_, checks)| checks);
        self.busiest_region = Some((region.to_owned(), checks));
        (checks >= CHECKS_MIN).then(|| region.to_owned())
    }
}

impl Group {
    /// Records a leader-only request from a client of `node`.
    pub fn record_request_origin(&self, node: NodeId) {
        if self.network.distances.has_regions() {
            let mut counts = self.request_origins.0.lock();
            let count = counts.by_node.entry(node).or_default();
            *count = count.saturating_add(1);
        }
    }

    /// If the range has ended in a merge, returns its neighbour and the merged range.
    pub fn merge_result(&self) -> Option<(RangeId, RangeId)> {
        let machine = self.shared.machine.lock();
        let end = machine.ended()?;
        let neighbour = end.joined.iter().find(|id| **id != self.range.0)?;
        Some((RangeId(*neighbour), RangeId(end.heirs.first()?.range)))
    }

    /// Whether this leader has committed an entry in its own term, which proves that a majority has the
    /// range.
    pub(crate) fn has_own_entry(&self) -> bool {
        let metrics = self.metrics();
        let applied = metrics.last_applied.as_ref();
        applied.is_some_and(|id| log_id_term(id) == metrics.current_term && id.index > 0)
    }

    /// Whether all voters have the entry at `index`.
    pub(crate) fn all_have_index(&self, index: u64, voters: &BTreeSet<u64>) -> bool {
        let metrics = self.metrics();
        let Some(replication) = &metrics.replication else {
            return false;
        };
        voters.iter().filter(|id| **id != self.id).all(|id| {
            let matched = replication.get(id).and_then(Option::as_ref);
            matched.is_some_and(|matched| matched.index >= index)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_measured_when_it_may_have_grown_too_large() {
        let record_size = SizeEstimate::default();
        assert_eq!(record_size.suspected(0, 800), Some(u64::MAX), "nobody knows");
        let set = |bytes, flushed| {
            *record_size.0.lock() = Some(Size { bytes, flushed, is_split_attempted: false })
        };
        set(100, 5_000);
        assert_eq!(record_size.suspected(5_600, 800), None);
        assert_eq!(record_size.suspected(5_700, 800), Some(800));
        // Many small changes to a range that is just under the limit.
        set(799, 5_000);
        assert_eq!(record_size.suspected(5_399, 800), None);
        assert_eq!(record_size.suspected(5_400, 800), Some(1_199));
        // A measurement for a size request found it too large.
        set(900, 5_000);
        assert_eq!(record_size.suspected(5_000, 800), Some(900));
    }

    #[test]
    fn leader_moves_to_a_consistently_busier_region() {
        let mut counts = OriginCounts::default();
        let mut check = |local, remote| {
            counts.by_node = BTreeMap::from([(NodeId(1), local), (NodeId(2), remote)]);
            counts.check("eu", |node| if node == NodeId(1) { "eu" } else { "us" })
        };
        assert!((0..10).all(|_| check(100, 150).is_none()));
        assert!((0..10).all(|_| check(0, 1).is_none()));
        let bursts = [(0, 500), (0, 500), (500, 0), (0, 500), (0, 500)];
        assert!(bursts.into_iter().all(|(local, remote)| check(local, remote).is_none()));
        assert_eq!(check(100, 200).as_deref(), Some("us"));
    }
}
