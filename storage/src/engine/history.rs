//! MVCC history on disk: superseded versions, stored as sorted runs of blocks.
//!
//! A flush writes the versions it supersedes as runs, one per step. Records are sorted by key,
//! newest first, and packed many to a block. One redb row per record would cost more CPU time and
//! disk space than the rest of the flush combined.
//!
//! A run is named by a revision that is at or above the revisions at which its versions were
//! superseded (their "endings"), and above the names of the range's earlier runs. A version that
//! was live at revision t is therefore in a run above t, and a run at or below the floor can be
//! removed as a whole. `docs/internals/format-engine.md` describes the format.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorate_types::invariant;
use redb::{ReadableTable, Table, TableDefinition};

use super::error::EngineError;
use super::record::{self, Ancestor, Ending, RECORD_VERSION, Record};

/// The key of a block: range, run, and the key and complemented revision of its last record.
/// Seeking to a key therefore finds the block with the first record at or after it.
pub(super) type HistoryKey = (u64, u64, &'static [u8], u64);

/// Versions that were superseded.
pub(super) const HISTORY: TableDefinition<'_, HistoryKey, &[u8]> = TableDefinition::new("history");

/// Maximum size of a block, unless it holds a single larger record. A block and its key fit in one
/// 32 KiB redb page.
const BLOCK_BYTES_MAX: usize = (32 << 10) - 512;
/// Size of a record's frame header: key length and record length.
const FRAME_BYTES: usize = 8;

/// A bound in the history table.
type KeyBound = Bound<(u64, u64, &'static [u8], u64)>;

/// Bounds of the blocks of `range` in all runs above `run`.
pub(super) fn runs_above(range: u64, run: u64) -> (KeyBound, KeyBound) {
    (after_run(range, run), after_range(range))
}

/// Bounds of the blocks of `range` in all runs up to `run`.
pub(super) fn runs_through(range: u64, run: u64) -> (KeyBound, KeyBound) {
    let first = Bound::Included((range, 0, [].as_slice(), 0));
    let end = match after_run(range, run) {
        Bound::Included(name) => Bound::Excluded(name),
        other => other,
    };
    (first, end)
}

fn after_run(range: u64, run: u64) -> KeyBound {
    match run.checked_add(1) {
        Some(next) => Bound::Included((range, next, [].as_slice(), 0)),
        None => after_range(range),
    }
}

fn after_range(range: u64) -> KeyBound {
    match range.checked_add(1) {
        Some(next) => Bound::Excluded((next, 0, [].as_slice(), 0)),
        None => Bound::Unbounded,
    }
}

/// The range IDs under which one range's history is stored: those of its ancestors, then its own.
/// The runs of merged ranges are interleaved.
#[derive(Clone, Debug)]
pub(super) struct Lineage {
    range: u64,
    ancestors: Arc<[Ancestor]>,
}

/// Identifies a run by its owning range and its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub(super) range: u64,
    pub(super) name: u64,
    /// The owner's index among the ranges in [`Lineage`].
    owner: usize,
}

impl Run {
    /// A sentinel that sorts after all runs with this name, and before all higher names.
    pub(super) fn upper_bound(name: u64) -> Run {
        Run { range: 0, name, owner: usize::MAX }
    }
}

impl Lineage {
    pub(super) fn new(range: u64, ancestors: Arc<[Ancestor]>) -> Self {
        Self { range, ancestors }
    }

    /// The next run after `run`, ordered by name and then by owner.
    pub(super) fn run_after(
        &self,
        history: &impl ReadableTable<HistoryKey, &'static [u8]>,
        run: Run,
    ) -> Result<Option<Run>, EngineError> {
        let ancestors = self.ancestors.iter().map(|ancestor| (ancestor.range, ancestor.last_run));
        let owners = ancestors.chain([(self.range, u64::MAX)]);
        let mut first: Option<Run> = None;
        for (owner, (range, last_run)) in owners.enumerate() {
            let passed = if owner <= run.owner { run.name } else { run.name.saturating_sub(1) };
            if last_run <= passed {
                continue;
            }
            let next = next_run(history, range, passed)?;
            if let Some(name) = next.filter(|name| first.is_none_or(|first| *name < first.name)) {
                first = Some(Run { range, name, owner });
            }
        }
        Ok(first)
    }
}

/// The first run of `range` above `run`.
pub(super) fn next_run(
    history: &impl ReadableTable<HistoryKey, &'static [u8]>,
    range: u64,
    run: u64,
) -> Result<Option<u64>, EngineError> {
    let found = history.range(runs_above(range, run))?.next().transpose()?;
    Ok(found.map(|(name, _)| name.value().1))
}

/// Writes one run. Records must be added in key order, and newest first within a key.
pub(super) struct RunWriter<'h, 't> {
    history: &'h mut Table<'t, HistoryKey, &'static [u8]>,
    range: u64,
    /// Upper bound on the endings in the run.
    through: u64,
    /// The run's name, chosen when its first block is written.
    run: Option<u64>,
    block: Vec<u8>,
    last: (Vec<u8>, u64),
    record: Vec<u8>,
    bytes: usize,
}

impl<'h, 't> RunWriter<'h, 't> {
    /// Starts a run for versions superseded at or below `through`.
    pub(super) fn new(
        history: &'h mut Table<'t, HistoryKey, &'static [u8]>,
        range: u64,
        through: u64,
    ) -> Self {
        Self {
            history,
            range,
            through,
            run: None,
            block: Vec::new(),
            last: (Vec::new(), 0),
            record: Vec::new(),
            bytes: 0,
        }
    }

    /// The size of the versions that have been added.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a superseded version.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        record: Record<'_>,
        ending: Ending,
    ) -> Result<(), EngineError> {
        invariant!(ending.revision <= self.through);
        let revision = record.revision;
        let record = Record { ending: Some(ending), ..record };
        record.encode(key, &mut self.record);
        let bytes = FRAME_BYTES + key.len() + self.record.len();
        if !self.block.is_empty() && self.block.len() + bytes > BLOCK_BYTES_MAX {
            self.end_block()?;
        }
        push_frame(&mut self.block, key, &self.record);
        self.bytes += bytes;
        self.last.0.clear();
        self.last.0.extend_from_slice(key);
        self.last.1 = !revision;
        Ok(())
    }

    fn end_block(&mut self) -> Result<(), EngineError> {
        let run = match self.run {
            Some(run) => run,
            None => self.assign_run_id()?,
        };
        let (key, complement) = &self.last;
        let name = (self.range, run, key.as_slice(), *complement);
        self.history.insert(name, self.block.as_slice())?;
        self.block.clear();
        Ok(())
    }

    fn assign_run_id(&mut self) -> Result<u64, EngineError> {
        let runs = runs_through(self.range, u64::MAX);
        let last = self.history.range(runs)?.next_back().transpose()?;
        let next_id = last.map_or(0, |(name, _)| name.value().1.saturating_add(1));
        let run = next_id.max(self.through);
        self.run = Some(run);
        Ok(run)
    }

    /// Writes the last partial block.
    pub(super) fn finish(mut self) -> Result<(), EngineError> {
        if self.block.is_empty() {
            return Ok(());
        }
        self.end_block()
    }
}

