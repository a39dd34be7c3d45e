//! Paged index lookups for one range, merging the memtables and the file.

use bytes::Bytes;
use quorate_types::KeyInterval;
use quorate_types::planted::{Bug, is_planted};
use quorate_types::query::{Index, IndexPlace};
use redb::ReadOnlyTable;

use super::{EntryKey, LIVE};
use crate::engine::error::EngineError;
use crate::engine::memtable::MemTable;
use crate::engine::scan::successor;
use crate::engine::table::{RangeTable, check_floor};

/// Maximum entries that a page examines beyond its limit. These are entries for other keys or
/// revisions.
const EXAMINED_EXTRA_MAX: usize = 4096;
/// After this many entries for out-of-range keys under one term, the lookup seeks past the rest.
const OUT_OF_RANGE_MAX: usize = 8;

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
    pub fn merge(pages: impl IntoIterator<Item = IndexPage>) -> IndexPage {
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
struct PageBuilder<'a> {
    request: &'a IndexRequest,
    page: IndexPage,
    examined: usize,
}

impl<'a> PageBuilder<'a> {
    fn new(request: &'a IndexRequest) -> Self {
        PageBuilder { request, page: IndexPage::default(), examined: 0 }
    }

    /// Processes the next entry, and returns whether the page can take more.
    fn push(&mut self, term: &[u8], key: &[u8], is_visible: bool) -> bool {
        let request = self.request;
        if term >= &request.end_term[..] {
            return false;
        }
        let position =
            || IndexPlace { term: Bytes::copy_from_slice(term), key: Bytes::copy_from_slice(key) };
        let last = self.page.entries.last();
        // A key has one entry for each range history that holds it. Never end a page among these
        // duplicates.
        if last.is_some_and(|last| last.term == term && last.key == key) {
            return true;
        }
        if self.page.entries.len() >= request.entries_max.max(1)
            || self.examined >= request.entries_max + EXAMINED_EXTRA_MAX
        {
            self.page.resume = Some(position());
            return false;
        }
        self.examined += 1;
        if is_visible && request.keys.contains(key) {
            self.page.entries.push(position());
        }
        true
    }
}

impl RangeTable {
    /// A page of the range's entries in an index, as of one applied position.
    ///
    /// # Errors
    /// [`EngineError::IndexNotBuilt`]; or as [`RangeTable::get_at`].
    pub fn index_page(&self, request: &IndexRequest) -> Result<IndexPage, EngineError> {
        let (start, end) = self.interval();
        let request = &IndexRequest {
            keys: request.keys.intersect(&KeyInterval::new(start, end.clone())),
            ..request.clone()
        };
        let mut state = self.range.state.write();
        self.check_readable(&state)?;
        check_floor(&state, request.at)?;
        let view = state.view.clone();
        let stored_index = view.indexes.iter().find(|item| item.index.id == request.index);
        let Some(stored_index) =
            stored_index.filter(|stored_index| stored_index.is_built_below(&end))
        else {
            let index = request.index;
            return Err(EngineError::IndexNotBuilt { index });
        };
        // The active memtable predates the index and must be scanned in full. Make it immutable, so
        // that the scan does not block the writer.
        if state.active.entries(request.index).is_none() {
            state.rotate_memtable();
        }
        let mut pages = vec![memtable_page(&state.active, &stored_index.index, request)];
        let layers = state.tables_newest_first();
        drop(state);
        pages.extend(layers.iter().map(|item| memtable_page(item, &stored_index.index, request)));
        if is_planted(Bug::IndexAfterValue) {
            pages.clear();
        }
        if let Some(table) = &view.entries {
            pages.push(self.engine.fail_on_fatal(file_page(table, request))?);
        }
        Ok(IndexPage::merge(pages))
    }
}

fn memtable_page(table: &MemTable, index: &Index, request: &IndexRequest) -> IndexPage {
    let computed;
    let entries = match table.entries(index.id) {
        Some(entries) => entries,
        None => {
            computed = table.build_index_entries(index);
            &computed
        }
    };
    let mut builder = PageBuilder::new(request);
    for entry in entries.range(&request.from..) {
        if !builder.push(&entry.term, &entry.key, true) {
            break;
        }
    }
    builder.page
}

fn file_page(
    table: &ReadOnlyTable<EntryKey, u64>,
    request: &IndexRequest,
) -> Result<IndexPage, EngineError> {
    let (id, keys) = (request.index, &request.keys);
    let mut builder = PageBuilder::new(request);
    let mut next = Some(request.from.clone());
    while let Some(from) = next.take() {
        let (mut out_of_range, mut out_of_range_term) = (0, Vec::new());
        let first = (id, &from.term[..], &from.key.max(keys.start.clone())[..], 0);
        for found in table.range(first..)? {
            let (name, ending) = found?;
            let (index, term, key, owner) = name.value();
            let is_visible = owner == LIVE || request.at.is_some_and(|at| ending.value() > at);
            if index != id || !builder.push(term, key, is_visible) {
                break;
            }
            if keys.contains(key) {
                continue;
            }
            if out_of_range_term != term {
                term.clone_into(&mut out_of_range_term);
                out_of_range = 0;
            }
            out_of_range += 1;
            if out_of_range == OUT_OF_RANGE_MAX {
                let is_before = key < &keys.start[..];
                next = Some(IndexPlace {
                    term: if is_before { out_of_range_term.into() } else { successor(term) },
                    key: Bytes::new(),
                });
                break;
            }
        }
    }
    Ok(builder.page)
}
