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
const ELEMENTS_MAX: usize = u16::MAX as usize;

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
    fn level(
        &mut self,
        kind: u16,
        rows: impl Iterator<Item = io::Result<Element>>,
    ) -> io::Result<Vec<Element>> {
        let (mut parents, mut page) = (Vec::new(), Vec::new());
        let mut bytes = PAGE_HEADER_BYTES;
        for row in rows {
            let row = row?;
            let is_full = bytes + row.bytes() > PAGE_BYTES || page.len() == ELEMENTS_MAX;
            if is_full && !page.is_empty() {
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

    fn word(file: &[u8], at: usize) -> u64 {
        u64::from_le_bytes(file[at..at + 8].try_into().unwrap())
    }

    /// Reads all rows in the subtree of a page, as bbolt does.
    fn rows(file: &[u8], page: u64) -> Vec<(Vec<u8>, Vec<u8>)> {
        let page = &file[page as usize * PAGE_BYTES..];
        let short = |at: usize| u16::from_le_bytes([page[at], page[at + 1]]);
        let part = |at: usize| u32::from_le_bytes(page[at..at + 4].try_into().unwrap()) as usize;
        let mut found = Vec::new();
        for at in (0..usize::from(short(10))).map(|at| PAGE_HEADER_BYTES + at * ELEMENT_BYTES) {
            if short(8) == BRANCH {
                let below = rows(file, word(page, at + 8));
                let key = at + part(at);
                assert_eq!(below[0].0, page[key..key + part(at + 4)]);
                found.extend(below);
            } else {
                let key = at + part(at + 4);
                let value = key + part(at + 8);
                found
                    .push((page[key..value].to_vec(), page[value..value + part(at + 12)].to_vec()));
            }
        }
        found
    }

    fn check(count: u32, value_bytes: usize) {
        let wanted: Vec<_> =
            (0..count).map(|at| (at.to_be_bytes().to_vec(), vec![at as u8; value_bytes])).collect();
        let mut writer = BoltWriter::new(Cursor::new(Vec::new())).unwrap();
        let empty = writer.bucket(std::iter::empty()).unwrap();
        let full = writer.bucket(wanted.iter().cloned().map(Ok)).unwrap();
        let file = writer.finish(&[("empty", empty), ("full", full)]).unwrap();
        let file = file.into_inner();
        assert_eq!(file.len() % PAGE_BYTES, 0);
        let root = word(&file, PAGE_HEADER_BYTES + 16);
        let buckets = rows(&file, root);
        assert_eq!(buckets[1].0, b"full");
        assert_eq!(rows(&file, word(&buckets[0].1, 0)), []);
        assert_eq!(rows(&file, word(&buckets[1].1, 0)), wanted);
    }

    #[test]
    fn rows_read_back_in_order() {
        check(0, 0);
        check(3, 5);
        check(3, 3 * PAGE_BYTES);
        // Enough rows for a tree of three levels.
        check(60_000, 8);
    }

    #[test]
    fn fnv_matches_the_reference_value() {
        assert_eq!(fnv1a(b"a"), 0xaf63_dc4c_8601_ec8c);
    }
}
