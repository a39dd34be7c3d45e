//! A reader for bbolt, etcd's storage engine, that iterates over a bucket in key order.
//!
//! Two meta pages point to the root of a B+tree of branch and leaf pages. Numbers are
//! little-endian. All lengths and page numbers in the file are treated as untrusted.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use quorate_types::stable_hash::fnv1a;

const MAGIC: u64 = 0xED0C_DAED;
/// Size of a page header, of a page element, and of a bucket header.
const HEADER_BYTES: usize = 16;
/// Size of a meta page's header, metadata and checksum.
const META_BYTES: usize = 80;
/// Offset of the FNV-1a checksum of a meta page's metadata.
const CHECKSUM_OFFSET: usize = 72;
/// Largest page with its overflow pages. A page holds a few values, which etcd limits to about 10 MiB each.
const PAGE_MAX_BYTES: u64 = 256 << 20;
const BRANCH: u64 = 0x01;
const LEAF: u64 = 0x02;

fn invalid(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn slice_at(bytes: &Bytes, offset: usize, length: usize) -> io::Result<Bytes> {
    let found = bytes
        .get(offset..offset.saturating_add(length))
        .ok_or_else(|| invalid("a row is outside its page"))?;
    Ok(bytes.slice_ref(found))
}

fn number(bytes: &Bytes, offset: usize, length: usize) -> io::Result<u64> {
    Ok(slice_at(bytes, offset, length)?
        .iter()
        .rfold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// An open bbolt file.
pub(super) struct Bolt {
    file: File,
    length: u64,
    page_bytes: u64,
    root: u64,
}

impl Bolt {
    pub(super) fn has_magic(file: &File) -> bool {
        let mut magic = [0; 4];
        file.read_exact_at(&mut magic, HEADER_BYTES as u64).is_ok()
            && u64::from(u32::from_le_bytes(magic)) == MAGIC
    }

    pub(super) fn open(file: File) -> io::Result<Bolt> {
        let mut bolt = Bolt { length: file.metadata()?.len(), file, page_bytes: 0, root: 0 };
        let first = bolt.read(0, META_BYTES as u64)?;
        bolt.page_bytes = number(&first, 24, 4)?.max(META_BYTES as u64);
        let second = bolt.read(bolt.page_bytes, META_BYTES as u64)?;
        // A crash can tear the newer meta page. The older one is then the last commit.
        let is_intact = |meta: &Bytes| {
            let expected = fnv1a(&meta[HEADER_BYTES..CHECKSUM_OFFSET]);
            number(meta, CHECKSUM_OFFSET, 8).is_ok_and(|checksum| checksum == expected)
        };
        let intact = [first, second].into_iter().filter(is_intact);
        let newer = intact
            .max_by_key(|meta| number(meta, 64, 8).unwrap_or(0))
            .ok_or_else(|| invalid("both meta pages have a wrong checksum"))?;
        if number(&newer, 56, 8)?.saturating_mul(bolt.page_bytes) > bolt.length {
            return Err(invalid("the file is truncated"));
        }
        bolt.root = number(&newer, 32, 8)?;
        Ok(bolt)
    }

    fn read(&self, offset: u64, length: u64) -> io::Result<Bytes> {
        if offset.saturating_add(length) > self.length {
            return Err(invalid("the file is truncated"));
        }
        if length > PAGE_MAX_BYTES {
            return Err(invalid("a page is larger than 256 MiB"));
        }
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes.into())
    }

    fn page(&self, id: u64) -> io::Result<Bytes> {
        let offset = id.saturating_mul(self.page_bytes);
        let first = self.read(offset, self.page_bytes)?;
        match number(&first, 12, 4)? {
            0 => Ok(first),
            overflow_pages => self.read(offset, (overflow_pages + 1) * self.page_bytes),
        }
    }

    fn rows(&self, root: Bytes) -> Rows<'_> {
        Rows { bolt: self, path: vec![(root, 0)], bytes_left: self.length }
    }

    /// The rows of a bucket.
    pub(super) fn bucket(&self, name: &str) -> io::Result<Rows<'_>> {
        self.optional_bucket(name)?.ok_or_else(|| invalid(&format!("bucket `{name}` is missing")))
    }

    /// The rows of a bucket, if it exists.
    pub(super) fn optional_bucket(&self, name: &str) -> io::Result<Option<Rows<'_>>> {
        let mut buckets = self.rows(self.page(self.root)?);
        while let Some((key, value)) = buckets.next()? {
            if key == name {
                return Ok(Some(self.rows(match number(&value, 0, 8)? {
                    // A small bucket is stored inline, after its header.
                    0 => value.slice(HEADER_BYTES.min(value.len())..),
                    root => self.page(root)?,
                })));
            }
        }
        Ok(None)
    }
}

