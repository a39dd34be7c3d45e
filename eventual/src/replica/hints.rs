//! A node's hints for one range: an in-memory index of the stored hints, and the rule for deleting them. Pure
//! code; the hints themselves are rows of the replica's table.
//!
//! A hint that counted towards an acknowledgement is data. It must be kept until its delta is on the disks of
//! as many distinct *current* primaries as the write required copies; delivery to a primary that was already
//! counted is no progress. After that it is *best-effort*, as is a hint that never counted. A best-effort
//! hint is deleted when all current primaries have it, or when such hints take too much space.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_types::causal::{Dot, Dots};
use quorate_types::{NodeId, invariant};

use crate::replica::log_entry::Hint;

/// Estimated memory of an index entry, without its key.
const ENTRY_OVERHEAD_BYTES: usize = 400;

/// The index entry of a stored hint.
#[derive(Clone, Debug)]
struct HintEntry {
    key: Bytes,
    bytes: usize,
    required_copies: u8,
    holders: Vec<NodeId>,
}

impl HintEntry {
    /// Whether an acknowledgement still relies on it.
    fn is_counted(&self, primaries: &[NodeId]) -> bool {
        self.required_copies > 0 && self.copies_on(primaries) < usize::from(self.required_copies)
    }

    fn copies_on(&self, primaries: &[NodeId]) -> usize {
        primaries.iter().filter(|node| self.holders.contains(node)).count()
    }
}

/// All hints of one range.
#[derive(Clone, Debug, Default)]
pub struct Hints {
    entries: BTreeMap<Dot, HintEntry>,
    by_key: BTreeMap<Bytes, BTreeSet<Dot>>,
    bytes: usize,
    index_bytes: usize,
}

impl Hints {
    /// Records a stored hint. Returns whether it is new.
    pub fn add(&mut self, dot: Dot, hint: &Hint) -> bool {
        if self.entries.contains_key(&dot) {
            return false;
        }
        let entry = HintEntry {
            // Copy the key: a slice would keep the whole message in memory.
            key: Bytes::copy_from_slice(&hint.key),
            bytes: hint.bytes(),
            required_copies: hint.required_copies,
            holders: hint.holders.clone(),
        };
        self.bytes += entry.bytes;
        self.index_bytes += ENTRY_OVERHEAD_BYTES + entry.key.len();
        let dots = self.by_key.entry(entry.key.clone()).or_default();
        dots.insert(dot);
        self.entries.insert(dot, entry);
        true
    }

    /// Raises the number of copies required for an existing hint. Returns whether it increased.
    pub fn raise_required_copies(&mut self, dot: Dot, required_copies: u8) -> bool {
        let entry = self.entries.get_mut(&dot);
        let Some(entry) = entry.filter(|entry| entry.required_copies < required_copies) else {
            return false;
        };
        entry.required_copies = required_copies;
        true
    }

    /// Primaries known to have a hint's delta on disk.
    pub fn holders(&self, dot: Dot) -> Vec<NodeId> {
        let entry = self.entries.get(&dot);
        entry.map_or_else(Vec::new, |entry| entry.holders.clone())
    }

    /// Removes a hint. Returns whether it existed.
    pub fn remove(&mut self, dot: Dot) -> bool {
        let Some(entry) = self.entries.remove(&dot) else {
            return false;
        };
        self.bytes -= entry.bytes;
        self.index_bytes -= ENTRY_OVERHEAD_BYTES + entry.key.len();
        if let Some(dots) = self.by_key.get_mut(&entry.key) {
            dots.remove(&dot);
            if dots.is_empty() {
                self.by_key.remove(&entry.key);
            }
        }
        invariant!(
            self.entries.is_empty() == self.by_key.is_empty(),
            "a hint is data: every hint must be found by its key"
        );
        invariant!(
            !self.entries.is_empty() || self.bytes == 0,
            "only stored hints count towards the space limit"
        );
        true
    }

    /// Records that a primary has a hint's delta on disk. Returns whether that is new.
    pub fn record_delivered(&mut self, dot: Dot, node: NodeId) -> bool {
        let entry = self.entries.get_mut(&dot);
        let Some(entry) = entry.filter(|entry| !entry.holders.contains(&node)) else {
            return false;
        };
        entry.holders.push(node);
        true
    }

    /// The estimated memory of this index.
    pub fn index_bytes(&self) -> usize {
        self.index_bytes
    }

