//! A read snapshot of a file as of one commit, and lookups within it.
//!
//! A view is an open redb read transaction. All readers of a file share it, and it is replaced
//! after every commit, so reads do not need to start their own transactions. It normally pins pages
//! only until the next commit: the pages that the commit freed become reusable when the old view is
//! dropped, immediately afterwards. A long-lived holder, such as an export or a hash, prevents
//! reuse of the pages freed in the meantime.

use bytes::Bytes;
use redb::{ReadOnlyTable, ReadTransaction, ReadableTableMetadata, TableDefinition, TableError};

use super::delta::{Direction, RowSnapshot, Rows, RunList};
use super::error::EngineError;
use super::history::{self, HISTORY, HistoryKey, Lineage, Run, RunReader};
use super::index::{self, ENTRIES, EntryKey, Indexes};
use super::record::{self, RangeMeta};
use super::spill::SPILL;
use super::{HistoryEntry, Version};

/// Metadata of the ranges and of the file.
pub(super) const META: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("meta");

/// Builds a key in the metadata table: range ID, kind, suffix.
pub(super) fn meta_key(range: u64, kind: MetaKind, rest: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(9 + rest.len());
    name.extend(range.to_be_bytes());
    name.push(kind as u8);
    name.extend_from_slice(rest);
    name
}

/// The kinds of record in the metadata table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum MetaKind {
    /// The engine's own record of the range, a [`RangeMeta`].
    Range = 0,
    /// Metadata stored by the caller.
    Caller = 1,
    /// Replaces a range's other records while its data is being removed. Holds a [`RangeMeta`].
    Dropping = 2,
    /// The file's own record. Stored under the reserved range ID 2^64-1.
    File = 3,
    /// The definition of an index. Also stored under the reserved range ID.
    Index = 4,
    /// The list of the file's delta runs. Also stored under the reserved range ID.
    DeltaList = 5,
    /// The key bounds and filter of a delta run. Also stored under the reserved range ID.
    DeltaRun = 6,
}

/// The tables of a file as of one commit.
pub(super) struct FileView {
    pub(super) rows: RowSnapshot,
    pub(super) history: ReadOnlyTable<HistoryKey, &'static [u8]>,
    pub(super) meta: ReadOnlyTable<&'static [u8], &'static [u8]>,
    pub(super) indexes: Indexes,
    /// `None` if the file has never had an index.
    pub(super) entries: Option<ReadOnlyTable<EntryKey, u64>>,
    /// Whether a flush has committed its position, but not yet applied all its writes; see `spill`.
    pub(super) has_spill: bool,
    /// Whether the file has any history. If not, history lookups are skipped.
    has_history: bool,
}

impl std::fmt::Debug for FileView {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("FileView")
    }
}

impl FileView {
    /// `known` is an earlier list of the file's delta runs, whose filters are reused.
    pub(super) fn new(transaction: &ReadTransaction, known: &RunList) -> Result<Self, EngineError> {
        let history = transaction.open_table(HISTORY)?;
        let meta = transaction.open_table(META)?;
        let indexes = index::read_all(&meta)?;
        let entries = match transaction.open_table(ENTRIES) {
            Err(TableError::TableDoesNotExist(_)) => None,
            entries => Some(entries?),
        };
        let has_spill = match transaction.open_table(SPILL) {
            Err(TableError::TableDoesNotExist(_)) => false,
            table => table.map(|_| true)?,
        };
        Ok(Self {
            indexes,
            has_spill,
            entries,
            rows: RowSnapshot::open(transaction, &meta, known)?,
            has_history: !history.is_empty()?,
            history,
            meta,
        })
    }

