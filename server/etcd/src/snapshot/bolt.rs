//! Writes a database file for bbolt, etcd's storage engine, in one pass from sorted rows.
//!
//! The file consists of 4 KiB pages: two meta pages that point to the root, an empty freelist, and then
//! B+trees of leaf and branch pages, each written after the pages that it points to. A row that does not fit
//! in one page overflows into the following pages. Integers are little-endian. The format is defined in
//! bbolt's `internal/common/page.go` and `meta.go`.

use std::io::{self, BufWriter, Seek, SeekFrom, Write};

use quorate_types::stable_hash::fnv1a;

pub(super) const PAGE_BYTES: usize = 4096;
const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;

const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREE_LIST: u16 = 0x10;
/// The flag of a leaf element that refers to a bucket.
const IS_BUCKET: u32 = 0x01;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// The number of pages before the trees: the two meta pages and the freelist.
const FIRST_PAGES: u64 = 3;
const FREE_LIST_PAGE: u64 = 2;

/// An element of a leaf or branch page. In a branch, the value is the child's page number.
struct Element {
    kind: u32,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl Element {
    fn bytes(&self) -> usize {
        ELEMENT_BYTES + self.key.len() + self.value.len()
    }
}

/// A writer for one bbolt file.
pub(super) struct BoltWriter<W: Write + Seek> {
    file: BufWriter<W>,
    next_page: u64,
}

impl<W: Write + Seek> BoltWriter<W> {
    /// Creates a writer. `file` must be empty.
    pub(super) fn new(mut file: W) -> io::Result<Self> {
        file.seek(SeekFrom::Start(FIRST_PAGES * PAGE_BYTES as u64))?;
        Ok(BoltWriter { file: BufWriter::new(file), next_page: FIRST_PAGES })
    }

