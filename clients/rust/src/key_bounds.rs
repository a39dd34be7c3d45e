//! Maps the keys of an ordered keyspace to ranges, based on responses: a range that served two keys
//! also holds all keys between them.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use quorate_types::RangeId;

/// The cache is cleared when it reaches this number of ranges.
const RANGES_MAX: usize = 8_192;

/// The lowest and highest key that each range has served.
#[derive(Debug, Default)]
pub(crate) struct KeyBounds {
    /// Indexed by the lowest key.
    bounds: BTreeMap<Bytes, (Bytes, RangeId)>,
}

impl KeyBounds {
    /// Returns the range whose known interval contains `key`.
    pub(crate) fn range_of(&self, key: &[u8]) -> Option<RangeId> {
        let (_, (last, range)) =
            self.bounds.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (key <= &last[..]).then_some(*range)
    }

    /// Records that a range served a key, and drops older entries that contradict it.
    pub(crate) fn record(&mut self, key: &[u8], range: RangeId) {
        if self.range_of(key) == Some(range) {
            return;
        }
        let key = &Bytes::copy_from_slice(key);
        if self.bounds.len() >= RANGES_MAX {
            self.bounds.clear();
        }
        let known = self.bounds.iter().find(|(_, (_, known))| *known == range);
        let (first, last) = match known {
            Some((first, (last, _))) => (first.min(key).clone(), last.max(key).clone()),
            None => (key.clone(), key.clone()),
        };
        self.bounds.retain(|other_first, (other_last, other)| {
            *other != range && (*other_last < first || *other_first > last)
        });
        self.bounds.insert(first, (last, range));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latest_response_overrides_older_bounds() {
        let mut bounds = KeyBounds::default();
        for (key, range) in [("b", 1), ("f", 1), ("m", 2), ("p", 2)] {
            bounds.record(key.as_bytes(), RangeId(range));
        }
        let found = |bounds: &KeyBounds, keys: &str| {
            let ranges = keys.chars().map(|key| bounds.range_of(key.to_string().as_bytes()));
            let ranges = ranges.map(|range| range.map_or(0, |range| range.0));
            ranges.collect::<Vec<_>>()
        };
        assert_eq!(found(&bounds, "abcfgmnpz"), [0, 1, 1, 1, 0, 2, 2, 2, 0]);
        // The first range was split: each half appears in a response.
        bounds.record(b"d", RangeId(3));
        assert_eq!(found(&bounds, "bdfn"), [0, 3, 0, 2]);
        bounds.record(b"c", RangeId(4));
        bounds.record(b"f", RangeId(3));
        assert_eq!(found(&bounds, "bcefn"), [0, 4, 3, 3, 2]);
        // The halves were merged again, together with their neighbour.
        bounds.record(b"b", RangeId(5));
        bounds.record(b"n", RangeId(5));
        assert_eq!(found(&bounds, "abmnp"), [0, 5, 5, 5, 0]);
    }
}
