//! The bytes of a simulated file. Zeros take no memory, and copies share their pages.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use crate::disk::PAGE_BYTES;

const PAGE: usize = PAGE_BYTES as usize;
static ZEROS: [u8; PAGE] = [0; PAGE];

/// A copy-on-write byte array.
#[derive(Clone, Debug, Default)]
pub(super) struct SparseBytes {
    /// Whole pages. The last one has zeros beyond `len`.
    pages: Vec<Bytes>,
    len: usize,
}

/// Divides `len` bytes at `offset` among pages. Yields each page's index, the part's offset in the page, and
/// the part's range in the `len` bytes.
fn parts(offset: usize, len: usize) -> impl Iterator<Item = (usize, usize, Range<usize>)> {
    (offset / PAGE..(offset + len).div_ceil(PAGE)).map(move |page| {
        let start = offset.max(page * PAGE);
        let end = (offset + len).min((page + 1) * PAGE);
        (page, start % PAGE, start - offset..end - offset)
    })
}

impl SparseBytes {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Truncates, or extends with zeros.
    pub(super) fn resize(&mut self, len: usize) {
        if len < self.len && !len.is_multiple_of(PAGE) {
            self.edit_page(len, |tail| tail.fill(0));
        }
        self.pages.resize(len.div_ceil(PAGE), Bytes::from_static(&ZEROS));
        self.len = len;
    }

    /// Fills `buffer`. `None` if the array ends before.
    pub(super) fn read(&self, buffer: &mut [u8], offset: usize) -> Option<()> {
        if offset.checked_add(buffer.len())? > self.len {
            return None;
        }
        for (page, start, part) in parts(offset, buffer.len()) {
            let source = &self.pages[page][start..start + part.len()];
            buffer[part].copy_from_slice(source);
        }
        Some(())
    }

    /// Extends the array if necessary.
    pub(super) fn write(&mut self, offset: usize, data: &Bytes) {
        self.resize(self.len.max(offset + data.len()));
        for (page, _, part) in parts(offset, data.len()) {
            let source = &data[part.clone()];
            if source.len() < PAGE {
                self.edit_page(offset + part.start, |tail| {
                    tail[..source.len()].copy_from_slice(source)
                });
            } else if source == ZEROS.as_slice() {
                self.pages[page] = Bytes::from_static(&ZEROS);
            } else {
                self.pages[page] = data.slice(part);
            }
        }
    }

    /// Changes the bytes from `offset` to the end of its page.
    pub(super) fn edit_page(&mut self, offset: usize, edit: impl FnOnce(&mut [u8])) {
        let page = &mut self.pages[offset / PAGE];
        let mut owned = BytesMut::from(std::mem::take(page));
        edit(&mut owned[offset % PAGE..]);
        *page = owned.freeze();
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::rng::SeededRng;

    use super::*;

    #[test]
    fn behaves_like_a_vector_and_leaves_its_copies_unchanged() {
        let (mut sparse, mut plain) = (SparseBytes::default(), Vec::new());
        let mut rng = SeededRng::new(1);
        for step in 0..=u8::MAX {
            let (copy, expected) = (sparse.clone(), plain.clone());
            let [offset, len] = [(); 2].map(|()| rng.below(3 * PAGE_BYTES) as usize);
            if rng.percent(30) {
                sparse.resize(len);
                plain.resize(len, 0);
            } else {
                sparse.write(offset, &vec![step % 4; len].into());
                plain.resize(plain.len().max(offset + len), 0);
                plain[offset..offset + len].fill(step % 4);
            }
            let mut read = vec![9; copy.len()];
            assert_eq!(copy.read(&mut read, 1), None);
            assert_eq!(copy.read(&mut read, 0), Some(()));
            assert_eq!(read, expected, "step {step}");
        }
    }
}
