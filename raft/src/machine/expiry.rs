//! The TTL index: (expiry, key) pairs of committed values. Every replica maintains it, and the leader uses it
//! to propose removals. Keys are deleted only through the log (`removal`).

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;

/// Keys with an expiry, soonest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiryIndex {
    due: BTreeSet<(u64, Bytes)>,
    /// The same entries, by key.
    by_key: BTreeSet<(Bytes, u64)>,
    added: BTreeSet<(u64, Bytes)>,
    removed: BTreeSet<(u64, Bytes)>,
}

impl ExpiryIndex {
    /// Rebuilds the index from stored entries (see [`ExpiryIndex::meta_key`]).
    pub fn restore(stored: impl IntoIterator<Item = (u64, Bytes)>) -> ExpiryIndex {
        let due = BTreeSet::from_iter(stored);
        let by_key = due.iter().map(|(at, key)| (key.clone(), *at)).collect();
        ExpiryIndex { due, by_key, ..ExpiryIndex::default() }
    }

    /// Records that a value of `key` expires at `at`, in microseconds since the epoch.
    pub fn insert(&mut self, at: u64, key: Bytes) {
        // A slice would keep the whole entry, with its value, in memory until the expiry.
        let entry = (at, Bytes::copy_from_slice(&key));
        if self.due.insert(entry.clone()) {
            self.by_key.insert((entry.1.clone(), at));
            if !self.removed.remove(&entry) {
                self.added.insert(entry);
            }
        }
    }

    /// Removes an entry.
    pub fn remove(&mut self, at: u64, key: &Bytes) {
        let Some(entry) = self.due.take(&(at, key.clone())) else { return };
        self.by_key.remove(&(key.clone(), at));
        if !self.added.remove(&entry) {
            self.removed.insert(entry);
        }
    }

    /// Removes the entries of a key, except those for which `is_kept` holds.
    pub(super) fn retain_of(&mut self, key: &Bytes, is_kept: impl Fn(u64) -> bool) {
        if self.by_key.is_empty() {
            return;
        }
        let times = self.by_key.range((key.clone(), 0)..=(key.clone(), u64::MAX)).map(|it| it.1);
        for at in Vec::from_iter(times.filter(|at| !is_kept(*at))) {
            self.remove(at, key);
        }
    }

    /// The first key after `key` that has an entry, or the first of all.
    pub(super) fn key_after(&self, key: Option<Bytes>) -> Option<Bytes> {
        let start = key.map_or(Bound::Unbounded, |key| Bound::Excluded((key, u64::MAX)));
        self.by_key.range((start, Bound::Unbounded)).next().map(|it| it.0.clone())
    }

    /// Up to `limit` entries that are due at `now`, soonest first.
    pub fn due(&self, now: u64, limit: usize) -> Vec<(u64, Bytes)> {
        self.due.iter().take_while(|(at, _)| *at <= now).take(limit).cloned().collect()
    }

    /// The entries from `start` on that expire at or before `end`, soonest first.
    pub fn between(
        &self,
        start: (u64, Bytes),
        end: u64,
    ) -> impl DoubleEndedIterator<Item = &(u64, Bytes)> {
        let end = (end.saturating_add(1), Bytes::new());
        self.due.range(start.min(end.clone())..end)
    }

    /// The number of entries.
    pub fn count(&self) -> usize {
        self.due.len()
    }

    /// Whether it has this entry.
    pub fn contains(&self, entry: &(u64, Bytes)) -> bool {
        self.due.contains(entry)
    }

    /// The soonest expiry.
    pub fn next(&self) -> Option<u64> {
        self.due.first().map(|(at, _)| *at)
    }

    /// Returns the changes since the last call: entries to store (`true`) and to remove (`false`).
    pub fn take_changes(&mut self) -> Vec<(u64, Bytes, bool)> {
        let added = std::mem::take(&mut self.added).into_iter().map(|(at, key)| (at, key, true));
        let removed = std::mem::take(&mut self.removed).into_iter();
        added.chain(removed.map(|(at, key)| (at, key, false))).collect()
    }

    /// The metadata key of an entry: `x`, then the expiry, then the key.
    pub fn meta_key(at: u64, key: &[u8]) -> Bytes {
        [b"x".as_slice(), &at.to_be_bytes(), key].concat().into()
    }

    /// The inverse of [`ExpiryIndex::meta_key`].
    pub fn parse_meta_key(name: &[u8]) -> Option<(u64, Bytes)> {
        let (at, key) = name.strip_prefix(b"x")?.split_first_chunk::<8>()?;
        Some((u64::from_be_bytes(*at), Bytes::copy_from_slice(key)))
    }
}
