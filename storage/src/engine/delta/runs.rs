//! The list of a file's delta runs, and its records in the metadata table.

use std::sync::Arc;

use redb::{ReadableTable, Table};

use super::filter::{BloomFilter, KeyHash};
use crate::engine::error::EngineError;
use crate::engine::file::{FILE_RECORD_RANGE, require_delta_support};
use crate::engine::record::{decode_checksummed, encode_checksummed};
use crate::engine::view::{MetaKind, meta_key};

/// A table of byte strings that is open for writing.
pub(super) type BytesTable<'a> = Table<'a, &'static [u8], &'static [u8]>;

/// Length of the run number that precedes each key in the `deltas` table.
pub(super) const RUN_PREFIX_BYTES: usize = size_of::<u64>();

/// The immutable summary of a run. It still covers keys that were removed from the run.
#[derive(Debug)]
pub(super) struct DeltaRun {
    number: u64,
    first_key: Vec<u8>,
    last_key: Vec<u8>,
    filter: BloomFilter,
}

impl DeltaRun {
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The key in the `deltas` table of this run's row for `key`.
    pub(super) fn table_key(&self, key: &[u8]) -> Vec<u8> {
        [&self.number.to_be_bytes(), key].concat()
    }

    /// The table keys of this run's rows in `[start, end)`, or `None` if it cannot have any.
    pub(super) fn table_keys(
        &self,
        start: &[u8],
        end: Option<&[u8]>,
    ) -> Option<std::ops::Range<Vec<u8>>> {
        if start > &self.last_key[..] || end.is_some_and(|end| end <= &self.first_key[..]) {
            return None;
        }
        let next_run = || (self.number + 1).to_be_bytes().to_vec();
        Some(self.table_key(start)..end.map_or_else(next_run, |end| self.table_key(end)))
    }

    pub(super) fn may_contain(&self, hash: KeyHash) -> bool {
        self.filter.may_contain(hash)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for key in [&self.first_key, &self.last_key] {
            let len = u32::try_from(key.len()).expect("keys are far below 4 GiB");
            out.extend(len.to_le_bytes());
            out.extend_from_slice(key);
        }
        out.extend_from_slice(self.filter.as_bytes());
        out
    }

    fn decode(number: u64, mut bytes: &[u8]) -> Option<Self> {
        let mut next_key = || {
            let (len, rest) = bytes.split_first_chunk()?;
            let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
            bytes = rest;
            Some(key.to_vec())
        };
        Some(Self {
            number,
            first_key: next_key()?,
            last_key: next_key()?,
            filter: BloomFilter::from_bytes(bytes)?,
        })
    }

    fn read(
        meta: &impl ReadableTable<&'static [u8], &'static [u8]>,
        number: u64,
    ) -> Result<Self, EngineError> {
        let name = run_key(number);
        let corrupt = || EngineError::corrupt(&name, "missing or invalid delta run");
        let stored = meta.get(name.as_slice())?.ok_or_else(corrupt)?;
        Self::decode(number, decode_checksummed(&name, stored.value())?).ok_or_else(corrupt)
    }
}

/// A file's delta runs. Clones share the filters.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct RunList {
    /// Numbers are never reused, so a number identifies a summary.
    next_number: u64,
    newest_first: Vec<Arc<DeltaRun>>,
}

impl RunList {
    /// Reads the list. Reuses the summaries in `known`, an earlier list of the same file.
    pub(super) fn read(
        meta: &impl ReadableTable<&'static [u8], &'static [u8]>,
        known: &Self,
    ) -> Result<Self, EngineError> {
        let name = list_key();
        let Some(stored) = meta.get(name.as_slice())? else {
            return Ok(Self::default());
        };
        let bytes = decode_checksummed(&name, stored.value())?;
        let ([next_number, numbers @ ..], []) = bytes.as_chunks() else {
            return Err(EngineError::corrupt(&name, "invalid list of delta runs"));
        };
        let runs = numbers.iter().map(|number| {
            let number = u64::from_le_bytes(*number);
            match known.newest_first.iter().find(|run| run.number == number) {
                Some(run) => Ok(run.clone()),
                None => DeltaRun::read(meta, number).map(Arc::new),
            }
        });
        Ok(Self {
            next_number: u64::from_le_bytes(*next_number),
            newest_first: runs.collect::<Result<_, _>>()?,
        })
    }

    pub(in crate::engine) fn len(&self) -> usize {
        self.newest_first.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.newest_first.is_empty()
    }

    /// The number of runs that the file has ever had.
    pub(super) fn created(&self) -> u64 {
        self.next_number
    }

    /// The approximate number of rows that were written to the remaining runs, from run number `first` on.
    pub(super) fn written_rows(&self, first: u64) -> u64 {
        let runs = self.iter().take_while(|run| run.number >= first);
        runs.map(|run| run.filter.capacity() as u64).sum()
    }

    /// The runs, newest first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &DeltaRun> {
        self.newest_first.iter().map(Arc::as_ref)
    }

    /// The table keys under which runs may store `key`, newest first.
    pub(super) fn candidates(&self, key: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        let hash = KeyHash::new(key);
        let runs = self.iter().filter(move |run| run.may_contain(hash));
        runs.map(|run| run.table_key(key))
    }

    /// Adds a newest run that may hold `keys`.
    pub(super) fn push(
        &mut self,
        meta: &mut BytesTable<'_>,
        keys: &[&[u8]],
    ) -> Result<(), EngineError> {
        if self.next_number == 0 {
            require_delta_support(meta)?;
        }
        let mut filter = BloomFilter::with_capacity(keys.len());
        for key in keys {
            filter.insert(KeyHash::new(key));
        }
        let run = DeltaRun {
            number: self.next_number,
            first_key: keys.iter().min().copied().unwrap_or_default().to_vec(),
            last_key: keys.iter().max().copied().unwrap_or_default().to_vec(),
            filter,
        };
        put(meta, &run_key(run.number), &run.encode())?;
        self.next_number += 1;
        self.newest_first.insert(0, Arc::new(run));
        self.write(meta)
    }

    /// Removes the runs that have no rows left in `deltas`.
    pub(super) fn remove_empty(
        &mut self,
        meta: &mut BytesTable<'_>,
        deltas: &BytesTable<'_>,
    ) -> Result<(), EngineError> {
        let mut kept = Vec::new();
        for run in &self.newest_first {
            let [start, end] = [run.number, run.number + 1].map(u64::to_be_bytes);
            let first_row = deltas.range(&start[..]..&end[..])?.next().transpose()?;
            if first_row.is_some() {
                kept.push(run.clone());
            } else {
                meta.remove(run_key(run.number).as_slice())?;
            }
        }
        self.newest_first = kept;
        self.write(meta)
    }

    fn write(&self, meta: &mut BytesTable<'_>) -> Result<(), EngineError> {
        let numbers = std::iter::once(self.next_number).chain(self.iter().map(|run| run.number));
        let bytes: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
        put(meta, &list_key(), &bytes)
    }
}

fn put(meta: &mut BytesTable<'_>, name: &[u8], bytes: &[u8]) -> Result<(), EngineError> {
    meta.insert(name, encode_checksummed(name, bytes).as_slice())?;
    Ok(())
}

fn list_key() -> Vec<u8> {
    meta_key(FILE_RECORD_RANGE, MetaKind::DeltaList, &[])
}

fn run_key(number: u64) -> Vec<u8> {
    meta_key(FILE_RECORD_RANGE, MetaKind::DeltaRun, &number.to_be_bytes())
}
