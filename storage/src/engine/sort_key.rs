//! The key type of a memtable. It stores a key's first bytes inline, so that a search compares integers in
//! the tree's nodes instead of following a pointer for each key.

use std::cmp::Ordering;

use bytes::Bytes;

const HEAD_WORDS: usize = 5;
/// Bytes stored inline.
const HEAD_BYTES: usize = HEAD_WORDS * size_of::<u64>();

/// A key that sorts like its bytes.
#[derive(Debug)]
pub(super) struct SortKey {
    /// The first bytes, padded with zeros, as big-endian words.
    head: [u64; HEAD_WORDS],
    len: usize,
    /// The whole key. Empty in a short key made by [`SortKey::for_lookup`].
    bytes: Bytes,
}

impl SortKey {
    /// A key to store.
    pub(super) fn new(bytes: Bytes) -> Self {
        Self { head: head_of(&bytes), len: bytes.len(), bytes }
    }

    /// A key to compare with stored ones. It allocates only if the key is long.
    pub(super) fn for_lookup(key: &[u8]) -> Self {
        if key.len() > HEAD_BYTES {
            return Self::new(Bytes::copy_from_slice(key));
        }
        Self { head: head_of(key), len: key.len(), bytes: Bytes::new() }
    }

    /// The bytes of a stored key.
    pub(super) fn bytes(&self) -> &Bytes {
        &self.bytes
    }
}

fn head_of(key: &[u8]) -> [u64; HEAD_WORDS] {
    let mut words = [[0; size_of::<u64>()]; HEAD_WORDS];
    let len = key.len().min(HEAD_BYTES);
    words.as_flattened_mut()[..len].copy_from_slice(&key[..len]);
    words.map(u64::from_be_bytes)
}

impl Ord for SortKey {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.head.cmp(&other.head).then_with(|| {
            // With equal heads, a key that fits into its head is a prefix of the other.
            if self.len.min(other.len) <= HEAD_BYTES {
                self.len.cmp(&other.len)
            } else {
                self.bytes.cmp(&other.bytes)
            }
        })
    }
}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for SortKey {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for SortKey {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_sort_like_their_bytes() {
        let mut keys = Vec::new();
        for len in (0..10).chain(HEAD_BYTES - 3..HEAD_BYTES + 3) {
            for fill in [0, 1, 0xff] {
                for suffix in [&[][..], &[0], &[1], &[0, 0xff], &[0xff, 0]] {
                    keys.push([&vec![fill; len], suffix].concat());
                }
            }
        }
        for stored in &keys {
            let key = SortKey::new(stored.clone().into());
            for wanted in &keys {
                let order = key.cmp(&SortKey::for_lookup(wanted));
                assert_eq!(order, stored.cmp(wanted), "{stored:?} {wanted:?}");
            }
        }
    }
}
