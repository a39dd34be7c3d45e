//! Paged index lookups for one range, merging the memtables and the file.

use bytes::Bytes;
use quorate_types::KeyInterval;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::query::{Index, IndexPlace};
use redb::ReadOnlyTable;

use super::{EntryName, LIVE};
use crate::engine::error::EngineError;
use crate::engine::memtable::MemTable;
use crate::engine::scan::successor;
use crate::engine::table::{RangeTable, check_floor};

/// Maximum entries that a page examines beyond its limit. These are entries for other keys or
/// revisions.
const EXAMINED_EXTRA_MAX: usize = 4096;
/// After this many entries for out-of-range keys under one term, the lookup seeks past the rest.
const FOREIGN_MAX: usize = 8;

/// The parameters of an index lookup.
#[derive(Clone, Debug)]
pub struct IndexRequest {
    /// The index ID.
    pub index: u64,
    /// The inclusive start position.
    pub from: IndexPlace,
    /// The exclusive end, as an encoded term.
    pub end_term: Bytes,
    /// The keys to return entries for. Also clipped to the range's interval.
    pub keys: KeyInterval,
    /// The revision to read at; `None` reads the newest state.
    pub at: Option<u64>,
    /// Maximum entries per page (at least 1).
    pub entries_max: usize,
}

/// One page of index entries. Every matching version has an entry, but entries can be false
/// positives.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IndexPage {
    /// The entries, sorted and without duplicates.
    pub entries: Vec<IndexPlace>,
    /// The position to resume from, or `None` at the end. It can be set even if the page is empty.
    pub resume: Option<IndexPlace>,
}

impl IndexPage {
    /// Merges pages that start at the same position, up to the earliest of their resume positions.
    pub fn joined(pages: impl IntoIterator<Item = IndexPage>) -> IndexPage {
        let mut all = IndexPage::default();
        for page in pages {
            all.entries.extend(page.entries);
            all.resume = all.resume.take().into_iter().chain(page.resume).min();
        }
        if let Some(resume) = &all.resume {
            all.entries.retain(|entry| entry < resume);
        }
        all.entries.sort_unstable();
        all.entries.dedup();
        all
    }
}

/// Builds one page.
struct Taking<'a> {
    request: &'a IndexRequest,
    page: IndexPage,
    examined: usize,
}

impl<'a> Taking<'a> {
    fn new(request: &'a IndexRequest) -> Self {
        Taking {
            request,
            page: IndexPage::default(),
            examined: 0,
        }
    }

    /// Processes the next entry, and returns whether the page can take more.
    fn see(&mut self, term: &[u8], key: &[u8], is_of_its_time: bool) -> bool {
        let request = self.request;
        if term >= &request.end_term[..] {
            return false;
        }
        let place = || IndexPlace {
            term: Bytes::copy_from_slice(term),
            key: Bytes::copy_from_slice(key),
        };
        let last = self.page.entries.last();
        // A key has one entry for each range history that holds it. Never end a page among these
        // duplicates.
        if last.is_some_and(|last| last.term == term && last.key == key) {
            return true;
        }
        if self.page.entries.len() >= request.entries_max.max(1)
            || self.examined >= request.entries_max + EXAMINED_EXTRA_MAX
        {
            self.page.resume = Some(place());
            return false;
        }
        self.examined += 1;
        if is_of_its_time && request.keys.contains(key) {
            self.page.entries.push(place());
        }
        true
    }
}

impl RangeTable {
    /// A page of the range's entries in an index, as of one applied position.
    ///
    /// # Errors
    /// [`EngineError::Unindexed`]; or as [`RangeTable::get_at`].
    pub fn index_page(&self, request: &IndexRequest) -> Result<IndexPage, EngineError> {
        let (start, end) = self.interval();
        let request = &IndexRequest {
            keys: request
                .keys
                .intersect(&KeyInterval::new(start, end.clone())),
            ..request.clone()
        };
        let mut state = self.range.state.write();
        self.check_served(&state)?;
        check_floor(&state, request.at)?;
        let view = state.view.clone();
        let kept = view.indexes.iter().find(|it| it.index.id == request.index);
        let Some(kept) = kept.filter(|kept| kept.is_built_below(&end)) else {
            let index = request.index;
            return Err(EngineError::Unindexed { index });
        };
        // The active memtable predates the index and must be scanned in full. Make it immutable, so
        // that the scan does not block the writer.
        if state.active.entries(request.index).is_none() {
            state.set_active_aside();
        }
        let mut pages = vec![of_memory(&state.active, &kept.index, request)];
        let layers = state.tables_newest_first();
        drop(state);
        pages.extend(layers.iter().map(|it| of_memory(it, &kept.index, request)));
        if is_planted(Bug::IndexAfterValue) {
            pages.clear();
        }
        if let Some(table) = &view.entries {
            pages.push(self.engine.watched(of_file(table, request))?);
        }
        Ok(IndexPage::joined(pages))
    }
}

fn of_memory(table: &MemTable, index: &Index, request: &IndexRequest) -> IndexPage {
    let made;
    let entries = match table.entries(index.id) {
        Some(entries) => entries,
        None => {
            made = table.make_entries(index);
            &made
        }
    };
    let mut taking = Taking::new(request);
    for entry in entries.range(&request.from..) {
        if !taking.see(&entry.term, &entry.key, true) {
            break;
        }
    }
    taking.page
}

fn of_file(
    table: &ReadOnlyTable<EntryName, u64>,
    request: &IndexRequest,
) -> Result<IndexPage, EngineError> {
    let (id, keys) = (request.index, &request.keys);
    let mut taking = Taking::new(request);
    let mut next = Some(request.from.clone());
    while let Some(from) = next.take() {
        let (mut foreign, mut foreign_term) = (0, Vec::new());
        let first = (id, &from.term[..], &from.key.max(keys.start.clone())[..], 0);
        for found in table.range(first..)? {
            let (name, ending) = found?;
            let (index, term, key, owner) = name.value();
            let is_of_its_time = owner == LIVE || request.at.is_some_and(|at| ending.value() > at);
            if index != id || !taking.see(term, key, is_of_its_time) {
                break;
            }
            if keys.contains(key) {
                continue;
            }
            if foreign_term != term {
                term.clone_into(&mut foreign_term);
                foreign = 0;
            }
            foreign += 1;
            if foreign == FOREIGN_MAX {
                let is_before = key < &keys.start[..];
                next = Some(IndexPlace {
                    term: if is_before {
                        foreign_term.into()
                    } else {
                        successor(term)
                    },
                    key: Bytes::new(),
                });
                break;
            }
        }
    }
    Ok(taking.page)
}