/// Appends an encoded record to a block, which may be empty.
pub(super) fn push_frame(block: &mut Vec<u8>, key: &[u8], record: &[u8]) {
    if block.is_empty() {
        block.push(RECORD_VERSION);
    }
    for slice in [key, record] {
        let len = u32::try_from(slice.len()).expect("keys and values are far below 4 GiB");
        block.extend(len.to_le_bytes());
    }
    block.extend_from_slice(key);
    block.extend_from_slice(record);
}

/// A parsed block.
#[derive(Debug)]
pub(super) struct Block {
    bytes: Bytes,
    /// The offsets of the record frames.
    frames: Vec<u32>,
}

impl Block {
    /// Parses a block's frames. Records are verified when they are decoded.
    pub(super) fn open(stored: &[u8]) -> Result<Self, EngineError> {
        let corrupt = || EngineError::corrupt(&[], "malformed history block");
        match stored.first() {
            Some(&RECORD_VERSION) => {}
            Some(&found) => {
                return Err(EngineError::Version {
                    what: "a history block",
                    found: found.into(),
                    known: RECORD_VERSION.into(),
                });
            }
            None => return Err(corrupt()),
        }
        let mut frames = Vec::new();
        let mut at = 1;
        while at < stored.len() {
            let (key, record) = frame_lens(stored, at).ok_or_else(corrupt)?;
            frames.push(u32::try_from(at).map_err(|_| corrupt())?);
            at = at + FRAME_BYTES + key + record;
        }
        if frames.is_empty() || at != stored.len() {
            return Err(corrupt());
        }
        Ok(Self { bytes: Bytes::copy_from_slice(stored), frames })
    }

