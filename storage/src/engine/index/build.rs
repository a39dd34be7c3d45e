//! Builds and drops a file's indexes in steps between flushes. Each step commits its progress, so
//! the work resumes after a restart.
//!
//! A build scans the history first, then the current rows. Flushes maintain the index from its
//! first step onward, so neither scan has to revisit anything.

use bytes::Bytes;
use quorate_types::query::Index;
use redb::{ReadableTable, Table};

use super::entries::{add_block, stored_row_terms};
use super::{EntryKey, LIVE, Phase, StoredIndex};
use crate::engine::delta::RowTables;
use crate::engine::error::EngineError;
use crate::engine::file::EngineFile;
use crate::engine::flush::Tables;
use crate::engine::pages::BLOCK_BYTES;
use crate::engine::store::{Engine, SharedState};

/// A build step reads this many times the rows of a garbage collection step. Steps are large
/// because each one rewrites every index page that it adds an entry to.
const STEP_ROWS_FACTOR: usize = 16;
/// A step ends early after reading this many bytes of rows.
const STEP_MAX_BYTES: usize = 32 << 20;

/// The progress of an index build on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IndexProgress {
    /// Number of rows that the build has read.
    pub rows: u64,
    /// Whether all rows are indexed.
    pub is_built: bool,
}

impl Engine {
    /// Sets the desired indexes. New ones are built and all others dropped, in the background.
    /// Until the first call, the indexes on disk are maintained.
    pub fn set_indexes(&self, wanted: Vec<Index>) {
        let engine = self.shared();
        let mut desired = engine.common.indexes.lock();
        let before = desired.replace(wanted);
        let mut files = engine.files.iter();
        let has_any = files.any(|file| !file.view().indexes.is_empty());
        if before != *desired && (has_any || desired.as_ref().is_some_and(|all| !all.is_empty())) {
            engine.files.iter().for_each(|file| file.notifier.notify());
        }
    }

    /// Returns the build progress of an index.
    pub fn index_progress(&self, id: u64) -> IndexProgress {
        let (mut rows, mut is_built) = (0, true);
        for file in &self.shared().files {
            let view = file.view();
            let state = view.indexes.iter().find(|state| state.index.id == id);
            rows += state.map_or(0, |state| state.rows);
            is_built &= state.is_some_and(|state| state.phase == Phase::Built);
        }
        IndexProgress { rows, is_built }
    }

    /// The number of entries in all indexes on disk, as of the last flushes.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails.
    pub fn index_entries(&self) -> Result<u64, EngineError> {
        let mut entries = 0;
        for file in &self.shared().files {
            if let Some(table) = &file.view().entries {
                entries += redb::ReadableTableMetadata::len(table)?;
            }
        }
        Ok(entries)
    }
}

/// Performs one build or drop step on one index. Returns whether there was any work. Builds pause
/// unless the file `may_grow`.
pub(in crate::engine) fn step(
    file: &EngineFile,
    common: &SharedState,
    may_grow: bool,
) -> Result<bool, EngineError> {
    // Only this thread changes which indexes the file has.
    let view = file.view();
    let Some((mut state, is_persisted)) =
        next(&view.indexes, common.indexes.lock().as_deref(), may_grow)
    else {
        return Ok(false);
    };
    drop(view);
    let writer = file.writer()?;
    let transaction = writer.begin()?;
    {
        let mut tables = writer.tables(&transaction)?;
        let name = state.name();
        if is_persisted && advance(&mut tables, &mut state, common)? {
            tables.meta.remove(name.as_slice())?;
        } else {
            tables.meta.insert(name.as_slice(), state.encode().as_slice())?;
        }
    }
    writer.commit(transaction, &[])?;
    Ok(true)
}

