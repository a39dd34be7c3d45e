//! The live rows of a file: the delta runs and the `current` table, presented as one table.
//!
//! All access to rows goes through this module, because `current` alone may be out of date.

use std::ops::Bound;

use redb::{
    AccessGuard, ReadOnlyTable, ReadTransaction, ReadableTable, StorageError, TableDefinition,
    WriteTransaction,
};

use super::filter::KeyHash;
use super::iterator::{Direction, Rows, TableRange};
use super::prefetch::StoredRecord;
use super::runs::{BytesTable, RunList};
use crate::engine::error::EngineError;
use crate::engine::pages::BLOCK_BYTES;
use quorate_types::{invariant, invariant_eq};

/// The newest live version of every key that is in no delta run.
const CURRENT: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("current");
/// The rows of all delta runs, by run number and key.
const DELTAS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("deltas");
/// Larger rows bypass the runs, because they hardly share their leaves.
pub(in crate::engine) const DELTA_ROW_BYTES_MAX: usize = BLOCK_BYTES / 2;

/// The rows of a file, in tables of type `T`.
pub(in crate::engine) struct LiveRows<T> {
    pub(super) current: T,
    /// Opened only if there are runs.
    deltas: Option<T>,
    runs: RunList,
}

/// The rows as of one commit.
pub(in crate::engine) type RowSnapshot = LiveRows<ReadOnlyTable<&'static [u8], &'static [u8]>>;
/// The rows in a write transaction.
pub(in crate::engine) type RowTables<'a> = LiveRows<BytesTable<'a>>;

/// The progress of [`RowTables::copy_to_current`].
#[derive(Debug, Default)]
pub(super) struct Copied {
    pub(super) keys: usize,
    /// The rows that these keys have in all runs.
    pub(super) rows: u64,
    /// Once it has ended: the next key that is in a run, if there is one.
    pub(super) next_key: Option<Vec<u8>>,
}

/// The encoded record that a write has replaced.
pub(in crate::engine) enum ReplacedRecord<'a> {
    Borrowed(AccessGuard<'a, &'static [u8]>),
    Copied(Vec<u8>),
    Prefetched(&'a [u8]),
}

impl ReplacedRecord<'_> {
    pub(in crate::engine) fn value(&self) -> &[u8] {
        match self {
            Self::Borrowed(record) => record.value(),
            Self::Copied(record) => record,
            Self::Prefetched(record) => record,
        }
    }
}

impl<T: ReadableTable<&'static [u8], &'static [u8]>> LiveRows<T> {
    /// The encoded record of `key`.
    pub(in crate::engine) fn get(
        &self,
        key: &[u8],
    ) -> Result<Option<AccessGuard<'_, &'static [u8]>>, EngineError> {
        if let Some(deltas) = &self.deltas {
            for table_key in self.runs.candidates(key) {
                if let Some(record) = deltas.get(table_key.as_slice())? {
                    return Ok(Some(record));
                }
            }
        }
        Ok(self.current.get(key)?)
    }

    /// Calls `found` with the index and the encoded record of each of `keys` that has a row, in any order.
    ///
    /// This searches one run at a time, so that its filter and its branch pages stay in the CPU's cache.
    pub(super) fn get_many(
        &self,
        keys: &[&[u8]],
        mut found: impl FnMut(usize, &[u8]),
    ) -> Result<(), EngineError> {
        let mut is_found = vec![false; keys.len()];
        if let Some(deltas) = &self.deltas {
            let hashes: Vec<_> = keys.iter().map(|key| KeyHash::new(key)).collect();
            for run in self.runs.iter() {
                for (at, hash) in hashes.iter().enumerate() {
                    if run.may_contain(*hash)
                        && !is_found[at]
                        && let Some(record) = deltas.get(run.table_key(keys[at]).as_slice())?
                    {
                        is_found[at] = true;
                        found(at, record.value());
                    }
                }
            }
        }
        for at in (0..keys.len()).filter(|at| !is_found[*at]) {
            if let Some(record) = self.current.get(keys[at])? {
                found(at, record.value());
            }
        }
        Ok(())
    }

