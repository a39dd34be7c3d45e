//! Memtables: versions that have been applied but not yet flushed.
//!
//! Each range has one active memtable that accepts writes. The others are immutable and await a
//! flush. This module is a plain data structure, without locks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::OnceLock;

use bytes::Bytes;
use quorate_types::query::{Index, IndexPlace};
use quorate_types::{Author, KeyInterval};

use super::delta::StoredRecord;
use super::index::StoredIndex;
use super::sort_key::SortKey;
use super::{Change, Version};

/// Estimated overhead per key: tree node, handles and allocations.
const ROW_OVERHEAD_BYTES: usize = 160;
/// Estimated overhead per version.
const SLOT_OVERHEAD_BYTES: usize = 96;
/// Estimated overhead per index entry, excluding its term and key.
const ENTRY_OVERHEAD_BYTES: usize = 128;
/// Keys and values up to this size are copied, so that they do not pin the much larger message they
/// arrived in.
const COPY_BYTES_MAX: usize = 1024;

/// One version of a key, or a tombstone.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) revision: u64,
    pub(super) author: Author,
    expiry: Option<u64>,
    /// Boxed, since few versions have one.
    causal: Option<Box<Bytes>>,
    /// `None` for a tombstone.
    value: Option<Bytes>,
}

impl Slot {
    pub(super) fn version(&self) -> Option<Version> {
        self.value.as_ref().map(|value| Version {
            revision: self.revision,
            expiry: self.expiry,
            value: value.clone(),
            causal: self.causal.as_deref().cloned(),
        })
    }

    /// The encoded terms under which `index` lists this version.
    pub(super) fn terms(&self, index: &Index, key: &[u8]) -> Vec<Bytes> {
        let causal = self.causal.as_ref().map(|causal| &causal[..]);
        let terms = |value: &Bytes| index.terms_of_row(key, value, causal);
        self.value.as_ref().map_or(Vec::new(), terms)
    }

