//! The row keys under which the engine stores a range's eventual state.
//!
//! The eventual store of a range has its own table, separate from the committed one: same engine, different
//! ID and key interval. Its rows are records, an index from Merkle leaf to key, hints, and an expiry index.
//! They all change atomically with the clock, which is stored in the table's metadata.
//!
//! Layout of a row key: the byte `0xe0` (encoded keys of committed state never start with it, because they
//! start with a keyspace ID, which is far smaller), the range ID (`u64`, big-endian), the kind (one byte),
//! and then:
//!
//! - record: the encoded key;
//! - leaf index: the leaf (`u16`, big-endian) and the encoded key;
//! - hint: the dot (disk `u64`, incarnation `u32`, counter `u64`, all big-endian);
//! - expiry index: the key's earliest expiry (`u64`, big-endian) and the encoded key.

use bytes::{BufMut, Bytes, BytesMut};
use quorate_types::causal::{Actor, Dot};
use quorate_types::key::{EVENTUAL_RECORD as RECORD, EVENTUAL_ROWS as PLANE};
use quorate_types::{RangeId, Timestamp, prefix_end};

use crate::replica::tree::leaf_of;

const LEAF: u8 = 1;
const HINT: u8 = 2;
const EXPIRY: u8 = 3;
/// Length of the common prefix: marker byte, range ID and kind.
const PREFIX_BYTES: usize = 10;
/// Length of the timestamp in an expiry row.
const EXPIRY_BYTES: usize = 8;
/// The bit that marks a table ID or log group ID as belonging to the eventual store.
const STORE_BIT: u64 = RangeId::EVENTUAL_STORE_BIT;
/// The log group whose vote is the node's incarnation number.
pub const INCARNATION_GROUP: u64 = 1 << 63;

/// The id of a range's eventual table, and of the group of its entries in the node log.
pub const fn store_id(range: RangeId) -> u64 {
    range.0 | STORE_BIT
}

/// The range of an eventual store table or log group; `None` for any other ID.
pub const fn range_of_store(id: u64) -> Option<RangeId> {
    if id & STORE_BIT == 0 || id & INCARNATION_GROUP != 0 {
        return None;
    }
    Some(RangeId(id & !STORE_BIT))
}

/// The row keys of one range.
#[derive(Clone, Copy, Debug)]
pub struct RowKeys(RangeId);

impl RowKeys {
    /// The row key builder for `range`.
    pub const fn new(range: RangeId) -> RowKeys {
        RowKeys(range)
    }

    /// The start and end of all rows of the range.
    pub fn interval(&self) -> (Bytes, Bytes) {
        let mut start = BytesMut::with_capacity(PREFIX_BYTES);
        start.put_u8(PLANE);
        start.put_u64(self.0.0);
        let end = prefix_end(&start);
        (start.freeze(), end)
    }

    fn prefix(&self, kind: u8, rest: usize) -> BytesMut {
        let mut key = BytesMut::with_capacity(PREFIX_BYTES + rest);
        key.put_u8(PLANE);
        key.put_u64(self.0.0);
        key.put_u8(kind);
        key
    }

    /// The row of a key's record.
    pub fn record(&self, key: &[u8]) -> Bytes {
        let mut row = self.prefix(RECORD, key.len());
        row.put_slice(key);
        row.freeze()
    }

    /// The interval of the records of `start..end`. An empty `end` is unbounded.
    pub(crate) fn records_between(&self, start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        let (first, last) = self.records_from(start);
        (first, if end.is_empty() { last } else { self.record(end) })
    }

    /// The start and end of a scan of all records from `key` on.
    pub fn records_from(&self, key: &[u8]) -> (Bytes, Bytes) {
        (self.record(key), prefix_end(&self.record(&[])))
    }

    /// The key of a record's row.
    pub fn key_of(row: &Bytes) -> Bytes {
        row.slice(PREFIX_BYTES.min(row.len())..)
    }

    /// A key's row in the leaf index.
    pub fn leaf(&self, key: &[u8]) -> Bytes {
        let mut row = self.prefix(LEAF, 2 + key.len());
        row.put_u16(leaf_of(key));
        row.put_slice(key);
        row.freeze()
    }