/// Chooses the next index to work on, and returns whether the file already stores it in that state.
fn next(
    stored: &[StoredIndex],
    desired: Option<&[Index]>,
    may_grow: bool,
) -> Option<(StoredIndex, bool)> {
    let is_wanted =
        |kept: &StoredIndex| desired.is_none_or(|desired| desired.contains(&kept.index));
    if let Some(kept) = stored.iter().find(|state| state.is_maintained() && !is_wanted(state)) {
        let phase = Phase::Dropping;
        return Some((StoredIndex { phase, ..kept.clone() }, false));
    }
    let is_new = |index: &&Index| stored.iter().all(|kept| kept.index.id != index.id);
    if let Some(index) = desired.into_iter().flatten().find(is_new) {
        let new = StoredIndex {
            index: index.clone(),
            phase: Phase::History(0, 0, Bytes::new(), 0),
            rows: 0,
        };
        return Some((new, false));
    }
    let unfinished = stored.iter().filter(|kept| kept.phase != Phase::Built);
    let unfinished = unfinished.filter(|kept| may_grow || !kept.is_maintained());
    let first = unfinished.min_by_key(|kept| !kept.is_maintained())?;
    Some((first.clone(), true))
}

/// Advances a build or drop by one step. Returns true if the index is now completely removed.
fn advance(
    tables: &mut Tables<'_>,
    state: &mut StoredIndex,
    common: &SharedState,
) -> Result<bool, EngineError> {
    let table = tables.index.table.as_mut();
    let table = table.expect("a file with an index has an entries table");
    let options = &common.options;
    let pages_max =
        usize::try_from(common.space.copy_bytes_max()).unwrap_or(usize::MAX) / BLOCK_BYTES;
    let rows_max = (options.collect_records_max.max(1) * STEP_ROWS_FACTOR).min(pages_max.max(1));
    match state.phase.clone() {
        Phase::History(range, run, key, complement) => {
            let mut blocks = tables.history.range((range, run, &key[..], complement)..)?;
            for found in blocks.by_ref().take(options.history_blocks_max()) {
                let (name, block) = found?;
                add_block(table, state, (name.value().0, name.value().1), block.value())?;
            }
            state.phase = match blocks.next().transpose()? {
                Some((name, _)) => {
                    let (range, run, key, complement) = name.value();
                    Phase::History(range, run, Bytes::copy_from_slice(key), complement)
                }
                None => Phase::Rows(Bytes::new()),
            };
        }
        Phase::Rows(from) => {
            let mut entries = Vec::new();
            let next = read_rows(&tables.rows, state, (&from, rows_max), &mut entries)?;
            state.phase = next.map_or(Phase::Built, Phase::Rows);
            entries.sort_unstable();
            for (term, key) in entries {
                table.insert((state.index.id, &term[..], &key[..], LIVE), 0)?;
            }
        }
        Phase::Built => {}
        Phase::Dropping => return remove_entries(table, state.index.id, rows_max),
    }
    Ok(false)
}

/// Collects the terms and keys of a batch of rows. Returns the key to resume from, if any.
fn read_rows(
    current: &RowTables<'_>,
    state: &mut StoredIndex,
    (from, rows_max): (&Bytes, usize),
    entries: &mut Vec<(Bytes, Bytes)>,
) -> Result<Option<Bytes>, EngineError> {
    let (mut rows, mut bytes) = (0, 0);
    let intervals = state.index.row_intervals();
    for interval in intervals.iter().filter(|interval| *from < interval.end) {
        for row in current.range(from.max(&interval.start), Some(&interval.end))? {
            let row = row?;
            let (key, stored) = (row.key(), row.record());
            if rows == rows_max || bytes >= STEP_MAX_BYTES {
                return Ok(Some(Bytes::copy_from_slice(key)));
            }
            rows += 1;
            bytes += key.len() + stored.len();
            state.rows += u64::from(state.index.is_of(key));
            let terms = stored_row_terms(state, key, stored).into_iter();
            entries.extend(terms.map(|term| (term, Bytes::copy_from_slice(key))));
        }
    }
    Ok(None)
}

/// Removes up to `entries_max` entries of an index. Returns true if it found fewer, so none remain.
fn remove_entries(
    table: &mut Table<'_, EntryKey, u64>,
    id: u64,
    entries_max: usize,
) -> Result<bool, EngineError> {
    let first = |id: u64| (id, [].as_slice(), [].as_slice(), 0);
    let mut to_remove = Vec::new();
    for found in table.range(first(id)..first(id + 1))?.take(entries_max) {
        let (name, _) = found?;
        let (_, term, key, owner) = name.value();
        to_remove.push((term.to_vec(), key.to_vec(), owner));
    }
    for (term, key, owner) in &to_remove {
        table.remove((id, &term[..], &key[..], *owner))?;
    }
    Ok(to_remove.len() < entries_max)
}
