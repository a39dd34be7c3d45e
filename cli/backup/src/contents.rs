//! The keys that a keyspace has after its pages are applied, each with a hash of its values.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use quorate_proto::saved::content_hash;
use quorate_proto::v1::{ContentDigest, SavedPage};
use quorate_types::{KeyspaceId, Partitioning, encode_key, position_of, stable_hash};

/// A subset of all keys, chosen by their hashes, so that only that subset needs to fit in memory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shard {
    pub(crate) index: u64,
    pub(crate) count: u64,
}

impl Shard {
    pub(crate) const ALL: Shard = Shard { index: 0, count: 1 };
}

/// One shard of the keys of one keyspace.
#[derive(Debug)]
pub(crate) struct Contents {
    partitioning: Partitioning,
    shard: Shard,
    /// By position.
    hashes: BTreeMap<Bytes, u64>,
}

impl Contents {
    pub(crate) fn new(partitioning: Partitioning, shard: Shard) -> Contents {
        Contents { partitioning, shard, hashes: BTreeMap::new() }
    }

    pub(crate) fn apply(&mut self, page: &SavedPage) {
        remove_swept(&mut self.hashes, page);
        for row in &page.rows {
            if stable_hash(&row.key) % self.shard.count != self.shard.index {
                continue;
            }
            let position = position_of(&encode_key(KeyspaceId(0), &self.partitioning, &row.key));
            if row.values.is_empty() {
                self.hashes.remove(&position);
            } else {
                let hash = content_hash(&row.key, &row.values);
                self.hashes.insert(position, hash);
            }
        }
    }

    pub(crate) fn keys(&self) -> usize {
        self.hashes.len()
    }

    pub(crate) fn digest(&self) -> ContentDigest {
        let mut digest = ContentDigest::default();
        self.hashes.values().for_each(|hash| digest.add_key(*hash));
        digest
    }
}

/// Removes the positions that a page's sweep deletes.
pub(crate) fn remove_swept<T>(by_position: &mut BTreeMap<Bytes, T>, page: &SavedPage) {
    let Some(sweep) = &page.sweep else { return };
    let from = (Bound::Included(&sweep.start), Bound::Unbounded);
    let from = by_position.range::<Bytes, _>(from).map(|(at, _)| at);
    let within = from.take_while(|position| sweep.end.is_empty() || **position < sweep.end);
    let deleted: Vec<Bytes> =
        within.filter(|position| sweep.kept.binary_search(position).is_err()).cloned().collect();
    for position in deleted {
        by_position.remove(&position);
    }
}
