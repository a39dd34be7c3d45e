//! Keeps a file's entries in step with its rows and its history, within their transaction.

use bytes::Bytes;
use redb::{ReadableTable, Table, WriteTransaction};

use super::{ENTRIES, EntryName, Indexes, Kept, LIVE, read_all};
use crate::engine::error::EngineError;
use crate::engine::history::{self, Block};
use crate::engine::memtable::Slots;
use crate::engine::record;

/// The table of entries, open for writing. A file gets it with its first index.
pub(in crate::engine) struct Entries<'a> {
    pub(super) table: Option<Table<'a, EntryName, u64>>,
    pub(super) indexes: Indexes,
}

/// The terms of a stored row. Of a corrupt one none are known: reading it says so.
pub(super) fn terms_of_stored(kept: &Kept, key: &[u8], stored: &[u8]) -> Vec<Bytes> {
    if !kept.index.is_of(key) {
        return Vec::new();
    }
    match record::decode(key, stored) {
        Ok(record) => kept.index.terms_of_row(key, record.value, record.causal),
        Err(error) => {
            tracing::error!(%error, index = kept.index.id, "a row is not indexed");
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
        Ok(Entries {
            table: table.transpose()?,
            indexes,
        })
    }

    /// Whether the file has no index.
    pub(in crate::engine) fn is_unused(&self) -> bool {
        self.table.is_none()
    }

    /// Does something for each index that is kept up.
    fn each(
        &mut self,
        mut change: impl FnMut(&mut Table<'a, EntryName, u64>, &Kept) -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let Some(table) = &mut self.table else {
            return Ok(());
        };
        let mut indexes = self.indexes.iter().filter(|kept| kept.is_kept_up());
        indexes.try_for_each(|kept| change(table, kept))
    }

    /// A flush puts versions in the place of a stored row. What they supersede above the floor goes to the
    /// range's history.
    pub(in crate::engine) fn flushed(
        &mut self,
        (key, old): (&[u8], Option<&[u8]>),
        slots: &Slots,
        (range, floor): (u64, u64),
    ) -> Result<(), EngineError> {
        self.each(|table, kept| {
            if !kept.index.is_of(key) {
                return Ok(());
            }
            let id = kept.index.id;
            let before = old.map_or(Vec::new(), |old| terms_of_stored(kept, key, old));
            let mut live = before.clone();
            for slot in slots.as_slice() {
                let next = slot.terms(&kept.index, key);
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

    /// A row comes from elsewhere.
    pub(in crate::engine) fn add_row(
        &mut self,
        key: &[u8],
        stored: &[u8],
    ) -> Result<(), EngineError> {
        self.each(|table, kept| {
            for term in terms_of_stored(kept, key, stored) {
                table.insert((kept.index.id, &term[..], key, LIVE), 0)?;
            }
            Ok(())
        })
    }

    /// A row goes with its range.
    pub(in crate::engine) fn remove_row(
        &mut self,
        key: &[u8],
        stored: &[u8],
    ) -> Result<(), EngineError> {
        self.each(|table, kept| {
            for term in terms_of_stored(kept, key, stored) {
                table.remove((kept.index.id, &term[..], key, LIVE))?;
            }
            Ok(())
        })
    }

    /// A block of a range's history comes from elsewhere.
    pub(in crate::engine) fn add_block(
        &mut self,
        name: (u64, u64),
        block: &[u8],
    ) -> Result<(), EngineError> {
        self.each(|table, kept| add_block(table, kept, name, block))
    }

    /// A block goes. So do its entries, but for those that a later version needs too.
    pub(in crate::engine) fn remove_block(
        &mut self,
        (range, run): (u64, u64),
        block: &[u8],
    ) -> Result<(), EngineError> {
        self.each(|table, kept| {
            for (term, key, ending) in ended_in(kept, run, block) {
                let name = (kept.index.id, &term[..], &key[..], range);
                if table.get(name)?.is_some_and(|last| last.value() <= ending) {
                    table.remove(name)?;
                }
            }
            Ok(())
        })
    }
}

/// Gives the versions of a block their entries in one index.
pub(super) fn add_block(
    table: &mut Table<'_, EntryName, u64>,
    kept: &Kept,
    (range, run): (u64, u64),
    block: &[u8],
) -> Result<(), EngineError> {
    for (term, key, ending) in ended_in(kept, run, block) {
        let name = (kept.index.id, &term[..], &key[..], range);
        if table.get(name)?.is_none_or(|last| last.value() < ending) {
            table.insert(name, ending)?;
        }
    }
    Ok(())
}

/// Term, key and ending of the versions in a block, as far as they can be read.
fn ended_in(kept: &Kept, run: u64, block: &[u8]) -> Vec<(Bytes, Bytes, u64)> {
    let mut ended = Vec::new();
    let block = Block::open(block);
    for (key, stored) in block.iter().flat_map(Block::entries) {
        if kept.index.is_of(&key)
            && let Ok((record, ending)) = history::decode(run, &key, &stored)
        {
            let terms = kept.index.terms_of_row(&key, record.value, record.causal);
            ended.extend(
                terms
                    .into_iter()
                    .map(|term| (term, key.clone(), ending.revision)),
            );
        }
    }
    ended
}