    /// The key and encoded record at index `at`.
    fn entry(&self, at: usize) -> (Bytes, Bytes) {
        let (key, record) = self.entry_ranges(at);
        (self.bytes.slice(key), self.bytes.slice(record))
    }

    fn entry_ranges(&self, at: usize) -> (std::ops::Range<usize>, std::ops::Range<usize>) {
        let frame = self.frames[at] as usize;
        let (key, record) =
            frame_lens(&self.bytes, frame).expect("frames are validated when the block is opened");
        let key = frame + FRAME_BYTES..frame + FRAME_BYTES + key;
        let record = key.end..key.end + record;
        (key, record)
    }

    /// The sort key of record `at`: its key and its unverified revision, complemented.
    fn name(&self, at: usize) -> (&[u8], u64) {
        let (key, stored) = self.entry_ranges(at);
        let revision = record::unverified_revision(&self.bytes[stored]);
        (&self.bytes[key], !revision)
    }

    /// The index of the first record at or after `name`.
    fn first_from(&self, name: (&[u8], u64)) -> usize {
        let (mut low, mut high) = (0, self.frames.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.name(middle) < name {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Whether the run's first record at or after `name` is guaranteed to be in this block.
    fn covers(&self, name: (&[u8], u64)) -> bool {
        self.name(0) <= name && name <= self.name(self.frames.len() - 1)
    }

    /// Extracts the records with keys in `[start, end)` as a new block; an empty `end` is
    /// unbounded. Returns it with the key and complemented revision to store it under, or `None` if
    /// no record matches.
    pub(super) fn slice(&self, start: &[u8], end: &[u8]) -> Option<(Vec<u8>, Bytes, u64)> {
        let first = self.first_from((start, 0));
        let end_index = if end.is_empty() { self.frames.len() } else { self.first_from((end, 0)) };
        if first >= end_index {
            return None;
        }
        let ends = self.frames.get(end_index).map(|frame| *frame as usize);
        let frames = self.frames[first] as usize..ends.unwrap_or(self.bytes.len());
        let (key, complement) = self.name(end_index - 1);
        let key = Bytes::copy_from_slice(key);
        let block = [&[RECORD_VERSION], &self.bytes[frames]].concat();
        Some((block, key, complement))
    }

    /// All records, in order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (Bytes, Bytes)> + '_ {
        (0..self.frames.len()).map(|at| self.entry(at))
    }
}

/// Like [`Block::slice`] for a stored block, but also verifies each record, so that corruption does
/// not propagate.
pub(super) fn verified_slice(
    run: u64,
    stored: &[u8],
    (start, end): &(Bytes, Bytes),
) -> Result<Option<(Vec<u8>, Bytes, u64)>, EngineError> {
    let slice = Block::open(stored)?.slice(start, end);
    if let Some((block, ..)) = &slice {
        for (key, stored) in Block::open(block)?.entries() {
            decode(run, &key, &stored)?;
        }
    }
    Ok(slice)
}

/// Lengths of key and record in the frame at `at`, if they are within the block.
fn frame_lens(block: &[u8], at: usize) -> Option<(usize, usize)> {
    let frame = block.get(at..at.checked_add(FRAME_BYTES)?)?;
    let (key, record) = frame.split_at(4);
    let key = u32::from_le_bytes(key.try_into().ok()?) as usize;
    let record = u32::from_le_bytes(record.try_into().ok()?) as usize;
    (block.len() - at - FRAME_BYTES >= key.checked_add(record)?).then_some((key, record))
}

/// Reads one run, and caches the last block read.
pub(super) struct RunReader<'h, History> {
    history: &'h History,
    range: u64,
    run: u64,
    block: Option<Block>,
}

impl<'h, History: ReadableTable<HistoryKey, &'static [u8]>> RunReader<'h, History> {
    pub(super) fn new(history: &'h History, run: Run) -> Self {
        Self { history, range: run.range, run: run.name, block: None }
    }

