//! The [`Store`] that the state machine applies to: a range's table with the changes of the current batch.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_storage::engine::{
    Change, EngineError, Position, RangeTable, ScanPage, ScanRequest, Version,
};
use quorate_types::{Author, Revision};

use crate::consensus::key_counts::KeyCounts;
use crate::consensus::recent_events::{self, Event};
use crate::machine::{AppliedAttempt, Store};

/// The memtable copies values up to this size.
const SMALL_VALUE_BYTES: usize = 1024;
/// Rows per page of the scan that counts a range's bytes.
const COUNT_PAGE_ROWS: usize = 1_000;
/// Row and byte limits per page of a state machine scan.
const SCAN_PAGE_ROWS: usize = 1_000;
const SCAN_PAGE_BYTES: usize = 4 << 20;
/// A scan's first page is smaller by this factor and pages then double, so a short scan reads little.
const SCAN_FIRST_PAGE_DIVISOR: usize = 512;

/// A batch's changes before they are written to the table. The state machine reads its own writes; other
/// readers see only the effects of complete entries.
pub(super) struct StagedStore<'a> {
    table: &'a RangeTable,
    completed: Vec<Change>,
    entry_changes: Vec<Change>,
    /// The position in `entry_changes` of the last change of each key.
    entry_changes_by_key: BTreeMap<Bytes, usize>,
    /// Bytes that the batch has read and written.
    pub(super) io_bytes: usize,
    author: Author,
    pub(super) term: u64,
    /// The size of the entry that is being applied.
    pub(super) entry_bytes: usize,
    position: Option<Position>,
    pub(super) changed: bool,
    /// Events for subscribers, or `None` if there are none.
    pub(super) events: Option<Vec<Event>>,
    /// The cache to keep current, if the replica has one.
    pub(super) key_counts: Option<&'a mut KeyCounts>,
    pub(super) attempts: Vec<AppliedAttempt>,
}

impl<'a> StagedStore<'a> {
    pub(super) fn new(table: &'a RangeTable, has_subscribers: bool) -> StagedStore<'a> {
        StagedStore {
            table,
            completed: Vec::new(),
            entry_changes: Vec::new(),
            entry_changes_by_key: BTreeMap::new(),
            io_bytes: 0,
            author: Author::NONE,
            term: 0,
            entry_bytes: 0,
            position: None,
            changed: false,
            events: has_subscribers.then(Vec::new),
            key_counts: None,
            attempts: Vec::new(),
        }
    }

    pub(super) fn finish_entry(&mut self, position: Position) -> Result<(), EngineError> {
        self.changed |= !self.entry_changes.is_empty();
        self.record_events()?;
        self.update_key_counts()?;
        if self.entry_changes.len() > self.entry_changes_by_key.len() {
            self.drop_replaced_changes()?;
        }
        self.completed.append(&mut self.entry_changes);
        self.entry_changes_by_key.clear();
        self.position = Some(position);
        Ok(())
    }

    /// Keeps the last change of each key and revision. A history with two could not be sent in a snapshot.
    fn drop_replaced_changes(&mut self) -> Result<(), EngineError> {
        self.publish();
        let changes = std::mem::take(&mut self.entry_changes);
        let mut counts = BTreeMap::<_, usize>::new();
        changes.iter().for_each(|change| *counts.entry(key_and_revision(change)).or_default() += 1);
        let mut kept_keys = BTreeSet::new();
        for change in changes {
            let name = key_and_revision(&change);
            let left = counts.entry(name.clone()).or_insert(1);
            *left -= 1;
            if *left > 0 {
                continue;
            }
            // A key that the entry has created and deleted leaves no trace.
            let is_first = kept_keys.insert(name.0.clone());
            let is_put = matches!(change, Change::Put { .. });
            if is_put || !is_first || self.table.get(&name.0)?.is_some() {
                self.entry_changes.push(change);
            }
        }
        Ok(())
    }

    /// Records the entry's changes as events for subscribers.
    fn record_events(&mut self) -> Result<(), EngineError> {
        let Some(mut events) = self.events.take() else {
            return Ok(());
        };
        let changes = self.entry_changes.iter().map(change_to_event).collect::<Vec<_>>();
        let existed = |key: &Bytes| {
            // Read the state before this entry: its own changes are not visible yet.
            self.publish();
            Ok::<_, EngineError>(self.table.get(key)?.is_some())
        };
        recent_events::append_entry_events(changes, existed, &mut events)?;
        self.events = Some(events);
        Ok(())
    }

    /// Reports the keys that the entry has created or deleted.
    fn update_key_counts(&mut self) -> Result<(), EngineError> {
        let Some(counts) = self.key_counts.take() else {
            return Ok(());
        };
        self.publish();
        for (key, index) in &self.entry_changes_by_key {
            let (revision, exists) = match &self.entry_changes[*index] {
                Change::Put { version, .. } => (version.revision, true),
                Change::Delete { revision, .. } => (*revision, false),
            };
            let existed = match counts.exists(key) {
                Some(existed) => existed,
                None => self.table.get(key)?.is_some(),
            };
            if exists != existed {
                counts.record(key, revision, exists);
            }
        }
        self.key_counts = Some(counts);
        Ok(())
    }

    /// Makes the changes of all completed entries visible.
    pub(super) fn publish(&mut self) {
        if let Some(position) = self.position.take() {
            self.table.apply(position, std::mem::take(&mut self.completed));
        }
    }
}

fn key_and_revision(change: &Change) -> (Bytes, u64) {
    let (Change::Put { key, version: Version { revision, .. }, .. }
    | Change::Delete { key, revision, .. }) = change;
    (key.clone(), *revision)
}

fn change_to_event(change: &Change) -> Event {
    match change {
        Change::Put { key, version, author } => Event {
            author: *author,
            key: key.clone(),
            revision: Revision(version.revision),
            version: Some(version.clone()),
        },
        Change::Delete { key, revision, author } => Event {
            author: *author,
            key: key.clone(),
            revision: Revision(*revision),
            version: None,
        },
    }
}

impl StagedStore<'_> {
    fn page(
        &self,
        start: Bytes,
        end: &Bytes,
        rows_max: usize,
        keys_only: bool,
    ) -> Result<ScanPage, EngineError> {
        self.table.scan(&ScanRequest {
            start,
            end: end.clone(),
            reverse: false,
            at: None,
            rows_max,
            bytes_max: SCAN_PAGE_BYTES,
            keys_only,
        })
    }
}

