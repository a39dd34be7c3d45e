//! A k-way merge of the rows of several buckets in key order. Pure logic: the caller fetches pages when the
//! merge asks for them.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use quorate_proto::v1;

use crate::request::response::entry_bytes;
use crate::scan::surplus::beyond_page;

/// The next thing to do.
#[derive(Debug, PartialEq)]
pub enum Next {
    /// The next row in order.
    Row(v1::KeyValue),
    /// The merge needs this source's next page to continue.
    Fetch(usize),
    /// There are no more rows.
    End,
}

/// The buffered rows of one source, and whether it has more.
#[derive(Debug)]
struct Source {
    rows: VecDeque<v1::KeyValue>,
    has_more: bool,
}

/// The merge of several sorted sources without keys in common.
#[derive(Debug)]
pub struct Merge {
    reverse: bool,
    sources: Vec<Source>,
    /// The first buffered key of each source.
    heads: BTreeMap<Bytes, usize>,
    /// Sources that have more rows, but none buffered.
    empty: Vec<usize>,
}

impl Merge {
    /// Creates a merge with empty buffers.
    pub fn new(sources: usize, reverse: bool) -> Merge {
        Merge {
            reverse,
            sources: (0..sources)
                .map(|_| Source { rows: VecDeque::new(), has_more: true })
                .collect(),
            heads: BTreeMap::new(),
            empty: (0..sources).collect(),
        }
    }

    /// Adds a source's next page; `has_more`: it is not the last one.
    pub fn fill(&mut self, source: usize, rows: Vec<v1::KeyValue>, has_more: bool) {
        self.empty.retain(|empty| *empty != source);
        self.sources[source].has_more = has_more;
        self.sources[source].rows.extend(rows);
        self.update_head(source);
    }

    /// Returns the next row, or the source that must be fetched first.
    pub fn next(&mut self) -> Next {
        if let Some(source) = self.empty.first() {
            return Next::Fetch(*source);
        }
        let head = if self.reverse { self.heads.pop_last() } else { self.heads.pop_first() };
        let Some((_, source)) = head else {
            return Next::End;
        };
        let row = self.sources[source].rows.pop_front().expect("a head is its source's first row");
        self.update_head(source);
        Next::Row(row)
    }

    /// Empties the values of the rows that follow the next `page_bytes`: the caller takes no more.
    pub fn drop_values_beyond(&mut self, page_bytes: usize) {
        let mut rows: Vec<_> =
            self.sources.iter_mut().flat_map(|source| &mut source.rows).collect();
        rows.sort_by(|left, right| left.key.cmp(&right.key));
        if self.reverse {
            rows.reverse();
        }
        for row in beyond_page(rows, page_bytes, |row| entry_bytes(row)) {
            (row.value, row.typed) = (Bytes::new(), None);
        }
    }

    /// Whether there are rows that were not taken.
    pub fn has_more(&self) -> bool {
        !self.heads.is_empty() || !self.empty.is_empty()
    }

    fn update_head(&mut self, source: usize) {
        match self.sources[source].rows.front() {
            Some(row) => {
                self.heads.insert(row.key.clone(), source);
            }
            None if self.sources[source].has_more => self.empty.push(source),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Merges sources, in pages of two rows, and returns the keys.
    fn merged(sources: &[&[&'static str]], reverse: bool) -> String {
        let mut pages: Vec<VecDeque<Vec<v1::KeyValue>>> = sources
            .iter()
            .map(|keys| {
                keys.chunks(2)
                    .map(|page| {
                        let row = |key: &&'static str| v1::KeyValue {
                            key: Bytes::from_static(key.as_bytes()),
                            ..v1::KeyValue::default()
                        };
                        page.iter().map(row).collect()
                    })
                    .collect()
            })
            .collect();
        let mut merge = Merge::new(sources.len(), reverse);
        let mut keys = Vec::new();
        loop {
            match merge.next() {
                Next::Row(row) => keys.push(String::from_utf8_lossy(&row.key).into_owned()),
                Next::Fetch(source) => {
                    let page = pages[source].pop_front().unwrap_or_default();
                    merge.fill(source, page, !pages[source].is_empty());
                }
                Next::End => return keys.join(" "),
            }
        }
    }

    #[test]
    fn rows_are_ordered_across_page_boundaries() {
        assert_eq!(merged(&[&["a", "d", "e", "f"], &[], &["b", "c", "g"]], false), "a b c d e f g");
        assert_eq!(merged(&[&["f", "e", "d", "a"], &["g", "c", "b"]], true), "g f e d c b a");
        assert_eq!(merged(&[], false), "");
    }

    #[test]
    fn has_more_reflects_remaining_rows() {
        let mut merge = Merge::new(1, false);
        assert!(merge.has_more());
        merge.fill(0, Vec::new(), false);
        assert!(!merge.has_more());
        assert_eq!(merge.next(), Next::End);
    }
}
