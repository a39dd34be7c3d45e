//! Lists a range's writes after a revision: every put, and every delete that took effect. Merges
//! the memtables and the file, key by key.
//!
//! Keys are returned in order, and each key's writes newest first. Callers that need log order must
//! sort them. A walk reads a snapshot taken at its start, so it can run in parts while the range is
//! being written. Watch subscriptions and the buffer of recent events are outside the engine.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::Author;
use redb::ReadOnlyTable;

use super::Version;
use super::delta::{Direction, Rows};
use super::error::EngineError;
use super::history::{self, HistoryKey, Lineage, Run, RunReader};
use super::memtable::{MemTable, Slot, Slots};
use super::record::{self, Record};
use super::scan::successor;
use super::store::Inner;
use super::table::RangeTable;
use super::view::FileView;

/// A snapshot of a range, for listing the writes after a revision.
pub struct Changes {
    lineage: Lineage,
    interval: (Bytes, Bytes),
    above: u64,
    /// Whether to include the versions that were current at `above`.
    with_base: bool,
    /// Newest first.
    layers: Vec<Arc<MemTable>>,
    view: Arc<FileView>,
    engine: Arc<Inner>,
}

impl fmt::Debug for Changes {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Changes")
            .field("past", &self.lineage)
            .field("above", &self.above)
            .finish_non_exhaustive()
    }
}

/// A put or a delete of a key.
pub struct KeyWrite<'a> {
    /// The encoded key.
    pub key: &'a Bytes,
    /// The revision of the log entry that made the write.
    pub revision: u64,
    kind: WriteKind<'a>,
}

enum WriteKind<'a> {
    Deleted(Author),
    Slot(&'a Slot),
    Record(Record<'a>),
}

impl KeyWrite<'_> {
    /// Whether the key was deleted.
    pub fn is_delete(&self) -> bool {
        matches!(self.kind, WriteKind::Deleted(_))
    }

    /// The user who made the write.
    pub fn author(&self) -> Author {
        match &self.kind {
            WriteKind::Deleted(author) => *author,
            WriteKind::Slot(slot) => slot.author,
            WriteKind::Record(record) => record.author,
        }
    }

    /// The version written, or `None` for a delete. Copies the value if it is in the file.
    pub fn version(&self) -> Option<Version> {
        match &self.kind {
            WriteKind::Deleted(_) => None,
            WriteKind::Slot(slot) => slot.version(),
            WriteKind::Record(record) => Some(record.version()),
        }
    }
}

impl RangeTable {
    /// Takes a snapshot for listing the writes after revision `above`.
    ///
    /// The snapshot pins its pages in the file until it is dropped.
    ///
    /// # Errors
    /// [`EngineError::BelowFloor`] if some of those writes are no longer readable; or as
    /// [`RangeTable::get`].
    pub fn changes(&self, above: u64) -> Result<Changes, EngineError> {
        self.written(Some(above))
    }

    /// Like [`RangeTable::changes`], but lists all readable versions: the state at
    /// [`Changes::above`] and every later write.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn versions(&self) -> Result<Changes, EngineError> {
        self.written(None)
    }

    fn written(&self, after: Option<u64>) -> Result<Changes, EngineError> {
        let mut state = self.range.state.write();
        self.check_readable(&state)?;
        let floor = state.effective_floor();
        let above = after.unwrap_or(state.read_floor());
        if above < floor {
            return Err(EngineError::BelowFloor { asked: above, floor });
        }
        // Make the active memtable immutable, because copying it would block the writer.
        state.rotate_memtable();
        Ok(Changes {
            lineage: state.lineage(self.range.id),
            interval: self.range.interval.clone(),
            above,
            with_base: after.is_none(),
            layers: state.tables_newest_first(),
            view: state.view.clone(),
            engine: self.engine.clone(),
        })
    }
}

impl Changes {
    /// The revision after which every write is listed.
    pub fn above(&self) -> u64 {
        self.above
    }