    /// The run's first record at or after a key and complemented revision.
    pub(super) fn first_from(
        &mut self,
        key: &[u8],
        complement: u64,
    ) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        let name = (key, complement);
        if self.block.as_ref().is_none_or(|block| !block.covers(name)) {
            self.block = self.block_from(name)?;
        }
        let block = self.block.as_ref();
        Ok(block.map(|block| block.entry(block.first_from(name))))
    }

    /// The run's last record with a key below `end`, or its very last record if `end` is `None`.
    pub(super) fn last_before(
        &mut self,
        end: Option<&[u8]>,
    ) -> Result<Option<(Bytes, Bytes)>, EngineError> {
        if let Some(end) = end {
            let name = (end, 0);
            if self.block.as_ref().is_none_or(|block| !block.covers(name)) {
                self.block = self.block_from(name)?;
            }
            if let Some(block) = &self.block {
                let upper = block.first_from(name);
                if upper > 0 {
                    return Ok(Some(block.entry(upper - 1)));
                }
            }
        }
        let first = Bound::Included((self.range, self.run, [].as_slice(), 0));
        let upper = match end {
            Some(end) => Bound::Excluded((self.range, self.run, end, 0)),
            None => runs_through(self.range, self.run).1,
        };
        let found = self.history.range((first, upper))?.next_back();
        self.block =
            found.transpose()?.map(|(_, stored)| Block::open(stored.value())).transpose()?;
        let block = self.block.as_ref();
        Ok(block.map(|block| block.entry(block.frames.len() - 1)))
    }

    fn block_from(&self, (key, complement): (&[u8], u64)) -> Result<Option<Block>, EngineError> {
        let first = Bound::Included((self.range, self.run, key, complement));
        let upper = runs_through(self.range, self.run).1;
        let found = self.history.range((first, upper))?.next().transpose()?;
        let Some((_, stored)) = found else {
            return Ok(None);
        };
        let block = Block::open(stored.value())?;
        if block.first_from((key, complement)) == block.frames.len() {
            return Err(EngineError::corrupt(key, "block stored under the wrong key"));
        }
        Ok(Some(block))
    }
}

/// Decodes a history record, and checks that its ending is not above its run's name.
pub(super) fn decode<'a>(
    run: u64,
    key: &[u8],
    stored: &'a [u8],
) -> Result<(Record<'a>, Ending), EngineError> {
    let (record, ending) = record::decode_history(key, stored)?;
    if ending.revision > run {
        return Err(EngineError::corrupt(key, "version is newer than its history run"));
    }
    Ok((record, ending))
}