    /// Writes a bucket and returns its root page. The rows must be sorted by key, without duplicates.
    pub(super) fn bucket(
        &mut self,
        rows: impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> io::Result<u64> {
        let rows = rows.map(|row| {
            let (key, value) = row?;
            Ok(Element { kind: 0, key, value })
        });
        self.tree(rows)
    }

    /// Writes the root bucket and completes the file. `buckets` lists names and root pages, sorted by name.
    pub(super) fn finish(mut self, buckets: &[(&str, u64)]) -> io::Result<W> {
        let buckets = buckets.iter().map(|(name, root)| {
            // The second number is the bucket's sequence counter, which etcd does not use.
            let value = [root.to_le_bytes(), 0_u64.to_le_bytes()].concat();
            Ok(Element { kind: IS_BUCKET, key: name.as_bytes().to_vec(), value })
        });
        let root = self.tree(buckets)?;
        let pages = self.next_page;
        let mut file = self.file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.seek(SeekFrom::Start(0))?;
        for (page, generation) in [(0, 0), (1, 1)] {
            file.write_all(&padded(header(page, META, 0, 0), &meta(root, pages, generation)))?;
        }
        file.write_all(&padded(header(FREE_LIST_PAGE, FREE_LIST, 0, 0), &[]))?;
        Ok(file)
    }

    /// Writes the leaves, then levels of branches until one page remains. Returns that root page.
    fn tree(&mut self, rows: impl Iterator<Item = io::Result<Element>>) -> io::Result<u64> {
        let mut level = self.level(LEAF, rows)?;
        while level.len() > 1 {
            level = self.level(BRANCH, level.into_iter().map(Ok))?;
        }
        match level.pop() {
            Some(root) => Ok(page_of(&root)),
            None => self.page(LEAF, &[]),
        }
    }

    /// Writes the pages of one tree level. Returns the first key and the page number of each.
    ///
    /// A branch gets at least two children, even if they overflow its page: bbolt merges a page that has become
    /// too small with a sibling, and panics if there is none. A level of branches therefore needs two rows or more.
    fn level(
        &mut self,
        kind: u16,
        rows: impl Iterator<Item = io::Result<Element>>,
    ) -> io::Result<Vec<Element>> {
        let (mut parents, mut page) = (Vec::new(), Vec::new());
        let mut bytes = PAGE_HEADER_BYTES;
        let mut rows = rows.peekable();
        while let Some(row) = rows.next() {
            let row = row?;
            let may_start_page = match kind {
                BRANCH => page.len() >= 2 && rows.peek().is_some(),
                _ => !page.is_empty(),
            };
            if may_start_page && bytes + row.bytes() > PAGE_BYTES {
                parents.push(self.page_and_key(kind, &page)?);
                page.clear();
                bytes = PAGE_HEADER_BYTES;
            }
            bytes += row.bytes();
            page.push(row);
        }
        if !page.is_empty() {
            parents.push(self.page_and_key(kind, &page)?);
        }
        Ok(parents)
    }

    fn page_and_key(&mut self, kind: u16, rows: &[Element]) -> io::Result<Element> {
        let number = self.page(kind, rows)?;
        Ok(Element { kind: 0, key: rows[0].key.clone(), value: number.to_le_bytes().to_vec() })
    }

    fn page(&mut self, kind: u16, rows: &[Element]) -> io::Result<u64> {
        let mut elements = Vec::with_capacity(rows.len() * ELEMENT_BYTES);
        let mut data: Vec<u8> = Vec::new();
        for (at, row) in rows.iter().enumerate() {
            // The offset from this element to its key.
            let distance = (rows.len() - at) * ELEMENT_BYTES + data.len();
            if kind == BRANCH {
                elements.extend(number(distance)?.to_le_bytes());
                elements.extend(number(row.key.len())?.to_le_bytes());
                elements.extend(&row.value);
                data.extend(&row.key);
            } else {
                elements.extend(row.kind.to_le_bytes());
                elements.extend(number(distance)?.to_le_bytes());
                elements.extend(number(row.key.len())?.to_le_bytes());
                elements.extend(number(row.value.len())?.to_le_bytes());
                data.extend(&row.key);
                data.extend(&row.value);
            }
        }
        elements.extend(data);
        let pages = (PAGE_HEADER_BYTES + elements.len()).div_ceil(PAGE_BYTES);
        let id = self.next_page;
        let head = header(id, kind, rows.len(), pages - 1);
        self.file.write_all(&padded(head, &elements))?;
        self.next_page += pages as u64;
        Ok(id)
    }
}

fn page_of(element: &Element) -> u64 {
    let bytes = element.value.as_slice().try_into();
    u64::from_le_bytes(bytes.expect("a page number is eight bytes long"))
}

fn number(count: usize) -> io::Result<u32> {
    u32::try_from(count).map_err(io::Error::other)
}

fn header(id: u64, kind: u16, count: usize, overflow: usize) -> Vec<u8> {
    let mut header = id.to_le_bytes().to_vec();
    header.extend(kind.to_le_bytes());
    header.extend((count as u16).to_le_bytes());
    header.extend((overflow as u32).to_le_bytes());
    header
}

/// Concatenates a page's header and content, padded to a whole number of pages.
fn padded(mut header: Vec<u8>, content: &[u8]) -> Vec<u8> {
    header.extend(content);
    header.resize(header.len().next_multiple_of(PAGE_BYTES), 0);
    header
}

fn meta(root: u64, pages: u64, generation: u64) -> Vec<u8> {
    let mut meta = Vec::new();
    for word in [MAGIC, VERSION, PAGE_BYTES as u32, 0] {
        meta.extend(word.to_le_bytes());
    }
    for word in [root, 0, FREE_LIST_PAGE, pages, generation] {
        meta.extend(word.to_le_bytes());
    }
    let sum = fnv1a(&meta);
    meta.extend(sum.to_le_bytes());
    meta
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::io::Cursor;

    use super::*;

    type Row = (Vec<u8>, Vec<u8>);

    fn word(file: &[u8], at: usize) -> u64 {
        u64::from_le_bytes(file[at..at + 8].try_into().unwrap())
    }

    fn half_word(file: &[u8], at: usize) -> usize {
        u32::from_le_bytes(file[at..at + 4].try_into().unwrap()) as usize
    }

    /// Reads a file, and asserts the invariants on which bbolt relies.
    struct Checker<'a> {
        file: &'a [u8],
        /// Whether each page has been reached.
        is_used: Vec<bool>,
    }

    impl<'a> Checker<'a> {
        /// Returns a page's kind, its number of elements, and its bytes including the overflow.
        fn page(&mut self, id: u64) -> (u16, usize, &'a [u8]) {
            let (file, first) = (self.file, id as usize);
            let page = &file[first * PAGE_BYTES..];
            assert_eq!(word(page, 0), id);
            let pages = 1 + half_word(page, 12);
            for is_used in &mut self.is_used[first..first + pages] {
                assert!(!*is_used, "page {id} overlaps another, or has two parents");
                *is_used = true;
            }
            let short = |at: usize| u16::from_le_bytes([page[at], page[at + 1]]);
            (short(8), usize::from(short(10)), &page[..pages * PAGE_BYTES])
        }

        /// Appends the rows of a subtree, whose flags must be `flags`. Returns its height.
        fn tree(&mut self, id: u64, flags: u32, rows: &mut Vec<Row>) -> usize {
            let (kind, count, page) = self.page(id);
            let elements = (0..count).map(|index| PAGE_HEADER_BYTES + index * ELEMENT_BYTES);
            if kind == LEAF {
                for at in elements {
                    assert_eq!(half_word(page, at), flags as usize);
                    let key = at + half_word(page, at + 4);
                    let value = key + half_word(page, at + 8);
                    let end = value + half_word(page, at + 12);
                    rows.push((page[key..value].to_vec(), page[value..end].to_vec()));
                }
                return 1;
            }
            assert_eq!(kind, BRANCH);
            assert!(count >= 2, "the branch {id} has {count} children");
            let mut heights = Vec::new();
            for at in elements {
                let first = rows.len();
                heights.push(self.tree(word(page, at + 8), flags, rows));
                let (first_key, _) = rows.get(first).expect("only a root can be empty");
                let key = at + half_word(page, at);
                assert_eq!(first_key[..], page[key..key + half_word(page, at + 4)]);
            }
            assert!(heights.iter().all(|height| *height == heights[0]), "{heights:?}");
            heights[0] + 1
        }