    /// The keys that have hints.
    pub fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.by_key.keys()
    }

    /// The first key at or after `from` that has hints.
    pub fn first_key_from(&self, from: &Bytes) -> Option<&Bytes> {
        let mut keys = self.by_key.range::<Bytes, _>(from..);
        keys.next().map(|(key, _)| key)
    }

    /// The hints of a key.
    pub fn by_key(&self, key: &[u8]) -> Vec<Dot> {
        let dots = self.by_key.get(key);
        dots.map_or_else(Vec::new, |dots| dots.iter().copied().collect())
    }

    /// The dots of all hints.
    pub fn dots(&self) -> Dots {
        self.entries.keys().copied().collect()
    }

    /// The lowest hinted dot of each disk.
    pub fn lowest(&self) -> Vec<Dot> {
        let mut lowest: Vec<Dot> = self.entries.keys().copied().collect();
        lowest.dedup_by_key(|dot| dot.actor.disk);
        lowest
    }

    /// The `max` lowest dots.
    pub fn first(&self, max: usize) -> Vec<Dot> {
        self.entries.keys().copied().take(max).collect()
    }

    /// Up to `max` hints that a primary does not have yet, lowest dots first.
    pub fn missing_on(&self, node: NodeId, max: usize) -> Vec<Dot> {
        let missing = self.entries.iter().filter(|(_, entry)| !entry.holders.contains(&node));
        missing.map(|(dot, _)| *dot).take(max).collect()
    }

    /// Up to `max` hints of writes at `one` that this disk has coordinated, and that no primary has.
    pub fn undelivered_of(&self, disk: u64, max: usize) -> Vec<Dot> {
        let own = self.entries.iter().filter(|(dot, _)| dot.actor.disk == disk);
        let undelivered = own.filter(|(_, it)| it.required_copies == 1 && it.holders.is_empty());
        undelivered.map(|(dot, _)| *dot).take(max).collect()
    }

    /// Primaries that lack some hint.
    pub fn targets(&self, primaries: &[NodeId]) -> BTreeSet<NodeId> {
        let lacks =
            |node: &&NodeId| self.entries.values().any(|entry| !entry.holders.contains(node));
        primaries.iter().filter(lacks).copied().collect()
    }

    /// Up to `max` hints that at least `needed` of the current primaries have.
    pub fn deletable(&self, primaries: &[NodeId], needed: usize, max: usize) -> Vec<Dot> {
        let done = self.entries.iter().filter(|(_, entry)| entry.copies_on(primaries) >= needed);
        done.map(|(dot, _)| *dot).take(max).collect()
    }

    /// Up to `max` hints that never counted towards an acknowledgement, and whose dots satisfy `is_selected`.
    pub fn uncounted(&self, is_selected: impl Fn(Dot) -> bool, max: usize) -> Vec<Dot> {
        let uncounted = self
            .entries
            .iter()
            .filter(|(dot, entry)| entry.required_copies == 0 && is_selected(**dot));
        uncounted.map(|(dot, _)| *dot).take(max).collect()
    }

    /// The best-effort hints to drop, lowest dots first, so that the rest take at most `bytes_max`.
    pub fn surplus(&self, primaries: &[NodeId], bytes_max: usize) -> Vec<Dot> {
        let best_effort: Vec<_> =
            self.entries.iter().filter(|(_, entry)| !entry.is_counted(primaries)).collect();
        let mut bytes: usize = best_effort.iter().map(|(_, entry)| entry.bytes).sum();
        let mut surplus = Vec::new();
        for (dot, entry) in best_effort {
            if bytes <= bytes_max {
                break;
            }
            bytes -= entry.bytes;
            surplus.push(*dot);
        }
        invariant!(
            surplus.iter().all(|dot| !self.entries[dot].is_counted(primaries)),
            "a hint that counted towards a quorum is data: it must not be dropped for space"
        );
        surplus
    }

    /// The number of hints that an acknowledgement still relies on.
    pub fn counted(&self, primaries: &[NodeId]) -> usize {
        let entry = self.entries.values();
        entry.filter(|entry| entry.is_counted(primaries)).count()
    }

    /// The number of hints.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether there are no hints.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The total size of all hints, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::causal::Actor;

    use super::*;

    fn dot(counter: u64) -> Dot {
        Dot::new(Actor { disk: 9, start: 1 }, counter)
    }

    fn hint(required_copies: u8) -> Hint {
        Hint {
            key: Bytes::from_static(b"k"),
            delta: Bytes::from_static(b"delta"),
            required_copies,
            holders: Vec::new(),
        }
    }

    #[test]
    fn counted_hint_is_kept_until_enough_current_primaries_have_it() {
        let primaries = [NodeId(1), NodeId(2), NodeId(3)];
        let mut hints = Hints::default();
        assert!(hints.add(dot(1), &hint(2)));
        assert!(!hints.add(dot(1), &hint(2)));
        assert!(hints.surplus(&primaries, 0).is_empty());
        assert!(hints.record_delivered(dot(1), NodeId(1)));
        assert!(!hints.record_delivered(dot(1), NodeId(1)));
        // A node that has left the range does not count.
        hints.record_delivered(dot(1), NodeId(7));
        assert!(hints.surplus(&primaries, 0).is_empty());
        hints.record_delivered(dot(1), NodeId(2));
        assert_eq!(hints.surplus(&primaries, 0), [dot(1)]);
        assert!(hints.deletable(&primaries, 3, 9).is_empty());
        hints.record_delivered(dot(1), NodeId(3));
        assert_eq!(hints.deletable(&primaries, 3, 9), [dot(1)]);
    }

    #[test]
    fn best_effort_hints_are_evicted_oldest_first() {
        let mut hints = Hints::default();
        for counter in 1..=4 {
            hints.add(dot(counter), &hint(0));
        }
        let each = hints.bytes() / 4;
        assert_eq!(hints.surplus(&[NodeId(1)], 2 * each), [dot(1), dot(2)]);
        hints.remove(dot(1));
        assert_eq!((hints.len(), hints.bytes()), (3, 3 * each));
        assert_eq!(hints.by_key(b"k").len(), 3);
        assert_eq!(hints.missing_on(NodeId(1), 2), [dot(2), dot(3)]);
    }
}