    fn bytes(&self) -> usize {
        let causal = self.causal.as_ref().map_or(0, |causal| causal.len());
        SLOT_OVERHEAD_BYTES + causal + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Versions of one key, oldest first; never empty. Most keys have one, which
/// costs no allocation.
#[derive(Clone, Debug)]
pub(super) enum Slots {
    One(Slot),
    Many(Vec<Slot>),
}

impl Slots {
    pub(super) fn as_slice(&self) -> &[Slot] {
        match self {
            Self::One(slot) => std::slice::from_ref(slot),
            Self::Many(slots) => slots,
        }
    }

    pub(super) fn newest(&self) -> &Slot {
        self.as_slice().last().expect("a key in memory has a version")
    }

    /// The newest version at or below `at`.
    pub(super) fn visible(&self, at: Option<u64>) -> Option<&Slot> {
        match at {
            None => Some(self.newest()),
            Some(at) => self.as_slice().iter().rev().find(|slot| slot.revision <= at),
        }
    }

    /// Adds versions that are newer than all of these.
    pub(super) fn append(&mut self, newer: &Self) {
        match self {
            Self::One(_) => *self = Self::Many([self.as_slice(), newer.as_slice()].concat()),
            Self::Many(slots) => slots.extend_from_slice(newer.as_slice()),
        }
    }

    /// Adds a version, drops those superseded at or below `floor`, and returns the change in size
    /// in bytes.
    fn push(&mut self, slot: Slot, floor: u64) -> isize {
        let added = slot.bytes() as isize;
        match self {
            Self::One(old) if slot.revision <= floor => {
                let freed = old.bytes() as isize;
                *old = slot;
                added - freed
            }
            Self::One(old) => {
                *self = Self::Many(vec![old.clone(), slot]);
                added
            }
            Self::Many(slots) => {
                slots.push(slot);
                // A version ends where the next begins.
                let ended = slots[1..].iter().take_while(|next| next.revision <= floor);
                let ended = ended.count();
                let freed: usize = slots.drain(..ended).map(|slot| slot.bytes()).sum();
                added - freed as isize
            }
        }
    }
}

/// Sorted versions of many keys.
#[derive(Debug, Default)]
pub(super) struct MemTable {
    rows: BTreeMap<SortKey, Slots>,
    /// For each index that existed at the table's first write, the entries of every version the
    /// table has held.
    indexed: Vec<(Index, BTreeSet<IndexPlace>)>,
    bytes: usize,
    last_revision: u64,
    /// The previous record of each key, in key order. Set at most once, when the table is immutable.
    pub(super) stored_records: OnceLock<Vec<StoredRecord>>,
}

impl MemTable {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Estimated memory use in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The highest revision in the table, or 0 if it is empty.
    pub(super) fn last_revision(&self) -> u64 {
        self.last_revision
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Slots> {
        self.rows.get(&SortKey::for_lookup(key))
    }

    /// Sets up an empty table to maintain entries for the indexes that may cover its keys.
    pub(super) fn init_index_entries(
        &mut self,
        indexes: &[StoredIndex],
        (start, end): &(Bytes, Bytes),
    ) {
        let interval = KeyInterval::new(start.clone(), end.clone());
        let may_cover =
            |index: &&Index| index.row_intervals().iter().any(|item| item.overlaps(&interval));
        let indexes = indexes.iter().filter(|kept| kept.is_maintained());
        let indexes = indexes.map(|kept| &kept.index).filter(may_cover);
        self.indexed = indexes.map(|item| (item.clone(), BTreeSet::new())).collect();
    }

    /// The table's entries for an index, or `None` if it does not maintain that index.
    pub(super) fn entries(&self, id: u64) -> Option<&BTreeSet<IndexPlace>> {
        let found = self.indexed.iter().find(|(index, _)| index.id == id);
        found.map(|(_, entries)| entries)
    }

    /// Computes the entries for an index from all versions in the table.
    pub(super) fn build_index_entries(&self, index: &Index) -> BTreeSet<IndexPlace> {
        let mut entries = BTreeSet::new();
        for (key, slots) in self.iter() {
            for term in slots.as_slice().iter().flat_map(|item| item.terms(index, key)) {
                let key = key.clone();
                entries.insert(IndexPlace { term, key });
            }
        }
        entries
    }

    /// Applies a change, and immediately drops the key's versions superseded at or below `floor`.
    pub(super) fn push(&mut self, change: Change, floor: u64) {
        let (key, slot) = match change {
            Change::Put { key, version, author } => {
                let slot = Slot {
                    author,
                    revision: version.revision,
                    expiry: version.expiry,
                    causal: version.causal.map(|causal| Box::new(detach(causal))),
                    value: Some(detach(version.value)),
                };
                (key, slot)
            }
            Change::Delete { key, revision, author } => {
                let slot = Slot { author, revision, expiry: None, causal: None, value: None };
                (key, slot)
            }
        };
        self.last_revision = self.last_revision.max(slot.revision);
        for (index, entries) in &mut self.indexed {
            for term in slot.terms(index, &key) {
                let bytes = ENTRY_OVERHEAD_BYTES + term.len() + key.len();
                let key = Bytes::copy_from_slice(&key);
                if entries.insert(IndexPlace { term, key }) {
                    self.bytes += bytes;
                }
            }
        }
        // Most writes update a key that is already present, which needs no copy of the key.
        if let Some(row) = self.rows.get_mut(&SortKey::for_lookup(&key)) {
            let grown = row.push(slot, floor);
            self.bytes = self.bytes.saturating_add_signed(grown);
            return;
        }
        let key = detach(key);
        self.bytes += ROW_OVERHEAD_BYTES + key.len() + slot.bytes();
        self.rows.insert(SortKey::new(key), Slots::One(slot));
    }

    /// Keys from `start` up to, not including, `end` (None: no end).
    pub(super) fn range<'a>(
        &'a self,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&'a Bytes, &'a Slots)> + use<'a> {
        let end = match end {
            // BTreeMap panics on a range that ends before it starts.
            Some(end) => Bound::Excluded(SortKey::for_lookup(end.max(start))),
            None => Bound::Unbounded,
        };
        let start = Bound::Included(SortKey::for_lookup(start));
        let rows = self.rows.range((start, end));
        rows.map(|(key, slots)| (key.bytes(), slots))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Bytes, &Slots)> {
        self.rows.iter().map(|(key, slots)| (key.bytes(), slots))
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }
}

/// Copies small values into their own allocation, and returns large ones unchanged.
fn detach(bytes: Bytes) -> Bytes {
    if bytes.len() > COPY_BYTES_MAX {
        return bytes;
    }
    Bytes::copy_from_slice(&bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use crate::engine::memtable::*;

    fn put(table: &mut MemTable, revision: u64, floor: u64) {
        let version =
            Version { revision, expiry: None, value: Bytes::from_static(b"v"), causal: None };
        let key = Bytes::from_static(b"k");
        table.push(Change::Put { key, version, author: Author::NONE }, floor);
    }

    fn revisions(table: &MemTable) -> Vec<u64> {
        let slots = table.get(b"k").unwrap();
        slots.as_slice().iter().map(|slot| slot.revision).collect()
    }

    #[test]
    fn versions_below_the_floor_are_freed() {
        let mut table = MemTable::default();
        put(&mut table, 1, 0);
        let one = table.bytes();
        put(&mut table, 2, 0);
        put(&mut table, 3, 0);
        assert_eq!(revisions(&table), [1, 2, 3]);
        put(&mut table, 4, 2);
        assert_eq!(revisions(&table), [2, 3, 4]);
        put(&mut table, 5, 5);
        assert_eq!(revisions(&table), [5]);
        assert_eq!(table.bytes(), one);
        let at = |at| table.get(b"k").unwrap().visible(Some(at)).map(|slot| slot.revision);
        assert_eq!((at(4), at(5), at(9)), (None, Some(5), Some(5)));
    }
}