    /// The rows of a leaf whose keys come after `after`.
    pub fn leaf_after(&self, leaf: u16, after: &[u8]) -> (Bytes, Bytes) {
        let mut start = self.prefix(LEAF, 2 + after.len() + 1);
        start.put_u16(leaf);
        let end = prefix_end(&start);
        if !after.is_empty() {
            start.put_slice(after);
            start.put_u8(0);
        }
        (start.freeze(), end)
    }

    /// The key of a leaf's row.
    pub fn key_of_leaf(row: &Bytes) -> Bytes {
        row.slice((PREFIX_BYTES + 2).min(row.len())..)
    }

    /// A key's row in the expiry index; `at` is its earliest expiry.
    pub fn expiry(&self, at: Timestamp, key: &[u8]) -> Bytes {
        let mut row = self.prefix(EXPIRY, EXPIRY_BYTES + key.len());
        row.put_u64(at.0);
        row.put_slice(key);
        row.freeze()
    }

    /// The start and end of the expiry rows that are due at or before `deadline`.
    pub fn expired(&self, deadline: Timestamp) -> (Bytes, Bytes) {
        let end = Timestamp(deadline.0.saturating_add(1));
        let start = self.prefix(EXPIRY, 0).freeze();
        (start, self.expiry(end, &[]))
    }

    /// The key of an expiry row.
    pub fn key_of_expiry(row: &Bytes) -> Bytes {
        row.slice((PREFIX_BYTES + EXPIRY_BYTES).min(row.len())..)
    }

    /// The row of a hint.
    pub fn hint(&self, dot: Dot) -> Bytes {
        let mut row = self.prefix(HINT, 20);
        row.put_u64(dot.actor.disk);
        row.put_u32(dot.actor.start);
        row.put_u64(dot.counter);
        row.freeze()
    }

    /// The start and end of all hint rows.
    pub fn hints(&self) -> (Bytes, Bytes) {
        let start = self.prefix(HINT, 0).freeze();
        let end = prefix_end(&start);
        (start, end)
    }

    /// The dot of a hint's row.
    pub fn dot_of(row: &[u8]) -> Option<Dot> {
        let rest = row.get(PREFIX_BYTES..)?;
        let (disk, rest) = rest.split_first_chunk::<8>()?;
        let (start, rest) = rest.split_first_chunk::<4>()?;
        let counter: &[u8; 8] = rest.try_into().ok()?;
        let actor = Actor { disk: u64::from_be_bytes(*disk), start: u32::from_be_bytes(*start) };
        Some(Dot::new(actor, u64::from_be_bytes(*counter)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_are_in_the_range_interval_and_decode() {
        let rows = RowKeys::new(RangeId(7));
        let (start, end) = rows.interval();
        let dot = Dot::new(Actor { disk: 3, start: 2 }, 9);
        let expiry = rows.expiry(Timestamp(5), b"k");
        for row in [rows.record(b"k"), rows.leaf(b"k"), rows.hint(dot), expiry] {
            assert!(start <= row && row < end);
        }
        assert_eq!(RowKeys::key_of(&rows.record(b"k")), "k");
        assert_eq!(RowKeys::key_of_leaf(&rows.leaf(b"k")), "k");
        assert_eq!(RowKeys::dot_of(&rows.hint(dot)), Some(dot));
        assert_eq!(RowKeys::dot_of(b"short"), None);
        assert!(RowKeys::new(RangeId(8)).interval().0 >= end);
    }

    #[test]
    fn leaf_scan_resumes_after_a_key() {
        let rows = RowKeys::new(RangeId(7));
        let (start, end) = rows.leaf_after(leaf_of(b"k"), b"");
        assert!(start <= rows.leaf(b"k") && rows.leaf(b"k") < end);
        assert!(rows.leaf_after(leaf_of(b"k"), b"k").0 > rows.leaf(b"k"));
    }

    #[test]
    fn expired_rows_sort_first() {
        let rows = RowKeys::new(RangeId(7));
        let (start, end) = rows.expired(Timestamp(5));
        let has_expired = |at| {
            let row = rows.expiry(Timestamp(at), b"k");
            assert_eq!(RowKeys::key_of_expiry(&row), "k");
            start <= row && row < end
        };
        assert_eq!([4, 5, 6].map(has_expired), [true, true, false]);
    }

    #[test]
    fn store_ids_are_distinct_from_range_ids() {
        assert_eq!(range_of_store(store_id(RangeId(5))), Some(RangeId(5)));
        assert_eq!(range_of_store(5), None);
        assert_eq!(range_of_store(INCARNATION_GROUP), None);
    }
}
