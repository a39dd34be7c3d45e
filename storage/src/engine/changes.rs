//! Lists a range's writes after a revision: every put, and every delete that took effect. Merges
//! the memtables and the file, key by key.
//!
//! Keys are returned in order, and each key's writes newest first. Callers that need log order must
//! sort them. A walk reads a snapshot taken at its start, so it can run in parts while the range is
//! being written. Watch subscriptions and the buffer of recent events are outside the engine.

use std::fmt;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::Author;
use redb::{Range, ReadOnlyTable};

use super::Version;
use super::error::EngineError;
use super::history::{self, HistoryKey, Past, Run, RunReader};
use super::memtable::{MemTable, Slot, Slots};
use super::record::{self, Record};
use super::scan::successor;
use super::store::Inner;
use super::table::RangeTable;
use super::view::FileView;

/// A snapshot of a range, for listing the writes after a revision.
pub struct Changes {
    past: Past,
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
            .field("past", &self.past)
            .field("above", &self.above)
            .finish_non_exhaustive()
    }
}

/// A put or a delete of a key.
pub struct Written<'a> {
    /// The encoded key.
    pub key: &'a Bytes,
    /// The revision of the log entry that made the write.
    pub revision: u64,
    what: What<'a>,
}

enum What<'a> {
    Deleted(Author),
    Slot(&'a Slot),
    Record(Record<'a>),
}

impl Written<'_> {
    /// Whether the key was deleted.
    pub fn is_delete(&self) -> bool {
        matches!(self.what, What::Deleted(_))
    }

    /// The user who made the write.
    pub fn author(&self) -> Author {
        match &self.what {
            What::Deleted(author) => *author,
            What::Slot(slot) => slot.author,
            What::Record(record) => record.author,
        }
    }

    /// The version written, or `None` for a delete. Copies the value if it is in the file.
    pub fn version(&self) -> Option<Version> {
        match &self.what {
            What::Deleted(_) => None,
            What::Slot(slot) => slot.version(),
            What::Record(record) => Some(record.version()),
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
        self.check_served(&state)?;
        let floor = state.effective_floor();
        let above = after.unwrap_or(floor);
        if above < floor {
            return Err(EngineError::BelowFloor {
                asked: above,
                floor,
            });
        }
        // Make the active memtable immutable, because copying it would block the writer.
        state.set_active_aside();
        Ok(Changes {
            past: state.past(self.range.id),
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

    /// Calls `see` for each write of the keys in `[start, end)`; an empty `end` is unbounded. Stops
    /// after examining `keys_max` keys and returns the key to resume from, or `None` at the end.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub fn walk(
        &self,
        (start, end): (&Bytes, &Bytes),
        keys_max: usize,
        see: &mut dyn FnMut(&Written<'_>),
    ) -> Result<Option<Bytes>, EngineError> {
        self.engine
            .watched(self.walk_within(start, end, keys_max, see))
    }

    fn walk_within(
        &self,
        start: &Bytes,
        end: &Bytes,
        keys_max: usize,
        see: &mut dyn FnMut(&Written<'_>),
    ) -> Result<Option<Bytes>, EngineError> {
        let start = start.max(&self.interval.0);
        let ends = [&self.interval.1, end];
        let end = ends.into_iter().filter(|end| !end.is_empty()).min();
        if end.is_some_and(|end| end <= start) {
            return Ok(None);
        }
        let runs = self.view.runs_above(&self.past, self.above)?;
        let mut heads = self.sources(start, end.map(AsRef::as_ref), &runs)?;
        let mut looked_at = 0;
        while let Some(key) = heads.iter().filter_map(Head::key).min().cloned() {
            if looked_at >= keys_max {
                return Ok(Some(key));
            }
            looked_at += 1;
            // The runs' heads come last. Searching a run costs a block read, so skip runs without
            // the key.
            let of_runs = heads[heads.len() - runs.len()..].iter().zip(&runs);
            let with_key = of_runs.filter(|(head, _)| head.key() == Some(&key));
            let with_key: Vec<Run> = with_key.map(|(_, run)| *run).collect();
            let mut was_written = self.with_base;
            for head in &mut heads {
                was_written |= head.step_past(&key, self.above)?;
            }
            if was_written {
                self.tell(&key, &with_key, see)?;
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
    ) -> Result<Vec<Head<'a>>, EngineError> {
        let mut sources = Vec::with_capacity(self.layers.len() + runs.len() + 1);
        for layer in &self.layers {
            if self.with_base || layer.last_revision() > self.above {
                sources.push(Source::Layer(Box::new(layer.range(start, end))));
            }
        }
        let bounds = (
            Bound::Included(start.as_ref()),
            end.map_or(Bound::Unbounded, Bound::Excluded),
        );
        let current = self.view.current.range::<&[u8]>(bounds)?;
        sources.push(Source::Current(Box::new(current)));
        for run in runs {
            sources.push(Source::Run {
                reader: RunReader::new(&self.view.history, *run),
                start: start.clone(),
                end: end.map(Bytes::copy_from_slice),
            });
        }
        let head = |mut source: Source<'a>| {
            let next = source.next(self.above)?;
            Ok(Head { source, next })
        };
        sources.into_iter().map(head).collect()
    }

    /// Reports the writes of one key.
    fn tell(
        &self,
        key: &Bytes,
        runs: &[Run],
        see: &mut dyn FnMut(&Written<'_>),
    ) -> Result<(), EngineError> {
        let mut telling = Telling {
            key,
            above: self.above,
            with_base: self.with_base,
            newer: None,
            see,
        };
        for slots in self.layers.iter().filter_map(|layer| layer.get(key)) {
            for slot in slots.as_slice().iter().rev() {
                let what = match slot.version() {
                    Some(_) => What::Slot(slot),
                    None => What::Deleted(slot.author),
                };
                if !telling.take(slot.revision, what) {
                    return Ok(());
                }
            }
        }
        if let Some(stored) = self.view.current.get(key.as_ref())? {
            let record = record::decode(key, stored.value())?;
            if !telling.take(record.revision, What::Record(record)) {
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
                let goes_on = !ending.by_delete
                    || telling.take(ending.revision, What::Deleted(ending.deleter));
                if !goes_on || !telling.take(record.revision, What::Record(record)) {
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
struct Telling<'a, 's> {
    key: &'a Bytes,
    above: u64,
    with_base: bool,
    /// The revision of the previously seen (next newer) write, and its author if it was a delete.
    newer: Option<(u64, Option<Author>)>,
    see: &'s mut dyn FnMut(&Written<'_>),
}

impl Telling<'_, '_> {
    /// Processes the next older write, and returns whether to continue with older ones.
    fn take(&mut self, revision: u64, what: What<'_>) -> bool {
        // If one entry wrote a key several times, only the last write was ever visible.
        if self.newer.is_some_and(|(newer, _)| newer == revision) {
            return true;
        }
        let deleter = match what {
            What::Deleted(author) => Some(author),
            What::Slot(_) | What::Record(_) => None,
        };
        if deleter.is_none() {
            match self.newer {
                Some((ended, _)) if ended <= self.above => return false,
                // The delete took effect, because this value preceded it.
                Some((ended, Some(author))) => self.show(ended, What::Deleted(author)),
                Some((_, None)) | None => {}
            }
            if revision > self.above || self.with_base {
                self.show(revision, what);
            }
        }
        self.newer = Some((revision, deleter));
        revision > self.above
    }

    fn show(&mut self, revision: u64, what: What<'_>) {
        (self.see)(&Written {
            key: self.key,
            revision,
            what,
        });
    }
}

/// A source and its current key.
struct Head<'a> {
    source: Source<'a>,
    next: Option<(Bytes, bool)>,
}

impl Head<'_> {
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
    Current(Box<Range<'static, &'static [u8], &'static [u8]>>),
    Run {
        reader: RunReader<'a, ReadOnlyTable<HistoryKey, &'static [u8]>>,
        start: Bytes,
        end: Option<Bytes>,
    },
}

impl Source<'_> {
    fn next(&mut self, above: u64) -> Result<Option<(Bytes, bool)>, EngineError> {
        match self {
            Self::Layer(rows) => Ok(rows
                .next()
                .map(|(key, slots)| (key.clone(), slots.newest().revision > above))),
            Self::Current(rows) => {
                let Some((key, stored)) = rows.next().transpose()? else {
                    return Ok(None);
                };
                let was_written = record::claimed_revision(stored.value()) > above;
                Ok(Some((Bytes::copy_from_slice(key.value()), was_written)))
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
        Change::Put {
            key,
            version,
            author: Author::NONE,
        }
    }

    fn delete(key: &str, revision: u64) -> Change {
        let key = Bytes::copy_from_slice(key.as_bytes());
        Change::Delete {
            key,
            revision,
            author: Author::NONE,
        }
    }

    /// Lists the writes after `above` by revision and key, reading `keys_max` keys at a time.
    fn told(table: &RangeTable, above: u64, keys_max: usize) -> Vec<String> {
        let changes = table.changes(above).unwrap();
        let mut told = BTreeMap::new();
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let mut see = |written: &Written<'_>| {
                let what = match written.version() {
                    Some(version) => String::from_utf8(version.value.to_vec()).unwrap(),
                    None => format!("-{}", String::from_utf8_lossy(written.key)),
                };
                let place = (written.revision, written.key.clone());
                assert!(told.insert(place, what).is_none(), "duplicate write");
            };
            let bounds = (&start, &Bytes::new());
            next = changes.walk(bounds, keys_max, &mut see).unwrap();
        }
        told.into_iter()
            .map(|((revision, _), what)| format!("{revision}:{what}"))
            .collect()
    }

    #[tokio::test]
    async fn writes_are_told_wherever_they_lie() {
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
        let wanted = ["1:a@1", "1:b@1", "2:a@2", "3:-b", "5:a@5", "6:-a", "6:b@6"];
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
                let later: Vec<_> = wanted.iter().copied().filter(later).collect();
                for keys_max in [1, 2, 100] {
                    assert_eq!(told(&table, above, keys_max), later, "{flushed} {above}");
                }
            }
        }
    }

    #[tokio::test]
    async fn what_is_collected_is_refused_and_the_rest_is_whole() {
        let (_engine, table) = open();
        for index in 1..=6 {
            table.apply(Position { term: 1, index }, vec![put("a", index)]);
        }
        table.set_floor(3);
        table.flush_all(Vec::new()).await.unwrap();
        let refused = table.changes(2).unwrap_err();
        assert!(matches!(
            refused,
            EngineError::BelowFloor { asked: 2, floor: 3 }
        ));
        assert_eq!(told(&table, 3, 9), ["4:a@4", "5:a@5", "6:a@6"]);
    }
}
