//! A blocked Bloom filter over the keys of a delta run. Its bits are part of the file format.

use quorate_types::stable_hash;

/// All bits of a key are in one block, so a lookup costs about one cache miss.
const BLOCK_BYTES: usize = 32;
/// 16 bits per key, for about 0.15 % false positives.
const KEYS_PER_BLOCK: usize = 16;

/// The hashes of a key, computed once for all filters.
#[derive(Clone, Copy, Debug)]
pub(super) struct KeyHash {
    /// Selects the block.
    block: u32,
    /// A block with only the key's bits set.
    mask: [u8; BLOCK_BYTES],
}

impl KeyHash {
    pub(super) fn new(key: &[u8]) -> Self {
        let bits = stable_hash(key).to_le_bytes();
        let block = stable_hash(&bits) as u32;
        let mut mask = [0; BLOCK_BYTES];
        for bit in bits {
            mask[usize::from(bit / 8)] |= 1 << (bit % 8);
        }
        Self { block, mask }
    }
}

/// A set of keys with false positives, but no false negatives.
#[derive(Debug)]
pub(super) struct BloomFilter {
    /// Never empty.
    blocks: Vec<[u8; BLOCK_BYTES]>,
}

impl BloomFilter {
    /// An empty filter that is sized for `keys` keys.
    pub(super) fn with_capacity(keys: usize) -> Self {
        let blocks = vec![[0; BLOCK_BYTES]; keys.div_ceil(KEYS_PER_BLOCK).max(1)];
        Self { blocks }
    }

    /// Returns `None` unless `bytes` is one or more whole blocks.
    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (blocks, rest) = bytes.as_chunks();
        (!blocks.is_empty() && rest.is_empty()).then(|| Self { blocks: blocks.to_vec() })
    }

    /// The number of keys that the filter was sized for, rounded up to whole blocks.
    pub(super) fn capacity(&self) -> usize {
        self.blocks.len() * KEYS_PER_BLOCK
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.blocks.as_flattened()
    }

    pub(super) fn insert(&mut self, hash: KeyHash) {
        let index = self.block_index(hash);
        for (byte, bits) in self.blocks[index].iter_mut().zip(hash.mask) {
            *byte |= bits;
        }
    }

    pub(super) fn may_contain(&self, hash: KeyHash) -> bool {
        let block = &self.blocks[self.block_index(hash)];
        // No early exit: without branches, the cache misses of successive filters overlap.
        let words = block.as_chunks().0.iter().zip(hash.mask.as_chunks().0);
        let missing =
            words.map(|(set, bits)| u128::from_ne_bytes(*bits) & !u128::from_ne_bytes(*set));
        missing.fold(0, |all, bits| all | bits) == 0
    }

    fn block_index(&self, hash: KeyHash) -> usize {
        ((u64::from(hash.block) * self.blocks.len() as u64) >> 32) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn has_no_false_negatives_and_few_false_positives() {
        let hash = |key: u32| KeyHash::new(format!("key-{key:08}").as_bytes());
        let mut filter = BloomFilter::with_capacity(10_000);
        (0..10_000).for_each(|key| filter.insert(hash(key)));
        let filter = BloomFilter::from_bytes(filter.as_bytes()).unwrap();
        assert!((0..10_000).all(|key| filter.may_contain(hash(key))));
        let false_positives = (10_000..110_000).filter(|key| filter.may_contain(hash(*key)));
        assert!(false_positives.count() < 250);
        // Stored filters depend on the position of every bit.
        assert_eq!(crc32fast::hash(filter.as_bytes()), 0x8f17_2cd5);
    }

    #[test]
    fn partial_blocks_are_rejected() {
        assert!(BloomFilter::from_bytes(&[]).is_none());
        assert!(BloomFilter::from_bytes(&[0; BLOCK_BYTES + 1]).is_none());
    }
}