impl Store for StagedStore<'_> {
    fn get(&mut self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        match self.entry_changes_by_key.get(key).and_then(|at| self.entry_changes.get(*at)) {
            Some(Change::Put { version, .. }) => return Ok(Some(version.clone())),
            Some(Change::Delete { .. }) => return Ok(None),
            None => self.publish(),
        }
        let version = self.table.get(key)?;
        self.io_bytes += version.as_ref().map_or(0, Version::bytes);
        Ok(version)
    }

    fn is_flushed(&mut self, key: &[u8]) -> bool {
        self.publish();
        !self.entry_changes_by_key.contains_key(key) && !self.table.has_unflushed(key)
    }

    fn keys(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        limit: usize,
    ) -> Result<Vec<Bytes>, EngineError> {
        self.publish();
        let mut keys = Vec::new();
        let mut next = Some(start.clone());
        // The engine may return a short page. Keep reading, because all replicas must see the same keys.
        while let Some(start) = next.filter(|_| keys.len() < limit) {
            let page = self.page(start, end, limit - keys.len(), true)?;
            keys.extend(page.rows.into_iter().map(|(key, _)| key));
            next = page.resume;
        }
        Ok(keys)
    }

    fn scan(
        &mut self,
        start: &Bytes,
        end: &Bytes,
        at: Option<Revision>,
        visit: &mut dyn FnMut(Bytes, Version) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.publish();
        // A scan would also load the neighbours of a single key, which may be large.
        if at.is_none() && end.strip_suffix(&[0]) == Some(&start[..]) {
            if let Some(version) = self.table.get(start)? {
                self.io_bytes += start.len() + version.bytes();
                let _ = visit(start.clone(), version);
            }
            return Ok(());
        }
        let mut next = Some(start.clone());
        let mut divisor = SCAN_FIRST_PAGE_DIVISOR;
        while let Some(start) = next {
            let page = self.table.scan(&ScanRequest {
                start,
                end: end.clone(),
                reverse: false,
                at: at.map(|at| at.0),
                rows_max: SCAN_PAGE_ROWS / divisor,
                bytes_max: SCAN_PAGE_BYTES / divisor,
                keys_only: false,
            })?;
            let flow = page.rows.into_iter().try_for_each(|(key, version)| {
                self.io_bytes += key.len() + version.bytes();
                visit(key, version)
            });
            next = page.resume.filter(|_| flow.is_continue());
            divisor = divisor.div_ceil(2);
        }
        Ok(())
    }

    fn stored_bytes(&mut self) -> Result<u64, EngineError> {
        self.publish();
        let (start, end) = self.table.interval();
        let mut bytes = 0;
        let mut next = Some(start);
        while let Some(start) = next {
            let page = self.page(start, &end, COUNT_PAGE_ROWS, false)?;
            let size = |(key, version): &(Bytes, Version)| (key.len() + version.value.len()) as u64;
            bytes += page.rows.iter().map(size).sum::<u64>();
            next = page.resume;
        }
        Ok(bytes)
    }

    fn term(&self) -> u64 {
        self.term
    }

    fn set_author(&mut self, author: Author) {
        self.author = author;
    }

    fn report_attempt(&mut self, attempt: AppliedAttempt) {
        self.attempts.push(attempt);
    }

    fn put(&mut self, key: Bytes, mut version: Version) {
        // In the memtable, a slice would keep the whole entry, and count for a part of it.
        if version.value.len() > SMALL_VALUE_BYTES && version.value.len() * 2 < self.entry_bytes {
            version.value = Bytes::copy_from_slice(&version.value);
        }
        self.io_bytes += key.len() + version.bytes();
        self.entry_changes_by_key.insert(key.clone(), self.entry_changes.len());
        self.entry_changes.push(Change::Put { key, version, author: self.author });
    }

    fn delete(&mut self, key: Bytes, revision: Revision) {
        self.entry_changes_by_key.insert(key.clone(), self.entry_changes.len());
        self.entry_changes.push(Change::Delete { key, author: self.author, revision: revision.0 });
    }

    fn collect_below(&mut self, floor: Revision) {
        self.table.set_floor(floor.0);
    }

    fn compact(&mut self, floor: Revision) {
        self.table.compact(floor.0);
    }

    fn keep_history(&mut self, keep: bool) {
        self.table.set_history(keep);
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use quorate_storage::disk::SimDisk;
    use quorate_storage::engine::{Engine, EngineOptions};

    use super::*;

    fn key(number: u32) -> Bytes {
        Bytes::copy_from_slice(&number.to_be_bytes())
    }

    #[test]
    fn an_entry_leaves_one_change_per_key() {
        let options = EngineOptions::default();
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap();
        let version = |value| Version { revision: 1, expiry: None, value, causal: None };
        let mut store = StagedStore::new(&table, false);
        store.put(key(1), version(key(10)));
        store.put(key(2), version(key(20)));
        store.put(key(1), version(key(11)));
        store.delete(key(2), Revision(1));
        store.finish_entry(Position { term: 1, index: 1 }).unwrap();
        let [Change::Put { key: kept, version, .. }] = &store.completed[..] else {
            panic!("{:?}", store.completed);
        };
        assert_eq!((kept, &version.value), (&key(1), &key(11)));
    }

    /// The engine ends a page after a fixed number of deleted keys. If a step of a prefix deletion treated
    /// that page as complete, replicas would delete different keys.
    #[test]
    fn key_scan_skips_any_number_of_deleted_keys() {
        const DELETED: u32 = 10_000;
        let options = EngineOptions::default();
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap();
        let put = |number| Change::Put {
            key: key(number),
            version: Version { revision: 1, expiry: None, value: Bytes::new(), causal: None },
            author: Author::NONE,
        };
        let delete =
            |number| Change::Delete { key: key(number), revision: 2, author: Author::NONE };
        let at = |index| Position { term: 1, index };
        table.apply(at(1), (0..DELETED + 3).map(put).collect());
        table.apply(at(2), (0..DELETED).map(delete).collect());
        let keys = StagedStore::new(&table, false).keys(&Bytes::new(), &Bytes::new(), 100);
        let expected: Vec<Bytes> = (DELETED..DELETED + 3).map(key).collect();
        assert_eq!(keys.unwrap(), expected);
    }
}
