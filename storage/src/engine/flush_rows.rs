//! Merges the memtables of one flush into a single sequence of keys.
//!
//! A flush that has fallen behind has several memtables per range. Writing them one after another would
//! rewrite the same pages for each, and split the full pages of a delta run.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use super::delta::StoredRecord;
use super::memtable::{MemTable, Slots};

/// A key, as if all memtables had been one.
pub(super) struct FlushRow<'a> {
    pub(super) key: &'a [u8],
    pub(super) slots: Cow<'a, Slots>,
    /// The record that the oldest version replaces.
    pub(super) stored: &'a StoredRecord,
}

/// The rows of `tables`, which are ordered oldest first, in key order.
pub(super) fn merge(tables: &[Arc<MemTable>]) -> impl Iterator<Item = FlushRow<'_>> {
    let mut sources: Vec<_> = tables.iter().map(|it| rows_of(it).peekable()).collect();
    // Each table's next key. Among equal keys, the oldest table comes first.
    let mut heads = BinaryHeap::new();
    for (table, source) in sources.iter_mut().enumerate() {
        heads.extend(source.peek().map(|row| Reverse((row.key, table))));
    }
    let sorted = std::iter::from_fn(move || {
        let Reverse((_, table)) = heads.pop()?;
        let row = sources[table].next();
        heads.extend(sources[table].peek().map(|row| Reverse((row.key, table))));
        row
    });
    let mut sorted = sorted.peekable();
    std::iter::from_fn(move || {
        let mut row = sorted.next()?;
        while let Some(newer) = sorted.next_if(|next| next.key == row.key) {
            row.slots.to_mut().append(&newer.slots);
        }
        Some(row)
    })
}

fn rows_of(table: &MemTable) -> impl Iterator<Item = FlushRow<'_>> {
    let prefetched = table.stored_records.get().map_or(&[][..], Vec::as_slice);
    table.iter().enumerate().map(|(at, (key, slots))| FlushRow {
        key,
        slots: Cow::Borrowed(slots),
        stored: prefetched.get(at).unwrap_or(&StoredRecord::Unknown),
    })
}