        /// Checks the meta pages and the freelist. Returns the page of the root bucket.
        fn root(&mut self) -> u64 {
            let roots = [0, 1].map(|id| {
                let (kind, _, page) = self.page(id);
                let meta = &page[PAGE_HEADER_BYTES..];
                assert_eq!(kind, META);
                assert_eq!([0, 4, 8].map(|at| half_word(meta, at)), [0xED0C_DAED, 2, PAGE_BYTES]);
                assert_eq!(word(meta, 32), FREE_LIST_PAGE);
                assert_eq!(word(meta, 40) as usize * PAGE_BYTES, self.file.len());
                assert_eq!(word(meta, 56), fnv1a(&meta[..56]));
                word(meta, 16)
            });
            let (kind, count, _) = self.page(FREE_LIST_PAGE);
            assert_eq!((kind, count), (FREE_LIST, 0));
            assert_eq!(roots[0], roots[1]);
            roots[0]
        }
    }

    /// Returns sorted rows. `sizes` maps an index to the bytes of its key, at least 4, and of its value.
    fn sorted_rows(count: u32, sizes: impl Fn(u32) -> (usize, usize)) -> Vec<Row> {
        let rows = (0..count).map(|index| {
            let (key_bytes, value_bytes) = sizes(index);
            let mut key = vec![0; key_bytes];
            key[..4].copy_from_slice(&index.to_be_bytes());
            (key, vec![index as u8; value_bytes])
        });
        rows.collect()
    }

    /// Writes a file with these rows and checks it. Returns the height of their tree.
    fn check(wanted: &[Row]) -> usize {
        let mut writer = BoltWriter::new(Cursor::new(Vec::new())).unwrap();
        let empty = writer.bucket(std::iter::empty()).unwrap();
        let full = writer.bucket(wanted.iter().cloned().map(Ok)).unwrap();
        let file = writer.finish(&[("empty", empty), ("full", full)]).unwrap().into_inner();

        let mut checker = Checker { file: &file, is_used: vec![false; file.len() / PAGE_BYTES] };
        let (root, mut buckets, mut rows) = (checker.root(), Vec::new(), Vec::new());
        checker.tree(root, IS_BUCKET, &mut buckets);
        assert_eq!(buckets.len(), 2);
        assert_eq!(buckets[0].0, b"empty");
        assert_eq!(buckets[1].0, b"full");
        checker.tree(word(&buckets[0].1, 0), 0, &mut rows);
        assert!(rows.is_empty());
        let height = checker.tree(word(&buckets[1].1, 0), 0, &mut rows);
        assert!(rows == wanted, "{} rows read back differently", wanted.len());
        assert!(!checker.is_used.contains(&false), "a page is neither reachable nor free");
        height
    }

    /// Checks each number of rows up to `count`. Returns the greatest height.
    fn check_every_count(count: u32, sizes: impl Fn(u32) -> (usize, usize)) -> usize {
        let rows = sorted_rows(count, sizes);
        (0..=rows.len()).map(|count| check(&rows[..count])).max().unwrap()
    }

    #[test]
    fn revisions_form_a_valid_tree_at_every_count() {
        // A branch holds 99 revisions, and each of these values needs its own leaf.
        assert_eq!(check_every_count(205, |_| (17, 4000)), 3);
        assert_eq!(check_every_count(100, |_| (17, 100)), 2);
        assert_eq!(check(&sorted_rows(60_000, |_| (4, 8))), 3);
    }

    /// Long keys leave few children to a branch, so that few rows reach every remainder at several levels.
    #[test]
    fn long_keys_form_a_valid_tree_at_every_count() {
        for key_bytes in [900, 1300, 2000, 3000, PAGE_BYTES + 1] {
            assert!(check_every_count(40, |_| (key_bytes, 2000)) >= 4, "{key_bytes}");
        }
    }

    #[test]
    fn rows_of_mixed_sizes_form_a_valid_tree_at_every_count() {
        for seed in 0..8_u32 {
            check_every_count(40, |index| {
                let hash = fnv1a(&[index.to_le_bytes(), seed.to_le_bytes()].concat());
                (4 + (hash % 2500) as usize, (hash >> 32) as usize % (2 * PAGE_BYTES))
            });
        }
    }

    #[test]
    fn rows_around_the_end_of_a_page_read_back() {
        for pages in [1, 3] {
            let fitting = pages * PAGE_BYTES - PAGE_HEADER_BYTES - ELEMENT_BYTES - 4;
            for value_bytes in fitting - 1..=fitting + 1 {
                assert_eq!(check_every_count(3, |_| (4, value_bytes)), 2);
            }
        }
    }

    #[test]
    fn fnv_matches_the_reference_value() {
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
    }
}
