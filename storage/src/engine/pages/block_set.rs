//! A set of block numbers, as a bitmap. It takes 32 KiB per GiB of a file.

use std::ops::Range;

use super::BLOCK_BYTES;

/// A set of block numbers.
#[derive(Clone, Debug, Default)]
pub(in crate::engine) struct BlockSet(Vec<u64>);

/// The index of each word that `blocks` touch, and their bits in it.
fn masks(blocks: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    let words = blocks.start / 64..blocks.end.div_ceil(64);
    words.map(move |word| {
        let below = blocks.start.saturating_sub(word * 64);
        let above = (word * 64 + 64).saturating_sub(blocks.end);
        (word as usize, (u64::MAX << below) & (u64::MAX >> above))
    })
}

impl BlockSet {
    pub(super) fn insert(&mut self, blocks: Range<u64>) {
        let words = blocks.end.div_ceil(64) as usize;
        self.0.resize(words.max(self.0.len()), 0);
        masks(blocks).for_each(|(word, mask)| self.0[word] |= mask);
    }

    pub(super) fn remove(&mut self, blocks: Range<u64>) {
        let end = blocks.end.min(self.0.len() as u64 * 64);
        masks(blocks.start..end).for_each(|(word, mask)| self.0[word] &= !mask);
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }

    pub(super) fn contains(&self, block: u64) -> bool {
        let word = self.0.get((block / 64) as usize);
        word.is_some_and(|word| (word >> (block % 64)) & 1 == 1)
    }

    /// Keeps the blocks that are also in `other`.
    pub(super) fn intersect(&mut self, other: &Self) {
        self.0.truncate(other.0.len());
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= other);
    }

    /// Removes the blocks that are in `other`.
    pub(super) fn subtract(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(word, other)| *word &= !other);
    }

    /// The first block at or after `start`.
    pub(super) fn first_from(&self, start: u64) -> Option<u64> {
        masks(start..self.0.len() as u64 * 64).find_map(|(word, mask)| {
            let bits = self.0[word] & mask;
            (bits != 0).then(|| word as u64 * 64 + u64::from(bits.trailing_zeros()))
        })
    }

    /// The total size of the blocks.
    pub(in crate::engine) fn bytes(&self) -> u64 {
        let blocks = self.0.iter().map(|word| u64::from(word.count_ones()));
        blocks.sum::<u64>() * BLOCK_BYTES as u64
    }
}
