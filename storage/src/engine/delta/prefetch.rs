//! Reads the records that a flush will replace, before the flush takes the file's writer lock.
//!
//! A flush needs a key's previous record if the history or an index does. For scattered keys these
//! are random reads, which take most of the flush's time. A split needs the same lock while its keys
//! are unavailable, so it must not wait for them.
//!
//! The result stays valid while the memtable exists. Only a flush of an older memtable can change its
//! keys in the file, and those keys are not prefetched. An import discards the memtable.

use std::collections::HashSet;
use std::sync::Arc;

use tracing_mutex::parkinglot::Mutex;

use super::cold_reads::read_rows;
use crate::engine::error::EngineError;
use crate::engine::index::StoredIndex;
use crate::engine::memtable::{MemTable, Slots};
use crate::engine::store::SharedState;
use crate::engine::table::RangeTable;
use crate::engine::view::FileView;

/// The prefetched records of a memtable take at most its own size divided by this.
const MEMORY_DIVISOR: usize = 2;
/// [`RangeTable::prefetch`] leaves fewer rows than this to the flush. Each memtable makes reads slower.
const ROWS_MIN: usize = 32;

/// What the file holds for a key immediately before its memtable is flushed.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::engine) enum StoredRecord {
    Absent,
    /// The encoded record.
    Present(Box<[u8]>),
    /// The flush must read it, if it needs it.
    Unknown,
}

/// Whether a flush of `slots` uses the record that they replace: to move it to the history, or to remove its
/// index entries. Without history, no write is above the floor.
pub(in crate::engine) fn needs_previous_record(
    key: &[u8],
    slots: &Slots,
    floor: u64,
    indexes: &[StoredIndex],
) -> bool {
    slots.as_slice()[0].revision > floor || indexes.iter().any(|index| index.covers(key))
}

impl RangeTable {
    /// Reads the records that the unflushed writes replace, on a background thread, so that their flush
    /// does not wait for the disk. Unlike a flush, this does not wait for the file's other ranges. Does
    /// nothing if there are few new writes since the last call.
    ///
    /// # Errors
    /// As [`RangeTable::get`].
    pub async fn prefetch(&self) -> Result<(), EngineError> {
        let (tables, view, floor) = {
            let mut state = self.range.state.write();
            if state.active.len() >= ROWS_MIN {
                state.rotate_memtable();
            }
            (state.tables_before(u64::MAX), state.view.clone(), state.effective_floor())
        };
        let pending = tables.iter().filter(|it| it.stored_records.get().is_none());
        if pending.map(|table| table.len()).sum::<usize>() < ROWS_MIN {
            return Ok(());
        }
        let (engine, common) = (&self.engine, self.engine.common.clone());
        let work = move || prefetch(&tables, &view, floor, &common);
        engine.fail_on_fatal(engine.run_in_background("engine-prefetch", work).await)
    }
}

/// Stores the previous records in each memtable that does not have them yet. `tables` are a range's oldest
/// memtables, oldest first, and `view` is the file below them. `floor` and the view's indexes only predict
/// which records are needed: the flush decides that again.
pub(in crate::engine) fn prefetch(
    tables: &[Arc<MemTable>],
    view: &FileView,
    floor: u64,
    common: &SharedState,
) -> Result<(), EngineError> {
    let mut older_keys: HashSet<&[u8]> = HashSet::new();
    for (at, table) in tables.iter().enumerate() {
        if table.stored_records.get().is_none() {
            let records = read_records(table, &older_keys, view, floor, common)?;
            table.stored_records.get_or_init(|| records);
        }
        if at + 1 < tables.len() {
            older_keys.extend(table.iter().map(|(key, _)| &key[..]));
        }
    }
    Ok(())
}

/// The stored record of each of the memtable's keys, in order. Those of `skipped` keys, and those that are not
/// needed, are unknown.
fn read_records(
    table: &MemTable,
    skipped: &HashSet<&[u8]>,
    view: &FileView,
    floor: u64,
    common: &SharedState,
) -> Result<Vec<StoredRecord>, EngineError> {
    let mut records = Vec::with_capacity(table.len());
    let (mut keys, mut positions) = (Vec::new(), Vec::new());
    for (key, slots) in table.iter() {
        if !needs_previous_record(key, slots, floor, &view.indexes) || skipped.contains(&key[..]) {
            records.push(StoredRecord::Unknown);
        } else {
            keys.push(&key[..]);
            positions.push(records.len());
            records.push(StoredRecord::Absent);
        }
    }
    let found = Mutex::new((&mut records, table.bytes() / MEMORY_DIVISOR));
    read_rows(&view.rows, &keys, &*common.space.disk, &|at, record| {
        let (records, bytes_left) = &mut *found.lock();
        records[positions[at]] = if record.len() <= *bytes_left {
            *bytes_left -= record.len();
            StoredRecord::Present(record.into())
        } else {
            // The read has at least brought it into the page cache.
            StoredRecord::Unknown
        };
    })?;
    drop(found);
    Ok(records)
}
