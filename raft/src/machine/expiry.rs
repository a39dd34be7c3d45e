//! The TTL index: (expiry, key) pairs of committed values. Every replica maintains it, and the leader uses it
//! to propose removals. Keys are deleted only through the log (`removal`).

use std::collections::BTreeSet;

use bytes::Bytes;

/// Keys with an expiry, soonest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExpiryIndex {
    due: BTreeSet<(u64, Bytes)>,
    added: BTreeSet<(u64, Bytes)>,
    removed: BTreeSet<(u64, Bytes)>,
}

impl ExpiryIndex {
    /// Rebuilds the index from stored entries (see [`ExpiryIndex::meta_key`]).
    pub fn restore(stored: impl IntoIterator<Item = (u64, Bytes)>) -> ExpiryIndex {
        ExpiryIndex { due: stored.into_iter().collect(), ..ExpiryIndex::default() }
    }

    /// Records that a value of `key` expires at `at`, in microseconds since the epoch.
    ///
    /// An older entry for the key may remain. It is dropped when it comes due and no longer matches.
    pub fn insert(&mut self, at: u64, key: Bytes) {
        // A slice would keep the whole entry, with its value, in memory until the expiry.
        let entry = (at, Bytes::copy_from_slice(&key));
        self.removed.remove(&entry);
        if self.due.insert(entry.clone()) {
            self.added.insert(entry);
        }
    }

    /// Removes an entry that came due.
    pub fn remove(&mut self, at: u64, key: &Bytes) {
        let entry = (at, key.clone());
        if self.due.remove(&entry) && !self.added.remove(&entry) {
            self.removed.insert(entry);
        }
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