    pub(in crate::engine) fn runs(&self) -> &RunList {
        &self.runs
    }

    /// The number of rows in all runs, including superseded ones.
    pub(super) fn delta_rows(&self) -> Result<u64, EngineError> {
        Ok(self.deltas.as_ref().map_or(Ok(0), T::len)?)
    }
}

impl RowSnapshot {
    /// `known` is an earlier list of the file's runs, whose filters are reused.
    pub(in crate::engine) fn open(
        transaction: &ReadTransaction,
        meta: &ReadOnlyTable<&'static [u8], &'static [u8]>,
        known: &RunList,
    ) -> Result<Self, EngineError> {
        let runs = RunList::read(meta, known)?;
        let deltas = (!runs.is_empty()).then(|| transaction.open_table(DELTAS));
        Ok(Self { deltas: deltas.transpose()?, current: transaction.open_table(CURRENT)?, runs })
    }

    /// The rows in `[start, end)`. The snapshot must outlive the iterator.
    pub(in crate::engine) fn range(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
        direction: Direction,
    ) -> Result<Rows<'static>, EngineError> {
        let runs = match &self.deltas {
            Some(deltas) => open_runs(&self.runs, start, end, |keys| deltas.range(keys))?,
            None => Vec::new(),
        };
        let current = self.current.range::<&[u8]>(bounds(start, end))?;
        Ok(Rows::new(runs, Some(current), direction))
    }
}

impl<'a> RowTables<'a> {
    /// As [`RowSnapshot::open`].
    pub(in crate::engine) fn open(
        transaction: &'a WriteTransaction,
        meta: &BytesTable<'_>,
        known: &RunList,
    ) -> Result<Self, EngineError> {
        let runs = RunList::read(meta, known)?;
        let deltas = (!runs.is_empty()).then(|| transaction.open_table(DELTAS));
        Ok(Self { deltas: deltas.transpose()?, current: transaction.open_table(CURRENT)?, runs })
    }

    /// The rows in `[start, end)`, in ascending order.
    pub(in crate::engine) fn range(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<Rows<'_>, EngineError> {
        let runs = match &self.deltas {
            Some(deltas) => open_runs(&self.runs, start, end, |keys| deltas.range(keys))?,
            None => Vec::new(),
        };
        let current = self.current.range::<&[u8]>(bounds(start, end))?;
        Ok(Rows::new(runs, Some(current), Direction::Ascending))
    }