/// The record, if its version was the newest one at `at`.
pub(super) fn alive_at<'a>(
    run: u64,
    key: &[u8],
    stored: &'a [u8],
    at: u64,
) -> Result<Option<Record<'a>>, EngineError> {
    let (record, ending) = decode(run, key, stored)?;
    Ok((record.revision <= at && ending.revision > at).then_some(record))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_types::Author;
    use redb::{Database, ReadableDatabase, backends::InMemoryBackend};

    use super::*;

    const RANGE: u64 = 7;
    const RUN: u64 = 1_000_000;
    const KEYS: u64 = 40;

    fn key(number: u64) -> Vec<u8> {
        format!("key{number:04}").into_bytes()
    }

    /// The revisions of key `number`. Every third key has enough to span several blocks, and there
    /// are gaps between keys and between revisions.
    fn revisions(number: u64) -> impl Iterator<Item = u64> {
        let count = if number.is_multiple_of(3) { 300 } else { 2 };
        (0..count).rev().map(|at| 10 + at * 10)
    }

    fn sort_keys() -> Vec<(Vec<u8>, u64)> {
        let numbers = (0..KEYS).map(|number| number * 2);
        numbers
            .flat_map(|number| revisions(number).map(move |revision| (key(number), !revision)))
            .collect()
    }

    fn filled() -> Database {
        let database = Database::builder().create_with_backend(InMemoryBackend::new()).unwrap();
        let transaction = database.begin_write().unwrap();
        {
            let mut table = transaction.open_table(HISTORY).unwrap();
            // Adjacent runs, which the reader must not return.
            for (range, run) in [(RANGE - 1, RUN), (RANGE, RUN - 9), (RANGE + 1, 99)] {
                write(&mut table, range, run, &[(key(9), !3)]);
            }
            write(&mut table, RANGE, RUN, &sort_keys());
            write(&mut table, RANGE, RUN, &[(key(9), !3)]);
        }
        transaction.commit().unwrap();
        database
    }

    fn write(
        table: &mut Table<'_, HistoryKey, &'static [u8]>,
        range: u64,
        through: u64,
        sort_keys: &[(Vec<u8>, u64)],
    ) {
        let mut run = RunWriter::new(table, range, through);
        for (key, complement) in sort_keys {
            let record = Record {
                revision: !complement,
                expiry: None,
                causal: None,
                ending: None,
                value: &[1; 100],
                author: Author::NONE,
            };
            let ending =
                Ending { revision: !complement + 10, by_delete: false, deleter: Author::NONE };
            run.add(key, record, ending).unwrap();
        }
        run.finish().unwrap();
    }

    #[test]
    fn records_are_found_across_blocks() {
        let database = filled();
        let table = database.begin_read().unwrap().open_table(HISTORY).unwrap();
        assert!(table.range(runs_above(RANGE, RUN - 1)).unwrap().count() > 15);
        let run = Run { range: RANGE, name: RUN, owner: 0 };
        let mut reader = RunReader::new(&table, run);
        let sort_keys = sort_keys();
        let found = |entry: Option<(Bytes, Bytes)>| {
            entry.map(|(key, stored)| {
                let (record, _) = decode(RUN, &key, &stored).unwrap();
                (key.to_vec(), !record.revision)
            })
        };
        for number in 0..=KEYS * 2 + 1 {
            let key = key(number);
            for complement in [0, !3001, !3000, !1205, !1200, !20, !15, !10, !5, u64::MAX] {
                let expected = sort_keys.iter().find(|name| **name >= (key.clone(), complement));
                let got = found(reader.first_from(&key, complement).unwrap());
                assert_eq!(got.as_ref(), expected, "{number} {complement}");
            }
            let expected = sort_keys.iter().rfind(|name| name.0 < key);
            assert_eq!(found(reader.last_before(Some(&key)).unwrap()).as_ref(), expected);
        }
        assert_eq!(found(reader.last_before(None).unwrap()).as_ref(), sort_keys.last());
    }

    #[test]
    fn runs_get_unique_ids() {
        let database = filled();
        let table = database.begin_read().unwrap().open_table(HISTORY).unwrap();
        let runs = |above| next_run(&table, RANGE, above).unwrap();
        assert_eq!(runs(0), Some(RUN - 9));
        assert_eq!(runs(RUN - 9), Some(RUN));
        // Written through the same revision, so it gets the next higher name.
        assert_eq!((runs(RUN), runs(RUN + 1)), (Some(RUN + 1), None));
        let through = |run| table.range(runs_through(RANGE, run)).unwrap().count();
        assert_eq!((through(RUN - 10), through(RUN - 9)), (0, 1));
    }

    #[test]
    fn truncated_block_is_rejected() {
        let database = filled();
        let table = database.begin_read().unwrap().open_table(HISTORY).unwrap();
        let (_, stored) = table.range(runs_above(RANGE, RUN)).unwrap().next().unwrap().unwrap();
        let block = stored.value();
        assert_eq!(Block::open(block).unwrap().entries().count(), 1);
        for len in 0..block.len() {
            assert!(Block::open(&block[..len]).is_err(), "{len}");
        }
    }
}
