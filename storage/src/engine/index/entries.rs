//! Updates a file's index entries in the same transaction as its rows and history.

use bytes::Bytes;
use redb::{ReadableTable, Table, WriteTransaction};

use super::{ENTRIES, EntryKey, Indexes, LIVE, StoredIndex, read_all};
use crate::engine::error::EngineError;
use crate::engine::history::{self, Block};
use crate::engine::memtable::Slots;
use crate::engine::record;

/// The table of index entries, open for writing. It is created with the file's first index.
pub(in crate::engine) struct Entries<'a> {
    pub(super) table: Option<Table<'a, EntryKey, u64>>,
    pub(super) indexes: Indexes,
}

/// The terms of a stored row. A corrupt row has none; reading the row reports the corruption.
pub(super) fn stored_row_terms(state: &StoredIndex, key: &[u8], stored: &[u8]) -> Vec<Bytes> {
    if !state.index.is_of(key) {
        return Vec::new();
    }
    match record::decode(key, stored) {
        Ok(record) => state.index.terms_of_row(key, record.value, record.causal),
        Err(error) => {
            tracing::error!(%error, index = state.index.id, "failed to index a row");
            Vec::new()
        }
    }
}

impl<'a> Entries<'a> {
    pub(in crate::engine) fn open(
        transaction: &'a WriteTransaction,
        meta: &Table<'a, &'static [u8], &'static [u8]>,
    ) -> Result<Self, EngineError> {
        let indexes = read_all(meta)?;
        let table = (!indexes.is_empty()).then(|| transaction.open_table(ENTRIES));
        Ok(Entries { table: table.transpose()?, indexes })
    }

    /// Whether the file has no index.
    pub(in crate::engine) fn is_unused(&self) -> bool {
        self.table.is_none()
    }

    /// The file's indexes, as of this transaction.
    pub(in crate::engine) fn indexes(&self) -> &[StoredIndex] {
        &self.indexes
    }

    /// Calls `change` for each index that is being maintained.
    fn for_each_index(
        &mut self,
        mut change: impl FnMut(&mut Table<'a, EntryKey, u64>, &StoredIndex) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let Some(table) = &mut self.table else {
            return Ok(());
        };
        let mut indexes = self.indexes.iter().filter(|state| state.is_maintained());
        indexes.try_for_each(|state| change(table, state))
    }

    /// Updates the entries when a flush replaces the stored row `old` with `slots`. Terms
    /// superseded above the floor get entries in the range's history.
    pub(in crate::engine) fn update_on_flush(
        &mut self,
        (key, old): (&[u8], Option<&[u8]>),
        slots: &Slots,
        (range, floor): (u64, u64),
    ) -> Result<(), EngineError> {
        self.for_each_index(|table, state| {
            if !state.index.is_of(key) {
                return Ok(());
            }
            let id = state.index.id;
            let before = old.map_or(Vec::new(), |old| stored_row_terms(state, key, old));
            let mut live = before.clone();
            for slot in slots.as_slice() {
                let next = slot.terms(&state.index, key);
                let ended = live.iter().filter(|term| !next.contains(term));
                for term in ended.filter(|_| slot.revision > floor) {
                    table.insert((id, &term[..], key, range), slot.revision)?;
                }
                live = next;
            }
            for term in before.iter().filter(|term| !live.contains(term)) {
                table.remove((id, &term[..], key, LIVE))?;
            }
            for term in live.iter().filter(|term| !before.contains(term)) {
                table.insert((id, &term[..], key, LIVE), 0)?;
            }
            Ok(())
        })
    }

    /// Indexes a row that is imported or copied from another file.
    pub(in crate::engine) fn add_row(
        &mut self,
        key: &[u8],
        stored: &[u8],
    ) -> Result<(), EngineError> {
        self.for_each_index(|table, state| {
            for term in stored_row_terms(state, key, stored) {
                table.insert((state.index.id, &term[..], key, LIVE), 0)?;
            }
            Ok(())
        })
    }

    /// Removes the entries of a row that is deleted with its range.
    pub(in crate::engine) fn remove_row(
        &mut self,
        key: &[u8],
        stored: &[u8],
    ) -> Result<(), EngineError> {
        self.for_each_index(|table, state| {
            for term in stored_row_terms(state, key, stored) {
                table.remove((state.index.id, &term[..], key, LIVE))?;
            }
            Ok(())
        })
    }

    /// Indexes a history block that is imported or copied.
    pub(in crate::engine) fn add_block(
        &mut self,
        name: (u64, u64),
        block: &[u8],
    ) -> Result<(), EngineError> {
        self.for_each_index(|table, state| add_block(table, state, name, block))
    }

    /// Removes the entries of a deleted history block, except those that a later version still
    /// needs.
    pub(in crate::engine) fn remove_block(
        &mut self,
        (range, run): (u64, u64),
        block: &[u8],
    ) -> Result<(), EngineError> {
        self.for_each_index(|table, state| {
            for (term, key, ending) in block_entries(state, run, block) {
                let name = (state.index.id, &term[..], &key[..], range);
                if table.get(name)?.is_some_and(|last| last.value() <= ending) {
                    table.remove(name)?;
                }
            }
            Ok(())
        })
    }
}

/// Adds entries to one index for the versions in a block.
pub(super) fn add_block(
    table: &mut Table<'_, EntryKey, u64>,
    state: &StoredIndex,
    (range, run): (u64, u64),
    block: &[u8],
) -> Result<(), EngineError> {
    for (term, key, ending) in block_entries(state, run, block) {
        let name = (state.index.id, &term[..], &key[..], range);
        if table.get(name)?.is_none_or(|last| last.value() < ending) {
            table.insert(name, ending)?;
        }
    }
    Ok(())
}

/// The term, key and ending of each version in a block. Skips corrupt records.
fn block_entries(state: &StoredIndex, run: u64, block: &[u8]) -> Vec<(Bytes, Bytes, u64)> {
    let mut ended = Vec::new();
    let block = Block::open(block);
    for (key, stored) in block.iter().flat_map(Block::entries) {
        if state.index.is_of(&key)
            && let Ok((record, ending)) = history::decode(run, &key, &stored)
        {
            let terms = state.index.terms_of_row(&key, record.value, record.causal);
            ended.extend(terms.into_iter().map(|term| (term, key.clone(), ending.revision)));
        }
    }
    ended
}