    /// Calls `visit` for each write of the keys in `[start, end)`; an empty `end` is unbounded. Stops
    /// after examining `keys_max` keys and returns the key to resume from, or `None` at the end.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn walk(
        &self,
        (start, end): (&Bytes, &Bytes),
        keys_max: usize,
        visit: &mut dyn FnMut(&KeyWrite<'_>),
    ) -> Result<Option<Bytes>, EngineError> {
        self.engine.fail_on_fatal(self.walk_within(start, end, keys_max, visit))
    }

    fn walk_within(
        &self,
        start: &Bytes,
        end: &Bytes,
        keys_max: usize,
        visit: &mut dyn FnMut(&KeyWrite<'_>),
    ) -> Result<Option<Bytes>, EngineError> {
        let start = start.max(&self.interval.0);
        let ends = [&self.interval.1, end];
        let end = ends.into_iter().filter(|end| !end.is_empty()).min();
        if end.is_some_and(|end| end <= start) {
            return Ok(None);
        }
        let runs = self.view.runs_above(&self.lineage, self.above)?;
        let mut heads = self.sources(start, end.map(AsRef::as_ref), &runs)?;
        let mut examined = 0;
        while let Some(key) = heads.iter().filter_map(SourceCursor::key).min().cloned() {
            if examined >= keys_max {
                return Ok(Some(key));
            }
            examined += 1;
            // The runs' heads come last. Searching a run costs a block read, so skip runs without
            // the key.
            let run_heads = heads[heads.len() - runs.len()..].iter().zip(&runs);
            let with_key = run_heads.filter(|(head, _)| head.key() == Some(&key));
            let with_key: Vec<Run> = with_key.map(|(_, run)| *run).collect();
            let mut was_written = self.with_base;
            for head in &mut heads {
                was_written |= head.step_past(&key, self.above)?;
            }
            if was_written {
                self.visit_key(&key, &with_key, visit)?;
            }
        }
        Ok(None)
    }

    /// Opens the sources of keys that may have been written.
    fn sources<'a>(
        &'a self,
        start: &Bytes,
        end: Option<&[u8]>,
        runs: &[Run],
    ) -> Result<Vec<SourceCursor<'a>>, EngineError> {
        let mut sources = Vec::with_capacity(self.layers.len() + runs.len() + 1);
        for layer in &self.layers {
            if self.with_base || layer.last_revision() > self.above {
                sources.push(Source::Layer(Box::new(layer.range(start, end))));
            }
        }
        let current = self.view.rows.range(start, end, Direction::Ascending)?;
        sources.push(Source::Current(current));
        for run in runs {
            sources.push(Source::Run {
                reader: RunReader::new(&self.view.history, *run),
                start: start.clone(),
                end: end.map(Bytes::copy_from_slice),
            });
        }
        let head = |mut source: Source<'a>| {
            let next = source.next(self.above)?;
            Ok(SourceCursor { source, next })
        };
        sources.into_iter().map(head).collect()
    }

    /// Reports the writes of one key.
    fn visit_key(
        &self,
        key: &Bytes,
        runs: &[Run],
        visit: &mut dyn FnMut(&KeyWrite<'_>),
    ) -> Result<(), EngineError> {
        let mut filter =
            WriteFilter { key, above: self.above, with_base: self.with_base, newer: None, visit };
        for slots in self.layers.iter().filter_map(|layer| layer.get(key)) {
            for slot in slots.as_slice().iter().rev() {
                let kind = match slot.version() {
                    Some(_) => WriteKind::Slot(slot),
                    None => WriteKind::Deleted(slot.author),
                };
                if !filter.push(slot.revision, kind) {
                    return Ok(());
                }
            }
        }
        if let Some(stored) = self.view.rows.get(key.as_ref())? {
            let record = record::decode(key, stored.value())?;
            if !filter.push(record.revision, WriteKind::Record(record)) {
                return Ok(());
            }
        }
        for run in runs.iter().rev() {
            let mut reader = RunReader::new(&self.view.history, *run);
            let mut next = Some(0);
            while let Some(complement) = next
                && let Some((found, stored)) = reader.first_from(key, complement)?
                && found == key
            {
                let (record, ending) = history::decode(run.name, key, &stored)?;
                let proceed = !ending.by_delete
                    || filter.push(ending.revision, WriteKind::Deleted(ending.deleter));
                if !proceed || !filter.push(record.revision, WriteKind::Record(record)) {
                    return Ok(());
                }
                // Revisions are stored complemented, so the next older one sorts higher.
                next = (!record.revision).checked_add(1);
            }
        }
        Ok(())
    }
}

