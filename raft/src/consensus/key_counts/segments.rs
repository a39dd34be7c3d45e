//! The keys that exist in some intervals at one revision. Each interval has its count, and its keys while they fit.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;

/// Estimated memory of a key, in addition to its bytes.
const KEY_OVERHEAD_BYTES: usize = 32;
/// Estimated memory of a segment, in addition to its bounds and keys.
const SEGMENT_OVERHEAD_BYTES: usize = 192;

/// A key in its own allocation, so that it does not pin a message.
pub(super) type Key = Box<[u8]>;

/// An interval whose number of keys is known.
struct Segment {
    /// Exclusive.
    end: Bytes,
    count: usize,
    /// Sorted. `None` once they were evicted.
    keys: Option<Vec<Key>>,
}

impl Segment {
    fn bytes(&self, start: &[u8]) -> usize {
        let keys: usize = self.keys.iter().flatten().map(|key| key_bytes(key)).sum();
        SEGMENT_OVERHEAD_BYTES + start.len() + self.end.len() + keys
    }
}

fn key_bytes(key: &[u8]) -> usize {
    KEY_OVERHEAD_BYTES + key.len()
}

/// The number of sorted keys that are below `bound`.
fn rank(keys: &[Key], bound: &[u8]) -> usize {
    keys.partition_point(|key| &key[..] < bound)
}

/// The count of the first part of an interval.
pub(super) struct Counted {
    pub(super) count: usize,
    /// The unknown keys that follow that part, unless it is the whole interval.
    pub(super) gap: Option<std::ops::Range<Bytes>>,
}

/// Disjoint segments, with gaps about which nothing is known.
pub(super) struct Segments {
    by_start: BTreeMap<Bytes, Segment>,
    /// Segments are merged up to this many keys, and split at twice as many.
    segment_keys: usize,
    bytes: usize,
    bytes_max: usize,
}

impl Segments {
    pub(super) fn new(segment_keys: usize, bytes_max: usize) -> Segments {
        Segments { by_start: BTreeMap::new(), segment_keys, bytes: 0, bytes_max }
    }

    /// The last segment that starts below `key`.
    fn before(&self, key: &[u8]) -> Option<(&Bytes, &Segment)> {
        self.by_start.range::<[u8], _>((Unbounded, Excluded(key))).next_back()
    }

    fn containing(&self, key: &[u8]) -> Option<(&Bytes, &Segment)> {
        let mut candidates = self.by_start.range::<[u8], _>((Unbounded, Included(key)));
        candidates.next_back().filter(|(_, segment)| key < &segment.end[..])
    }

    /// Whether a key exists, if that is known.
    pub(super) fn exists(&self, key: &[u8]) -> Option<bool> {
        let keys = self.containing(key)?.1.keys.as_ref()?;
        Some(keys.get(rank(keys, key)).is_some_and(|found| &found[..] == key))
    }

    /// Counts the keys of `[start, end)`, which must not be empty, up to the first gap.
    pub(super) fn count(&mut self, start: &Bytes, end: &Bytes) -> Counted {
        // A segment without keys cannot be counted in part, so it becomes a gap.
        for bound in [start, end] {
            let divided = self.before(bound).filter(|(_, it)| it.keys.is_none() && *bound < it.end);
            if let Some(from) = divided.map(|(from, _)| from.clone()) {
                self.take(&from);
            }
        }
        let first = self.containing(start).map_or(start, |(from, _)| from);
        let (mut count, mut reached, mut gap_end) = (0, start, end);
        for (from, segment) in self.by_start.range::<Bytes, _>(first..end) {
            if from > reached {
                gap_end = from;
                break;
            }
            count += match &segment.keys {
                Some(keys) if from < start || *end < segment.end => {
                    rank(keys, end) - rank(keys, start)
                }
                _ => segment.count,
            };
            reached = &segment.end;
        }
        let gap = (reached < end).then(|| reached.clone()..gap_end.clone());
        Counted { count, gap }
    }