    /// The record of `key`, which is read only if `prefetched` does not have it.
    pub(in crate::engine) fn get_prefetched<'r>(
        &'r self,
        key: &[u8],
        prefetched: &'r StoredRecord,
    ) -> Result<Option<ReplacedRecord<'r>>, EngineError> {
        let record = match prefetched {
            StoredRecord::Absent => None,
            StoredRecord::Present(record) => Some(&record[..]),
            StoredRecord::Unknown => return Ok(self.get(key)?.map(ReplacedRecord::Borrowed)),
        };
        invariant_eq!(record, self.get(key)?.as_ref().map(AccessGuard::value));
        Ok(record.map(ReplacedRecord::Prefetched))
    }

    /// Writes a row to `current`.
    pub(in crate::engine) fn insert(
        &mut self,
        key: &[u8],
        record: &[u8],
    ) -> Result<Option<ReplacedRecord<'_>>, EngineError> {
        let newer = self.remove_from_runs(key)?;
        let older = self.current.insert(key, record)?;
        Ok(newer.or(older.map(ReplacedRecord::Borrowed)))
    }

    /// Removes a row.
    pub(in crate::engine) fn remove(
        &mut self,
        key: &[u8],
    ) -> Result<Option<ReplacedRecord<'_>>, EngineError> {
        let newer = self.remove_from_runs(key)?;
        let older = self.current.remove(key)?;
        Ok(newer.or(older.map(ReplacedRecord::Borrowed)))
    }

    /// Removes all rows in `[start, end)`.
    pub(in crate::engine) fn remove_range(
        &mut self,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Result<(), EngineError> {
        if let Some(deltas) = &mut self.deltas {
            let runs = self.runs.iter();
            remove_intervals(deltas, runs.filter_map(|run| run.table_keys(start, end)))?;
        }
        let keys = bounds(start, end);
        Ok(self.current.retain_in::<&[u8], _>(keys, |_, _| false)?)
    }

    /// Starts a run to which `keys` may be appended, once the tables have been reopened.
    pub(in crate::engine) fn start_run(
        mut self,
        meta: &mut BytesTable<'_>,
        keys: &[&[u8]],
    ) -> Result<(), EngineError> {
        self.runs.push(meta, keys)
    }

    /// Writes a row to the newest run, which must have been started for `key`. Rows that are
    /// appended in key order fill their pages.
    pub(in crate::engine) fn append(
        &mut self,
        key: &[u8],
        record: &[u8],
    ) -> Result<(), EngineError> {
        let newest = self.deltas.as_mut().zip(self.runs.iter().next());
        let (deltas, run) = newest.expect("a run has been started");
        invariant!(run.may_contain(KeyHash::new(key)));
        deltas.insert(run.table_key(key).as_slice(), record)?;
        Ok(())
    }

    /// Copies the newest rows of the runs, from `start` on, into `current`, until `is_done` accepts the
    /// progress.
    pub(super) fn copy_to_current(
        &mut self,
        start: &[u8],
        is_done: impl Fn(&Copied) -> bool,
    ) -> Result<Copied, EngineError> {
        let mut copied = Copied::default();
        let Some(deltas) = &self.deltas else {
            return Ok(copied);
        };
        let runs = open_runs(&self.runs, start, None, |keys| deltas.range(keys))?;
        let mut rows = Rows::new(runs, None, Direction::Ascending);
        while !is_done(&copied)
            && let Some(row) = rows.next().transpose()?
        {
            self.current.insert(row.key(), row.record())?;
            copied.keys += 1;
            copied.rows += rows.sources_of_last_key() as u64;
        }
        copied.next_key = rows.next().transpose()?.map(|row| row.key().to_vec());
        Ok(copied)
    }

    /// Removes intervals of the `deltas` table, and then the runs that are empty.
    pub(super) fn remove_copied(
        &mut self,
        meta: &mut BytesTable<'_>,
        intervals: impl Iterator<Item = std::ops::Range<Vec<u8>>>,
    ) -> Result<(), EngineError> {
        let Some(deltas) = &mut self.deltas else {
            return Ok(());
        };
        remove_intervals(deltas, intervals)?;
        self.runs.remove_empty(meta, deltas)
    }

    /// Removes `key` from all runs, and returns the newest record that they had.
    fn remove_from_runs(
        &mut self,
        key: &[u8],
    ) -> Result<Option<ReplacedRecord<'static>>, EngineError> {
        let mut newest = None;
        if let Some(deltas) = &mut self.deltas {
            for table_key in self.runs.candidates(key) {
                if let Some(record) = deltas.remove(table_key.as_slice())? {
                    newest.get_or_insert_with(|| record.value().to_vec());
                }
            }
        }
        Ok(newest.map(ReplacedRecord::Copied))
    }
}

fn bounds<'k>(start: &'k [u8], end: Option<&'k [u8]>) -> (Bound<&'k [u8]>, Bound<&'k [u8]>) {
    let end = end.map_or(Bound::Unbounded, Bound::Excluded);
    (Bound::Included(start), end)
}

/// Opens the rows in `[start, end)` of each run that may have some, newest first.
fn open_runs<'a>(
    runs: &RunList,
    start: &[u8],
    end: Option<&[u8]>,
    open: impl Fn(std::ops::Range<&[u8]>) -> Result<TableRange<'a>, StorageError>,
) -> Result<Vec<TableRange<'a>>, StorageError> {
    let parts = runs.iter().filter_map(|run| run.table_keys(start, end));
    parts.map(|keys| open(&keys.start[..]..&keys.end[..])).collect()
}

fn remove_intervals(
    deltas: &mut BytesTable<'_>,
    mut intervals: impl Iterator<Item = std::ops::Range<Vec<u8>>>,
) -> Result<(), StorageError> {
    intervals.try_for_each(|keys| deltas.retain_in(&keys.start[..]..&keys.end[..], |_, _| false))
}
