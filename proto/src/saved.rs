//! A key's live values in backup form. Their dots are omitted, because they are meaningless in another
//! cluster. Also the digests by which a backup is compared with its source.

use quorate_types::causal::{Amendments, Value, without_tombstones};
use quorate_types::{Actor, Author, Dot, Timestamp, stable_hash};

use crate::v1::{ContentDigest, SavedValue};

/// Converts live values, preserving their order, which breaks ties between equal timestamps. Omits what a delete
/// hides, and values whose lease is in a linked cluster: nothing would end them in a restored keyspace.
pub fn saved_values<'a>(live: impl IntoIterator<Item = &'a (Dot, Value)>) -> Vec<SavedValue> {
    let values = without_tombstones(live).into_iter();
    let own = values.filter(|(dot, _)| !dot.actor.writes_leased_copies());
    let saved = own.enumerate().map(|(index, (dot, value))| SavedValue {
        payload: value.payload.clone(),
        written_at: value.timestamp.0,
        expires_at: value.expiry.map_or(0, |at| at.0),
        author: value.author.0,
        // A counter, set or map can have many log dots, but a restore assigns only one.
        is_eventual: index > 0 || dot.actor != Actor::LOG,
    });
    saved.collect()
}

impl From<SavedValue> for Value {
    fn from(saved: SavedValue) -> Value {
        Value {
            payload: saved.payload,
            timestamp: Timestamp(saved.written_at),
            expiry: (saved.expires_at != 0).then_some(Timestamp(saved.expires_at)),
            author: Author(saved.author),
            attempt: None,
            amendments: Amendments::NONE,
        }
    }
}

/// The hash of a user key with its values, in any order. Backups store sums of it, so it must never change.
pub fn content_hash(key: &[u8], values: &[SavedValue]) -> u64 {
    let hash_of = |numbers: &[u64]| {
        let bytes: Vec<u8> = numbers.iter().flat_map(|it| it.to_be_bytes()).collect();
        stable_hash(&bytes)
    };
    let values = values
        .iter()
        .map(|value| hash_of(&[stable_hash(&value.payload), value.written_at, value.expires_at]));
    hash_of(&[stable_hash(key), values.fold(0, u64::wrapping_add)])
}

impl ContentDigest {
    /// Adds one key, given its [`content_hash`].
    pub fn add_key(&mut self, hash: u64) {
        self.merge_with(ContentDigest { keys: 1, sum: hash });
    }

    /// Adds the digest of other keys.
    pub fn merge_with(&mut self, other: ContentDigest) {
        self.keys = self.keys.wrapping_add(other.keys);
        self.sum = self.sum.wrapping_add(other.sum);
    }
}
