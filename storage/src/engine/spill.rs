//! Completes a flush that does not fit on the disk as one transaction, with a redo log.
//!
//! A flush copies each value that it replaces to the history, so one small delete of many keys can need as much
//! space as those keys have. Such a flush *spills* its remaining writes to a table, and commits them with its
//! position. It then *drains* that table in small transactions, each of which reuses the space that the last one
//! has freed. Opening a file finishes an interrupted drain.
//!
//! The writer lock is held throughout. Readers keep the flush's memtables until the end, so they can find a version
//! both there and in the file.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redb::{ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction};

use super::Change;
use super::error::EngineError;
use super::file::{self, Writer};
use super::flush::{self, Destination, StepLimits, Target};
use super::flush_rows::{self, FlushRow};
use super::free_space::{COPY_DIVISOR, SPACE_FACTOR};
use super::memtable::MemTable;
use super::pages::BLOCK_BYTES;
use super::reclaim;
use super::record::{self, Ending, Record};
use super::store::{SharedState, StopMode};
use super::view::MetaKind;

/// A range's ID, a key and a record. The record of a delete has an ending.
type SpilledWrite = (u64, &'static [u8], &'static [u8]);
/// The writes that are left, in order. The table exists only during a drain.
pub(super) const SPILL: TableDefinition<'_, u64, SpilledWrite> = TableDefinition::new("spill");

/// Bounds on the space that one transaction of a drain takes.
const STEP_BYTES_MIN: u64 = 64 << 10;
const STEP_BYTES_MAX: u64 = 64 << 20;
/// A drain that has run out of space waits this often for the readers that pin the freed blocks.
const READER_WAITS_MAX: u32 = 600;
const READER_WAIT: Duration = Duration::from_millis(500);

/// Appends the writes of one range to the table.
pub(super) fn append<'a>(
    transaction: &WriteTransaction,
    range: u64,
    rows: impl Iterator<Item = FlushRow<'a>>,
) -> Result<(), EngineError> {
    let mut table = transaction.open_table(SPILL)?;
    let (mut number, mut buffer) = (table.len()?, Vec::new());
    for row in rows {
        for slot in row.slots.as_slice() {
            let (revision, author) = (slot.revision, slot.author);
            let ending = Some(Ending { revision, by_delete: true, deleter: author });
            let delete =
                Record { revision, expiry: None, author, causal: None, ending, value: &[] };
            let version = slot.version();
            let record =
                version.as_ref().map_or(delete, |version| flush::to_record(version, author));
            record.encode(row.key, &mut buffer);
            table.insert(number, (range, row.key, buffer.as_slice()))?;
            number += 1;
        }
    }
    Ok(())
}

/// Applies the spilled writes of a file. Returns the last transaction, which removes the table. A flush must
/// release its memtables with that commit, because readers expect repeated versions only while the table exists.
pub(super) fn drain(
    writer: &Writer<'_>,
    common: &SharedState,
) -> Result<WriteTransaction, EngineError> {
    let mut waits = 0;
    loop {
        let is_pinned = reclaim::release_all(writer)?;
        let is_stuck = is_pinned && common.space.usable_bytes() == 0;
        if is_stuck && waits < READER_WAITS_MAX && common.stop() == StopMode::Running {
            waits += 1;
            common.space.disk.pause(READER_WAIT);
            continue;
        }
        let transaction = writer.begin()?;
        let bytes_max =
            (common.space.usable_bytes() / COPY_DIVISOR).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX);
        if !drain_step(writer, &transaction, bytes_max)? {
            transaction.delete_table(SPILL)?;
            file::record_spill(&mut writer.tables(&transaction)?.meta, false)?;
            return Ok(transaction);
        }
        writer.commit(transaction, &[])?;
    }
}

/// Applies the first writes of one range. Returns whether any writes are left.
fn drain_step(
    writer: &Writer<'_>,
    transaction: &WriteTransaction,
    bytes_max: u64,
) -> Result<bool, EngineError> {
    let mut spilled = transaction.open_table(SPILL)?;
    let mut tables = writer.tables(transaction)?;
    let Some(range) = spilled.first()?.map(|(_, write)| write.value().0) else {
        return Ok(false);
    };
    let (mut memtable, mut bytes, mut last) = (MemTable::default(), 0, 0);
    for entry in spilled.iter()? {
        let (number, write) = entry?;
        let (owner, key, stored) = write.value();
        if owner != range || bytes >= bytes_max {
            break;
        }
        let replaced = tables.rows.get(key)?.map_or(0, |old| old.value().len());
        bytes += BLOCK_BYTES as u64 + (stored.len() + replaced) as u64 * SPACE_FACTOR;
        memtable.push(decode(key, stored)?, 0);
        last = number.value();
    }
    spilled.retain_in(..=last, |_, _| false)?;
    let meta = writer.view().range_meta(range, MetaKind::Range)?;
    let meta = meta.ok_or_else(|| {
        EngineError::corrupt(&range.to_be_bytes(), "a spilled write has no range")
    })?;
    let destination = Destination::new(range, &meta, meta.last_revision, Target::Current);
    let memtables = [Arc::new(memtable)];
    flush::write_rows(&mut tables, flush_rows::merge(&memtables), destination, StepLimits::NONE)?;
    Ok(!spilled.is_empty()?)
}

fn decode(key: &[u8], stored: &[u8]) -> Result<Change, EngineError> {
    let record = record::decode(key, stored)?;
    let (key, revision, author) = (Bytes::copy_from_slice(key), record.revision, record.author);
    Ok(match record.ending {
        Some(_) => Change::Delete { key, revision, author },
        None => Change::Put { key, version: record.version(), author },
    })
}