/// An in-order iterator over a tree.
pub(super) struct Rows<'a> {
    bolt: &'a Bolt,
    /// The path from the root, with the index of the next element in each page.
    path: Vec<(Bytes, usize)>,
    /// Detects cycles: a tree cannot be larger than its file.
    bytes_left: u64,
}

impl Rows<'_> {
    /// The next key and value.
    pub(super) fn next(&mut self) -> io::Result<Option<(Bytes, Bytes)>> {
        while let Some((page, next)) = self.path.last_mut() {
            if *next as u64 >= number(page, 10, 2)? {
                self.path.pop();
                continue;
            }
            *next += 1;
            let element = *next * HEADER_BYTES;
            let field = |offset| number(page, element + offset, 4).map(|number| number as usize);
            match number(page, 8, 2)? {
                LEAF => {
                    let (offset, key) = (element + field(4)?, field(8)?);
                    return Ok(Some((
                        slice_at(page, offset, key)?,
                        slice_at(page, offset + key, field(12)?)?,
                    )));
                }
                BRANCH => {
                    let child = self.bolt.page(number(page, element + 8, 8)?)?;
                    self.bytes_left = self
                        .bytes_left
                        .checked_sub(child.len() as u64)
                        .ok_or_else(|| invalid("the pages form a loop"))?;
                    self.path.push((child, 0));
                }
                _ => return Err(invalid("a tree page has an unexpected type")),
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pages of 128 bytes: a meta page that points to the root, a torn one, a branch, and a leaf with one row.
    fn sample() -> Vec<u8> {
        let mut bytes = vec![0; 512];
        for (offset, byte) in [
            (24, 128),
            (32, 2),
            (264, 1),
            (266, 1),
            (280, 3),
            (392, 2),
            (394, 1),
            (404, 16),
            (408, 1),
            (412, 1),
            (416, b'k'),
            (417, b'v'),
        ] {
            bytes[offset] = byte;
        }
        let checksum = fnv1a(&bytes[HEADER_BYTES..CHECKSUM_OFFSET]);
        bytes[CHECKSUM_OFFSET..META_BYTES].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    fn first_row(bytes: &[u8]) -> io::Result<Option<(Bytes, Bytes)>> {
        let file = tempfile::tempfile()?;
        file.write_all_at(bytes, 0)?;
        let bolt = Bolt::open(file)?;
        bolt.rows(bolt.page(bolt.root)?).next()
    }

    #[test]
    fn corrupt_offsets_and_lengths_are_rejected() {
        assert_eq!(first_row(&sample()).unwrap(), Some(("k".into(), "v".into())));
        for (offset, byte, problem) in [
            (32, 3, "checksum"),
            (280, 2, "loop"),
            (287, 255, "truncated"),
            (399, 255, "truncated"),
            (415, 255, "outside"),
            (392, 4, "unexpected type"),
        ] {
            let mut bytes = sample();
            bytes[offset] = byte;
            assert!(first_row(&bytes).unwrap_err().to_string().contains(problem), "{offset}");
        }
    }
}