/// Filters and reports the writes of one key, newest first.
struct WriteFilter<'a, 's> {
    key: &'a Bytes,
    above: u64,
    with_base: bool,
    /// The revision of the previously seen (next newer) write, and its author if it was a delete.
    newer: Option<(u64, Option<Author>)>,
    visit: &'s mut dyn FnMut(&KeyWrite<'_>),
}

impl WriteFilter<'_, '_> {
    /// Processes the next older write, and returns whether to continue with older ones.
    fn push(&mut self, revision: u64, kind: WriteKind<'_>) -> bool {
        // If one entry wrote a key several times, only the last write was ever visible. During a drain
        // (see `spill`), the file repeats writes of the memtables.
        if self.newer.is_some_and(|(newer, _)| newer <= revision) {
            return true;
        }
        let deleter = match kind {
            WriteKind::Deleted(author) => Some(author),
            WriteKind::Slot(_) | WriteKind::Record(_) => None,
        };
        if deleter.is_none() {
            match self.newer {
                Some((ended, _)) if ended <= self.above => return false,
                // The delete took effect, because this value preceded it.
                Some((ended, Some(author))) => self.emit(ended, WriteKind::Deleted(author)),
                Some((_, None)) | None => {}
            }
            if revision > self.above || self.with_base {
                self.emit(revision, kind);
            }
        }
        self.newer = Some((revision, deleter));
        revision > self.above
    }

    fn emit(&mut self, revision: u64, kind: WriteKind<'_>) {
        (self.visit)(&KeyWrite { key: self.key, revision, kind });
    }
}

/// A source and its current key.
struct SourceCursor<'a> {
    source: Source<'a>,
    next: Option<(Bytes, bool)>,
}

impl SourceCursor<'_> {
    fn key(&self) -> Option<&Bytes> {
        self.next.as_ref().map(|(key, _)| key)
    }

    /// Advances if the current key is `key`, and returns whether the source has a relevant write of
    /// it.
    fn step_past(&mut self, key: &Bytes, above: u64) -> Result<bool, EngineError> {
        match self.next.take_if(|(at, _)| at == key) {
            Some((_, was_written)) => {
                self.next = self.source.next(above)?;
                Ok(was_written)
            }
            None => Ok(false),
        }
    }
}

type LayerRows<'a> = Box<dyn Iterator<Item = (&'a Bytes, &'a Slots)> + Send + 'a>;

