//! Counts the keys of an interval at a revision, without reading rows. etcd returns that number with every page.
//!
//! This is a cache in the memory of one replica, which its first count starts. Scans fill it, and apply keeps it
//! current. A journal of creations and deletions relates it to recent revisions. Older revisions get caches of
//! their own, which never change.

mod segments;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use quorate_storage::disk::DiskMutex;
use quorate_storage::engine::{EngineError, RangeTable, ScanRequest};
use quorate_types::Revision;

use self::segments::{Counted, Key, Segments};

/// The sizes of one replica's cache.
#[derive(Clone, Copy)]
struct Limits {
    /// The keys of a typical segment, and the rows that one step scans.
    segment_keys: usize,
    current_bytes: usize,
    journal_bytes: usize,
    /// For each revision that is older than the journal.
    past_bytes: usize,
}

const LIMITS: Limits = Limits {
    segment_keys: 256,
    current_bytes: 32 << 20,
    journal_bytes: 8 << 20,
    past_bytes: 2 << 20,
};
/// Maximum number of cached revisions that are older than the journal.
const PAST_REVISIONS_MAX: usize = 4;
/// Estimated memory of a journal entry, in addition to its key.
const JOURNAL_ENTRY_BYTES: usize = 64;

/// A replica's cache, once it has one. Apply holds the lock until its changes are in the table.
pub(crate) type SharedKeyCounts = DiskMutex<Option<Box<KeyCounts>>>;

/// The creation or deletion of a key.
struct JournalEntry {
    revision: u64,
    key: Key,
    exists: bool,
}

/// The cache of one replica.
pub(crate) struct KeyCounts {
    limits: Limits,
    current: Segments,
    /// In revision order. Complete for the revisions above `journal_floor`.
    journal: VecDeque<JournalEntry>,
    journal_floor: u64,
    journal_bytes: usize,
    /// By revision, most recently used first.
    past: VecDeque<(u64, Segments)>,
}

impl KeyCounts {
    fn new(last_revision: u64, limits: Limits) -> KeyCounts {
        KeyCounts {
            limits,
            current: Segments::new(limits.segment_keys, limits.current_bytes),
            journal: VecDeque::new(),
            journal_floor: last_revision,
            journal_bytes: 0,
            past: VecDeque::new(),
        }
    }

    /// Whether a key exists now, if the cache knows.
    pub(super) fn exists(&self, key: &[u8]) -> Option<bool> {
        self.current.exists(key)
    }

    /// Records the creation of a key that did not exist, or the deletion of one that did.
    pub(super) fn record(&mut self, key: &[u8], revision: u64, exists: bool) {
        let last = self.journal.back().map_or(self.journal_floor, |entry| entry.revision);
        if revision < last {
            // A restore writes into the past.
            *self = KeyCounts::new(last, self.limits);
            return;
        }
        self.current.update(key, exists);
        self.journal_bytes += JOURNAL_ENTRY_BYTES + key.len();
        self.journal.push_back(JournalEntry { revision, key: key.into(), exists });
        while self.journal_bytes > self.limits.journal_bytes
            && let Some(oldest) = self.journal.pop_front()
        {
            self.journal_bytes -= JOURNAL_ENTRY_BYTES + oldest.key.len();
            self.journal_floor = oldest.revision;
        }
    }

    /// The journal's entries for `[start, end)` after revision `at`.
    fn changes<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
        at: u64,
    ) -> impl Iterator<Item = &'a JournalEntry> {
        let first = self.journal.partition_point(|entry| entry.revision <= at);
        let later = self.journal.range(first..);
        later.filter(move |entry| start <= &entry.key[..] && &entry.key[..] < end)
    }

    /// The cache for a revision that is older than the journal.
    fn past_at(&mut self, at: u64) -> &mut Segments {
        let index = self.past.iter().position(|(revision, _)| *revision == at);
        let found = index.and_then(|index| self.past.remove(index));
        let Limits { segment_keys, past_bytes, .. } = self.limits;
        self.past.truncate(PAST_REVISIONS_MAX - 1);
        self.past
            .push_front(found.unwrap_or_else(|| (at, Segments::new(segment_keys, past_bytes))));
        &mut self.past[0].1
    }

    /// As [`Segments::count`], at a revision.
    fn count(&mut self, start: &Bytes, end: &Bytes, at: u64) -> Counted {
        if at < self.journal_floor {
            return self.past_at(at).count(start, end);
        }
        let Counted { count, gap } = self.current.count(start, end);
        let reached = gap.as_ref().map_or(end, |gap| &gap.start);
        let (mut created, mut deleted) = (0, 0);
        for entry in self.changes(start, reached, at) {
            created += usize::from(entry.exists);
            deleted += usize::from(!entry.exists);
        }
        Counted { count: count + deleted - created, gap }
    }

    /// As [`Segments::fill`], with the keys at a revision.
    fn fill(&mut self, start: &Bytes, end: &Bytes, at: u64, keys: Vec<Key>) {
        if at < self.journal_floor {
            self.past_at(at).fill(start, end, keys);
            return;
        }
        let mut keys: BTreeSet<Key> = keys.into_iter().collect();
        for entry in self.changes(start, end, at) {
            if entry.exists {
                keys.insert(entry.key.clone());
            } else {
                keys.remove(&entry.key);
            }
        }
        self.current.fill(start, end, keys.into_iter().collect());
    }
}

/// A count in progress. Each step advances, whatever the cache evicts in the meantime.
pub struct KeyCounter<'a> {
    table: &'a RangeTable,
    cache: &'a SharedKeyCounts,
    /// The keys that are not counted yet.
    keys: std::ops::Range<Bytes>,
    at: u64,
    count: usize,
}

impl<'a> KeyCounter<'a> {
    pub(crate) fn new(
        table: &'a RangeTable,
        cache: &'a SharedKeyCounts,
        keys: std::ops::Range<Bytes>,
        at: Revision,
    ) -> KeyCounter<'a> {
        KeyCounter { table, cache, keys, at: at.0, count: 0 }
    }

    /// Counts cached keys, and then scans one page of those that are not. Returns the total once it is complete.
    ///
    /// # Errors
    /// As [`RangeTable::scan`].
    pub fn step(&mut self) -> Result<Option<usize>, EngineError> {
        if self.keys.is_empty() {
            return Ok(Some(self.count));
        }
        let (counted, rows_max) = {
            let mut cache = self.cache.lock();
            let cache = cache.get_or_insert_with(|| {
                Box::new(KeyCounts::new(self.table.last_revision(), LIMITS))
            });
            (cache.count(&self.keys.start, &self.keys.end, self.at), cache.limits.segment_keys)
        };
        let Some(gap) = counted.gap else {
            return Ok(Some(self.count + counted.count));
        };
        let page = self.table.scan(&ScanRequest {
            start: gap.start.clone(),
            end: gap.end.clone(),
            at: Some(self.at),
            rows_max,
            keys_only: true,
            ..ScanRequest::default()
        })?;
        self.count += counted.count + page.rows.len();
        self.keys.start = page.resume.unwrap_or(gap.end);
        let keys = page.rows.iter().map(|(key, _)| Key::from(&key[..])).collect();
        if let Some(cache) = self.cache.lock().as_mut() {
            cache.fill(&gap.start, &self.keys.start, self.at, keys);
        }
        Ok(None)
    }
}
