//! A group's in-memory state for moves, splits, merges and leader placement. `node::rebalance` drives them.
//! None of this is persisted: a new leader recovers the progress from the catalog and the log.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_types::NodeId;
use tokio::time::Instant;

use crate::group::Group;

/// A leader's state for its range's move.
#[derive(Default)]
pub(crate) struct MoveState {
    /// Whether a background step is in progress.
    pub(crate) is_busy: AtomicBool,
    /// The move's number, and when its target node was last reachable.
    heard: Mutex<Option<(u32, Instant)>>,
}

impl MoveState {
    /// How long the target node has been unreachable.
    pub(crate) fn silence(&self, number: u32, is_heard: bool) -> Duration {
        let mut heard = self.heard.lock();
        match *heard {
            Some((known, at)) if known == number && !is_heard => at.elapsed(),
            _ => {
                *heard = Some((number, Instant::now()));
                Duration::ZERO
            }
        }
    }
}

/// Delay between all reachable nodes learning of a split and the range's end. By then earlier requests have
/// finished, and later ones can find the successors.
const NOTICE: Duration = Duration::from_millis(300);
/// Maximum time to wait for all nodes to learn of a split.
const NOTICE_MAX: Duration = Duration::from_secs(3);

/// A leader's state for ending its range.
#[derive(Default)]
pub(crate) struct SplitState {
    /// The catalog epoch and time at which the leader learned of the end, and when all nodes knew of it.
    noticed: Mutex<Option<Notice>>,
}

#[derive(Clone, Copy)]
struct Notice {
    epoch: u64,
    since: Instant,
    all_since: Option<Instant>,
}

impl SplitState {
    /// Whether the other nodes have had time to learn of the end. `all_know` reports whether all reachable
    /// nodes have the given catalog epoch.
    pub(crate) fn is_due(&self, epoch: u64, all_know: impl Fn(u64) -> bool) -> bool {
        let mut noticed = self.noticed.lock();
        let now = Instant::now();
        let notice = noticed.get_or_insert(Notice {
            epoch,
            since: now,
            all_since: None,
        });
        if notice.all_since.is_none() && all_know(notice.epoch) {
            notice.all_since = Some(now);
        }
        notice
            .all_since
            .is_some_and(|since| since.elapsed() >= NOTICE)
            || notice.since.elapsed() >= NOTICE_MAX
    }
}

/// A leader's state for its range's merge.
#[derive(Default)]
pub(crate) struct MergeState(Mutex<Option<Begun>>);

#[derive(Clone, Copy)]
pub(crate) struct Begun {
    pub(crate) number: u64,
    /// When this leader learned of the merge.
    pub(crate) since: Instant,
    /// When both ranges were found on the same nodes.
    pub(crate) together: Option<Instant>,
    /// When the ranges became ready for the hold.
    pub(crate) ready: Option<Instant>,
    /// An upper bound on the index of the `Hold` entry.
    pub(crate) held_at: Option<u64>,
}

impl MergeState {
    /// Updates and returns the state of a merge.
    pub(crate) fn note(&self, number: u64, change: impl FnOnce(&mut Begun)) -> Begun {
        let mut state = self.0.lock();
        let known = state.filter(|known| known.number == number);
        let mut known = known.unwrap_or(Begun {
            number,
            since: Instant::now(),
            together: None,
            ready: None,
            held_at: None,
        });
        change(&mut known);
        *state = Some(known);
        known
    }
}

/// Maximum log entries per second for a range to count as calm.
const ENTRIES_A_SECOND_MAX: f64 = 50.0;

/// How long a range has been calm, and its size as measured since then.
#[derive(Debug, Default)]
pub(crate) struct Calm(Mutex<Option<Since>>);

#[derive(Clone, Copy, Debug)]
struct Since {
    calm: Instant,
    looked: Instant,
    applied: u64,
    /// The range's size, measured once it has been calm for long enough.
    bytes: Option<u64>,
}

/// The state of a merge candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    Busy,
    Unmeasured,
    Takes(u64),
}

impl Calm {
    pub(crate) fn look(&self, applied: u64, after: Duration) -> Found {
        let mut since = self.0.lock();
        let now = Instant::now();
        let anew = Since {
            calm: now,
            looked: now,
            applied,
            bytes: None,
        };
        let known = since.get_or_insert(anew);
        let entries = applied.saturating_sub(known.applied) as f64;
        if entries > (now - known.looked).as_secs_f64().max(1.0) * ENTRIES_A_SECOND_MAX {
            *known = anew;
        }
        (known.looked, known.applied) = (now, applied);
        match known.bytes {
            _ if known.calm.elapsed() < after => Found::Busy,
            None => Found::Unmeasured,
            Some(bytes) => Found::Takes(bytes),
        }
    }

    /// Restarts the calm period.
    pub(crate) fn begin_anew(&self) {
        *self.0.lock() = None;
    }