    /// Records the sorted keys of `[start, end)`, unless a part of that interval is known already.
    pub(super) fn fill(&mut self, start: &Bytes, end: &Bytes, keys: Vec<Key>) {
        if self.before(end).is_none_or(|(_, segment)| segment.end <= *start) {
            self.put_keys(start.clone(), end.clone(), keys);
            self.merge_at(end);
            self.merge_at(start);
            self.evict();
        }
    }

    /// Adds a key that did not exist, or removes one that did.
    pub(super) fn update(&mut self, key: &[u8], exists: bool) {
        let mut candidates = self.by_start.range_mut::<[u8], _>((Unbounded, Included(key)));
        let Some((start, segment)) = candidates.next_back().filter(|(_, it)| key < &it.end[..])
        else {
            return;
        };
        segment.count = if exists { segment.count + 1 } else { segment.count - 1 };
        if let Some(keys) = &mut segment.keys {
            let index = rank(keys, key);
            if exists {
                keys.insert(index, key.into());
                self.bytes += key_bytes(key);
            } else {
                keys.remove(index);
                self.bytes -= key_bytes(key);
                if keys.capacity() > 4 * keys.len() {
                    keys.shrink_to_fit();
                }
            }
        }
        let (start, end, count) = (start.clone(), segment.end.clone(), segment.count);
        if count >= 2 * self.segment_keys {
            // Without its keys it cannot be split, and becomes a gap.
            if let Some(keys) = self.take(&start) {
                self.put_keys(start, end, keys);
            }
        } else if !exists {
            self.merge_at(&end);
            self.merge_at(&start);
        }
        self.evict();
    }

    /// Fills a gap with as many segments as its keys need.
    fn put_keys(&mut self, start: Bytes, mut end: Bytes, mut keys: Vec<Key>) {
        while keys.len() >= 2 * self.segment_keys {
            let upper = keys.split_off(keys.len() - self.segment_keys);
            let middle = Bytes::copy_from_slice(&upper[0]);
            self.put_keys(middle.clone(), end, upper);
            end = middle;
        }
        keys.shrink_to_fit();
        let segment = Segment { end, count: keys.len(), keys: Some(keys) };
        self.bytes += segment.bytes(&start);
        self.by_start.insert(start, segment);
    }

    /// Removes a segment, and returns its keys if it has them.
    fn take(&mut self, start: &Bytes) -> Option<Vec<Key>> {
        let segment = self.by_start.remove(start)?;
        self.bytes -= segment.bytes(start);
        segment.keys
    }

    /// Merges the segments that meet at `bound`, if they are small and have their keys.
    fn merge_at(&mut self, bound: &Bytes) {
        if let (Some((start, left)), Some(right)) = (self.before(bound), self.by_start.get(bound))
            && left.end == *bound
            && left.count + right.count <= self.segment_keys
            && left.keys.is_some()
            && right.keys.is_some()
        {
            let (start, end) = (start.clone(), right.end.clone());
            let parts = [self.take(&start), self.take(bound)];
            self.put_keys(start, end, parts.into_iter().flatten().flatten().collect());
        }
    }

    /// At the memory limit, keeps only the counts. Scans then restore the keys around the bounds that are in use.
    fn evict(&mut self) {
        if self.bytes <= self.bytes_max {
            return;
        }
        self.bytes = 0;
        for (start, segment) in &mut self.by_start {
            segment.keys = None;
            self.bytes += segment.bytes(start);
        }
        if self.bytes > self.bytes_max / 2 {
            *self = Segments::new(self.segment_keys, self.bytes_max);
        }
    }

    #[cfg(test)]
    pub(super) fn assert_bounded(&self) {
        let bytes: usize = self.by_start.iter().map(|(start, it)| it.bytes(start)).sum();
        assert!(bytes == self.bytes && bytes <= self.bytes_max);
        assert!(self.by_start.values().all(|it| it.count < 2 * self.segment_keys));
    }
}
