//! Secondary indexes, which find the rows of a file by term.
//!
//! An index belongs to a file, not a range, so splits and merges do not affect it. Every
//! transaction that changes rows or history also updates their entries, and memtables keep entries
//! of their own. A built index therefore has an entry for each term of each readable version. It
//! may also have stale entries, so readers must check the value.
//!
//! `entries` maintains the table, `build` builds and drops whole indexes, and `lookup` reads them.

mod build;
mod entries;
mod lookup;

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use quorate_types::query::Index;
use redb::{ReadableTable, TableDefinition};

pub use self::build::IndexProgress;
pub(super) use self::build::step;
pub(super) use self::entries::Entries;
pub use self::lookup::{IndexPage, IndexRequest};
use super::error::EngineError;
use super::file::FILE_RECORD_RANGE;
use super::record;
use super::view::{MetaKind, meta_key};

/// The key of an entry: index, term, row key, and either [`LIVE`] or the range whose history has a
/// version with that term.
pub(super) type EntryKey = (u64, &'static [u8], &'static [u8], u64);
/// The table of entries. For a history entry, the value is the revision at which the last such
/// version was superseded.
pub(super) const ENTRIES: TableDefinition<'_, EntryKey, u64> = TableDefinition::new("index");
/// Used instead of a range ID when the key's newest version has the term.
const LIVE: u64 = 0;

/// The indexes of a file.
pub(super) type Indexes = Arc<[StoredIndex]>;

/// An index in a file, with its build state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoredIndex {
    pub(super) index: Index,
    phase: Phase,
    /// Number of rows that the build has read.
    rows: u64,
}

/// The build phase. Row changes update the entries in every phase except `Dropping`.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    /// Scanning history, resuming at this block key: range, run, key, complemented revision.
    History(u64, u64, Bytes, u64),
    /// Scanning current rows, resuming at this key.
    Rows(Bytes),
    Built,
    /// Removing the entries.
    Dropping,
}

impl StoredIndex {
    /// Whether new versions get entries.
    pub(super) fn is_maintained(&self) -> bool {
        self.phase != Phase::Dropping
    }

    /// Whether a write of `key` may change the entries.
    pub(super) fn covers(&self, key: &[u8]) -> bool {
        self.is_maintained() && self.index.is_of(key)
    }

    /// Whether all rows below `end` are indexed. An empty `end` means all rows.
    fn is_built_below(&self, end: &[u8]) -> bool {
        match &self.phase {
            Phase::Built => true,
            Phase::Rows(next) => !end.is_empty() && end <= &next[..],
            Phase::History(..) | Phase::Dropping => false,
        }
    }

    fn name(&self) -> Vec<u8> {
        let id = self.index.id.to_be_bytes();
        meta_key(FILE_RECORD_RANGE, MetaKind::Index, &id)
    }

    fn encode(&self) -> Vec<u8> {
        let none = Bytes::new();
        let (phase, numbers, key) = match &self.phase {
            Phase::History(range, run, key, complement) => (0, [*range, *run, *complement], key),
            Phase::Rows(key) => (1, [0; 3], key),
            Phase::Built => (2, [0; 3], &none),
            Phase::Dropping => (3, [0; 3], &none),
        };
        let mut encoded = vec![phase];
        for number in numbers.into_iter().chain([self.rows, key.len() as u64]) {
            encoded.put_u64_le(number);
        }
        encoded.put_slice(key);
        encoded.extend(self.index.encode());
        record::encode_checksummed(&self.name(), &encoded)
    }

    fn decode(mut encoded: &[u8]) -> Option<StoredIndex> {
        let phase = encoded.try_get_u8().ok()?;
        let [range, run, complement, rows, length] =
            [(); 5].map(|()| encoded.try_get_u64_le().ok());
        let (key, index) = encoded.split_at_checked(usize::try_from(length?).ok()?)?;
        let key = Bytes::copy_from_slice(key);
        Some(StoredIndex {
            index: Index::decode(index)?,
            phase: match phase {
                0 => Phase::History(range?, run?, key, complement?),
                1 => Phase::Rows(key),
                2 => Phase::Built,
                3 => Phase::Dropping,
                _ => return None,
            },
            rows: rows?,
        })
    }
}

/// Reads the index definitions from a file's metadata.
pub(super) fn read_all(
    meta: &impl ReadableTable<&'static [u8], &'static [u8]>,
) -> Result<Indexes, EngineError> {
    let first = meta_key(FILE_RECORD_RANGE, MetaKind::Index, &[]);
    let mut indexes = Vec::new();
    for found in meta.range(first.as_slice()..)? {
        let (name, stored) = found?;
        if !name.value().starts_with(&first) {
            break;
        }
        let stored_index =
            StoredIndex::decode(record::decode_checksummed(name.value(), stored.value())?);
        indexes.push(
            stored_index
                .ok_or_else(|| EngineError::corrupt(name.value(), "invalid index record"))?,
        );
    }
    Ok(indexes.into())
}