    pub(crate) fn measured(&self, bytes: u64) {
        if let Some(since) = &mut *self.0.lock() {
            since.bytes = Some(bytes);
        }
    }
}

/// A range's last measured size and its flushed byte count at that time, if it has been measured.
#[derive(Debug, Default)]
pub(crate) struct Measured(pub(crate) Mutex<Option<Size>>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    pub(crate) flushed: u64,
    /// Whether a split was attempted after this measurement.
    pub(crate) is_tried: bool,
}

/// Growth after which a requested size is measured again: a divisor of the size, and a minimum in bytes.
const GROWN_SHARE: u64 = 10;
const GROWN_MIN_BYTES: u64 = 64 << 10;

impl Measured {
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
            grown > (size.bytes / GROWN_SHARE).max(GROWN_MIN_BYTES)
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
        let waits = size.bytes >= max && !size.is_tried;
        (waits || bytes >= max && grown >= max / 2).then_some(bytes)
    }
}

/// A leader moves to a region that sends this many times its own region's requests, with a minimum count, for
/// several consecutive checks. This prevents flapping between regions with similar load.
const WRITES_TIMES_MIN: u32 = 2;
const WRITES_MIN: u32 = 3;
const LOOKS_MIN: u32 = 3;

/// Tracks where leader-only requests come from.
#[derive(Default)]
pub(crate) struct Writers(pub(crate) Mutex<Asked>);

#[derive(Default)]
pub(crate) struct Asked {
    /// Requests since the last check, by the client's gateway node.
    by_node: BTreeMap<NodeId, u32>,
    /// The other region with the most requests, and for how many consecutive checks.
    ahead: Option<(String, u32)>,
}

impl Asked {
    /// Returns the region that the leader should move to, if it is not `own`, and resets the counts.
    pub(crate) fn look<'a>(
        &mut self,
        own: &str,
        region_of: impl Fn(NodeId) -> &'a str,
    ) -> Option<String> {
        let mut by_region: BTreeMap<&str, u32> = BTreeMap::new();
        for (node, count) in std::mem::take(&mut self.by_node) {
            *by_region.entry(region_of(node)).or_default() += count;
        }
        let here = by_region.remove(own).unwrap_or(0);
        let most = by_region.into_iter().max_by_key(|(_, count)| *count);
        let before = self.ahead.take();
        let (region, _) =
            most.filter(|(_, count)| *count >= WRITES_MIN.max(here * WRITES_TIMES_MIN))?;
        let looks = 1 + before
            .filter(|(was, _)| was == region)
            .map_or(0, |(_, looks)| looks);
        self.ahead = Some((region.to_owned(), looks));
        (looks >= LOOKS_MIN).then(|| region.to_owned())
    }
}

impl Group {
    /// Records a leader-only request from a client of `node`.
    pub fn count_writer(&self, node: NodeId) {
        if self.distances.has_regions() {
            let mut asked = self.writers.0.lock();
            let count = asked.by_node.entry(node).or_default();
            *count = count.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_range_is_calm_while_hardly_anything_is_written() {
        let calm = Calm::default();
        let after = Duration::from_secs(60);
        let mut applied = 0;
        let mut looks = async |times: u32, entries: u64| {
            let mut found = Found::Busy;
            for _ in 0..times {
                tokio::time::sleep(Duration::from_secs(5)).await;
                applied += entries;
                found = calm.look(applied, after);
            }
            found
        };
        assert_eq!(looks(12, 100).await, Found::Busy);
        assert_eq!(looks(1, 100).await, Found::Unmeasured);
        calm.measured(7);
        assert_eq!(looks(1, 100).await, Found::Takes(7));
        assert_eq!(looks(1, 1_000).await, Found::Busy, "writes have resumed");
        assert_eq!(looks(12, 0).await, Found::Unmeasured);
    }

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
        // Many small changes to a range that is just under the limit.
        set(799, 5_000);
        assert_eq!(measured.suspected(5_399, 800), None);
        assert_eq!(measured.suspected(5_400, 800), Some(1_199));
        // A measurement for a size request found it too large.
        set(900, 5_000);
        assert_eq!(measured.suspected(5_000, 800), Some(900));
    }

    #[test]
    fn leaders_follow_a_region_that_writes_much_more_for_a_while() {
        let mut asked = Asked::default();
        let mut look = |here, there| {
            asked.by_node = BTreeMap::from([(NodeId(1), here), (NodeId(2), there)]);
            asked.look("eu", |node| if node == NodeId(1) { "eu" } else { "us" })
        };
        assert!((0..10).all(|_| look(100, 150).is_none()));
        assert!((0..10).all(|_| look(0, 1).is_none()));
        let bursts = [(0, 500), (0, 500), (500, 0), (0, 500), (0, 500)];
        assert!(
            bursts
                .into_iter()
                .all(|(here, there)| look(here, there).is_none())
        );
        assert_eq!(look(100, 200).as_deref(), Some("us"));
    }
}