    /// The rows of all keys of an interval, in order.
    pub(super) fn rows_in(
        &self,
        (start, end): &(Bytes, Bytes),
    ) -> Result<Rows<'static>, EngineError> {
        let end = (!end.is_empty()).then_some(end.as_ref());
        self.rows.range(start, end, Direction::Ascending)
    }

    /// The newest version of `key`.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Version>, EngineError> {
        let Some(stored) = self.rows.get(key)? else {
            return Ok(None);
        };
        Ok(Some(record::decode(key, stored.value())?.version()))
    }

    /// The version of `key` that was the newest one at revision `at`.
    pub(super) fn get_at(
        &self,
        lineage: &Lineage,
        key: &[u8],
        at: u64,
    ) -> Result<Option<Version>, EngineError> {
        if let Some(stored) = self.rows.get(key)? {
            let record = record::decode(key, stored.value())?;
            if record.revision <= at {
                return Ok(Some(record.version()));
            }
        }
        self.get_superseded(lineage, key, at)
    }

    /// Searches only the history. A version that was live at `at` was superseded later, so it is in
    /// a run above `at`. In each such run, the only candidate is the newest version at or below
    /// `at`.
    fn get_superseded(
        &self,
        lineage: &Lineage,
        key: &[u8],
        at: u64,
    ) -> Result<Option<Version>, EngineError> {
        let mut last = Run::upper_bound(at);
        while let Some(run) = self.run_after(lineage, last)? {
            let found = RunReader::new(&self.history, run).first_from(key, !at)?;
            if let Some((found, stored)) = found
                && found == key
                && let Some(record) = history::alive_at(run.name, key, &stored, at)?
            {
                return Ok(Some(record.version()));
            }
            last = run;
        }
        Ok(None)
    }

    /// The range's next history run after `run`.
    fn run_after(&self, lineage: &Lineage, run: Run) -> Result<Option<Run>, EngineError> {
        if !self.has_history {
            return Ok(None);
        }
        lineage.run_after(&self.history, run)
    }

    /// The range's runs of history above `at`, in ascending order.
    pub(super) fn runs_above(&self, lineage: &Lineage, at: u64) -> Result<Vec<Run>, EngineError> {
        let mut runs = Vec::new();
        let mut last = Run::upper_bound(at);
        while let Some(run) = self.run_after(lineage, last)? {
            runs.push(run);
            last = run;
        }
        Ok(runs)
    }

    /// Appends the stored history of `key`, newest first: its current version, then the versions
    /// superseded above `floor` and the deletes between them. Skips superseded versions after `through`.
    pub(super) fn key_history(
        &self,
        (lineage, key): (&Lineage, &[u8]),
        floor: u64,
        through: u64,
        limit: usize,
        bytes_max: usize,
        out: &mut Vec<HistoryEntry>,
    ) -> Result<(), EngineError> {
        if let Some(stored) = self.rows.get(key)? {
            let record = record::decode(key, stored.value())?;
            out.push(HistoryEntry {
                revision: record.revision,
                value: Some(record.version()),
                author: record.author,
            });
        }
        let mut runs = self.runs_above(lineage, floor)?;
        let mut bytes = 0;
        while let Some(run) = runs.pop()
            && out.len() < limit
        {
            let mut reader = RunReader::new(&self.history, run);
            let mut next = Some(!through);
            while let Some(complement) = next
                && let Some((found, stored)) = reader.first_from(key, complement)?
                && found == key
            {
                let (record, ending) = history::decode(run.name, key, &stored)?;
                if ending.revision <= floor {
                    return Ok(());
                }
                if ending.by_delete {
                    out.push(HistoryEntry {
                        revision: ending.revision,
                        value: None,
                        author: ending.deleter,
                    });
                }
                let version = record.version();
                // Revisions are stored complemented, so the next older one sorts higher.
                next = (!version.revision).checked_add(1);
                bytes += version.bytes();
                out.push(HistoryEntry {
                    revision: version.revision,
                    value: Some(version),
                    author: record.author,
                });
                if out.len() >= limit || bytes > bytes_max {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Reads one caller metadata value.
    pub(super) fn caller_meta(&self, range: u64, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let name = meta_key(range, MetaKind::Caller, key);
        let Some(stored) = self.meta.get(name.as_slice())? else {
            return Ok(None);
        };
        let bytes = record::decode_checksummed(&name, stored.value())?;
        Ok(Some(Bytes::copy_from_slice(bytes)))
    }

    /// Returns all caller metadata whose keys start with `prefix`.
    pub(super) fn caller_meta_scan(
        &self,
        range: u64,
        prefix: &[u8],
    ) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let start = meta_key(range, MetaKind::Caller, prefix);
        let mut found = Vec::new();
        for entry in self.meta.range(start.as_slice()..)? {
            let (name, stored) = entry?;
            if !name.value().starts_with(&start) {
                break;
            }
            let bytes = record::decode_checksummed(name.value(), stored.value())?;
            let key = Bytes::copy_from_slice(&name.value()[start.len() - prefix.len()..]);
            found.push((key, Bytes::copy_from_slice(bytes)));
        }
        Ok(found)
    }

    /// The engine's record of one range.
    pub(super) fn range_meta(
        &self,
        range: u64,
        kind: MetaKind,
    ) -> Result<Option<RangeMeta>, EngineError> {
        let name = meta_key(range, kind, &[]);
        let stored = self.meta.get(name.as_slice())?;
        let stored = stored.as_ref().map(redb::AccessGuard::value);
        stored.map(|stored| RangeMeta::decode(&name, stored)).transpose()
    }

    /// Ranges that have a record of this kind, in ascending order.
    pub(super) fn ranges(&self, kind: MetaKind) -> Result<Vec<(u64, RangeMeta)>, EngineError> {
        let mut ranges = Vec::new();
        self.for_each_range(kind, |id, meta| ranges.push((id, meta)))?;
        Ok(ranges)
    }

    /// Like `ranges`, but visits the ranges one at a time without collecting them.
    pub(super) fn for_each_range(
        &self,
        kind: MetaKind,
        mut visit: impl FnMut(u64, RangeMeta),
    ) -> Result<(), EngineError> {
        let mut next = Some(0_u64);
        while let Some(from) = next {
            let start = meta_key(from, MetaKind::Range, &[]);
            let Some(found) = self.meta.range(start.as_slice()..)?.next() else {
                break;
            };
            let (name, _) = found?;
            let id = name.value().first_chunk().map(|id| u64::from_be_bytes(*id));
            let id =
                id.ok_or_else(|| EngineError::corrupt(name.value(), "metadata key too short"))?;
            if let Some(meta) = self.range_meta(id, kind)? {
                visit(id, meta);
            }
            next = id.checked_add(1);
        }
        Ok(())
    }
}
