//! Measures the rows of the `current` table, and rewrites them into full pages.

use std::ops::Bound;

use redb::ReadableTable;

use super::rows::{RowSnapshot, RowTables};
use crate::engine::error::EngineError;
use crate::engine::pages::BLOCK_BYTES;

/// Bytes that a leaf stores with each row.
const ROW_OFFSETS_BYTES: usize = 8;

/// The space that a row takes in full pages. A large row has a page of its own.
fn packed_size(key: &[u8], record: &[u8]) -> u64 {
    let bytes = key.len() + record.len() + ROW_OFFSETS_BYTES;
    match BLOCK_BYTES / bytes {
        0 => bytes.next_power_of_two() as u64,
        rows => (BLOCK_BYTES / rows) as u64,
    }
}

impl RowSnapshot {
    /// The packed size of the rows from `start` on, until it exceeds `bytes_max`, and the next key.
    pub(in crate::engine) fn packed_bytes(
        &self,
        start: &[u8],
        bytes_max: u64,
    ) -> Result<(u64, Option<Vec<u8>>), EngineError> {
        let mut bytes = 0;
        for row in self.current.range(start..)? {
            let (key, record) = row?;
            if bytes > bytes_max {
                return Ok((bytes, Some(key.value().to_vec())));
            }
            bytes += packed_size(key.value(), record.value());
        }
        Ok((bytes, None))
    }
}

impl RowTables<'_> {
    /// Repacks the rows from `start` on, until they exceed `bytes_max`. Returns the next key.
    pub(in crate::engine) fn repack(
        &mut self,
        start: &[u8],
        bytes_max: u64,
    ) -> Result<Option<Vec<u8>>, EngineError> {
        // Large rows stay in place. They are the `None` between the sequences of small rows.
        let (mut rows, mut bytes, mut next) = (Vec::new(), 0, None);
        for row in self.current.range(start..)? {
            let (key, record) = row?;
            let (key, record) = (key.value(), record.value());
            if bytes > bytes_max {
                next = Some(key.to_vec());
                break;
            }
            let size = packed_size(key, record);
            bytes += size;
            rows.push((size < BLOCK_BYTES as u64).then(|| (key.to_vec(), record.to_vec())));
        }
        for sequence in rows.split(Option::is_none) {
            let [Some((first, _)), .., Some((last, _))] = sequence else {
                continue;
            };
            self.current.retain_in(&first[..]..=&last[..], |_, _| false)?;
            // Unlike single inserts, which split full pages in half, a cursor fills each page.
            let mut cursor = self.current.lower_bound_mut(Bound::Included(&first[..]))?;
            for (key, record) in sequence.iter().flatten() {
                cursor.insert_before(&key[..], &record[..])?;
            }
            cursor.close()?;
        }
        Ok(next)
    }
}
