//! An index of the records that must be settled as the base grows.
//!
//! A record keeps the dots that the base does not cover. Once the base covers them the record can shrink, and
//! the record of a deleted key can be removed. Scanning for such records would be too expensive, and waiting
//! for their next access would leak deleted keys, so this index tracks them. Not here: the records.

use std::collections::{BTreeMap, BTreeSet};

use super::{Actor, Clock, Dots, Record};

/// The keys whose records have dots beyond the base, indexed by actor and by the base at which they must be
/// settled. A record is rewritten when a gap before or after its dots closes, not every time the base grows.
///
/// A store reports every record that it writes ([`UnsettledKeys::update`]), and after each change of the clock
/// settles the keys that are due ([`UnsettledKeys::due`], [`super::settle`]). The index is small while deltas
/// arrive in order. It is kept in memory and rebuilt at startup from the records whose `beyond` is not empty.
#[derive(Clone, Debug)]
pub struct UnsettledKeys<K> {
    thresholds: BTreeMap<Actor, BTreeSet<(u64, K)>>,
}

impl<K> Default for UnsettledKeys<K> {
    fn default() -> Self {
        Self { thresholds: BTreeMap::new() }
    }
}

impl<K: Ord + Clone> UnsettledKeys<K> {
    /// Records that the record of `key` changed from `before` to `after`.
    pub fn update(&mut self, key: &K, before: &Record, after: &Record) {
        self.update_beyond(key, before.beyond(), after.beyond());
    }

    /// Like [`UnsettledKeys::update`], given only the records' dots beyond the base.
    pub(super) fn update_beyond(&mut self, key: &K, before: &Dots, after: &Dots) {
        if before == after {
            return;
        }
        for (actor, at) in thresholds(before) {
            if let Some(keys) = self.thresholds.get_mut(&actor) {
                keys.remove(&(at, key.clone()));
                if keys.is_empty() {
                    self.thresholds.remove(&actor);
                }
            }
        }
        for (actor, at) in thresholds(after) {
            let keys = self.thresholds.entry(actor).or_default();
            keys.insert((at, key.clone()));
        }
    }

    /// Returns up to `keys_max` keys whose records can be settled with this clock. A key stays due until its
    /// settled record is passed to [`UnsettledKeys::update`]; the caller repeats until no key is due.
    pub fn due(&self, clock: &Clock, keys_max: usize) -> BTreeSet<K> {
        let due = self.thresholds.iter().flat_map(|(actor, keys)| {
            let base = clock.base_of(*actor);
            keys.iter().take_while(move |(at, _)| *at <= base).map(|(_, key)| key.clone())
        });
        due.take(keys_max).collect()
    }

    /// Whether no record has a dot beyond the base.
    pub fn is_empty(&self) -> bool {
        self.thresholds.is_empty()
    }

    /// How many pairs of a key and an actor it holds.
    pub fn len(&self) -> usize {
        self.thresholds.values().map(BTreeSet::len).sum()
    }
}

/// The base of each actor at which a record must be settled. The record's closed incarnations are settled
/// once the clock has closed them too, which makes the base of the last one `u64::MAX`.
///
/// Log dots have no threshold: an overlay's clock never covers them, and a log's clock always does.
fn thresholds(beyond: &Dots) -> impl Iterator<Item = (Actor, u64)> {
    let open = beyond
        .actors()
        .filter(|(actor, _)| *actor != Actor::LOG)
        .filter_map(|(actor, counters)| Some((actor, counters.settles_at()?)));
    let closed = beyond.closed().filter_map(|(disk, incarnation)| {
        let incarnation = incarnation.checked_sub(1)?;
        Some((Actor { disk, start: incarnation }, u64::MAX))
    });
    open.chain(closed)
}