/// Yields sorted keys, each with whether the source has a relevant write of it.
enum Source<'a> {
    Layer(LayerRows<'a>),
    Current(Rows<'static>),
    Run {
        reader: RunReader<'a, ReadOnlyTable<HistoryKey, &'static [u8]>>,
        start: Bytes,
        end: Option<Bytes>,
    },
}

impl Source<'_> {
    fn next(&mut self, above: u64) -> Result<Option<(Bytes, bool)>, EngineError> {
        match self {
            Self::Layer(rows) => {
                Ok(rows.next().map(|(key, slots)| (key.clone(), slots.newest().revision > above)))
            }
            Self::Current(rows) => {
                let Some(row) = rows.next().transpose()? else {
                    return Ok(None);
                };
                let was_written = record::unverified_revision(row.record()) > above;
                Ok(Some((Bytes::copy_from_slice(row.key()), was_written)))
            }
            Self::Run { reader, start, end } => {
                let found = reader.first_from(start, 0)?.map(|(key, _)| key);
                let Some(key) = found.filter(|key| end.as_ref().is_none_or(|end| key < end)) else {
                    return Ok(None);
                };
                *start = successor(&key);
                // Copy the key, so that it does not pin its block in memory.
                Ok(Some((Bytes::copy_from_slice(&key), true)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_types::Author;
    use std::collections::BTreeMap;
    use std::path::Path;

    use super::*;
    use crate::disk::SimDisk;
    use crate::engine::{Change, Engine, EngineOptions, Position};

    fn open() -> (Engine, RangeTable) {
        let options = EngineOptions::default();
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(1, (Bytes::new(), Bytes::new())).unwrap();
        (engine, table)
    }

    fn put(key: &str, revision: u64) -> Change {
        let version = Version {
            revision,
            expiry: None,
            value: format!("{key}@{revision}").into(),
            causal: None,
        };
        let key = Bytes::copy_from_slice(key.as_bytes());
        Change::Put { key, version, author: Author::NONE }
    }

    fn delete(key: &str, revision: u64) -> Change {
        let key = Bytes::copy_from_slice(key.as_bytes());
        Change::Delete { key, revision, author: Author::NONE }
    }

    /// Lists the writes after `above` by revision and key, reading `keys_max` keys at a time.
    fn list_writes(table: &RangeTable, above: u64, keys_max: usize) -> Vec<String> {
        let changes = table.changes(above).unwrap();
        let mut writes = BTreeMap::new();
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let mut visit = |written: &KeyWrite<'_>| {
                let text = match written.version() {
                    Some(version) => String::from_utf8(version.value.to_vec()).unwrap(),
                    None => format!("-{}", String::from_utf8_lossy(written.key)),
                };
                let position = (written.revision, written.key.clone());
                assert!(writes.insert(position, text).is_none(), "duplicate write");
            };
            let bounds = (&start, &Bytes::new());
            next = changes.walk(bounds, keys_max, &mut visit).unwrap();
        }
        writes.into_iter().map(|((revision, _), text)| format!("{revision}:{text}")).collect()
    }

    #[tokio::test]
    async fn lists_writes_from_memory_and_disk() {
        let (_engine, table) = open();
        let entries = [
            vec![put("a", 1), put("b", 1)],
            vec![put("a", 2)],
            vec![delete("b", 3)],
            // Put and deleted by the same entry, so never visible.
            vec![put("c", 4), delete("c", 4)],
            vec![put("a", 5), put("a", 5)],
            vec![delete("a", 6), put("b", 6)],
            // Deletes of missing keys have no effect.
            vec![delete("a", 7), delete("z", 7)],
        ];
        let expected = ["1:a@1", "1:b@1", "2:a@2", "3:-b", "5:a@5", "6:-a", "6:b@6"];
        for flushed in 0..=entries.len() {
            let (_engine, table) = match flushed {
                0 => (_engine.clone(), table.clone()),
                _ => open(),
            };
            for (at, entry) in entries.iter().enumerate() {
                let index = at as u64 + 1;
                table.apply(Position { term: 1, index }, entry.clone());
                if at + 1 == flushed || at + 3 == flushed {
                    table.flush_all(Vec::new()).await.unwrap();
                }
            }
            for above in 0..8 {
                let later = |text: &&str| text[..1].parse::<u64>().unwrap() > above;
                let later: Vec<_> = expected.iter().copied().filter(later).collect();
                for keys_max in [1, 2, 100] {
                    assert_eq!(list_writes(&table, above, keys_max), later, "{flushed} {above}");
                }
            }
        }
    }

    #[tokio::test]
    async fn rejects_collected_revisions_and_lists_later_ones() {
        let (_engine, table) = open();
        for index in 1..=6 {
            table.apply(Position { term: 1, index }, vec![put("a", index)]);
        }
        table.set_floor(3);
        table.flush_all(Vec::new()).await.unwrap();
        let error = table.changes(2).unwrap_err();
        assert!(matches!(error, EngineError::BelowFloor { asked: 2, floor: 3 }));
        assert_eq!(list_writes(&table, 3, 9), ["4:a@4", "5:a@5", "6:a@6"]);
    }
}
