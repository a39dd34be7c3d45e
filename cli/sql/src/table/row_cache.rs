//! Caches rows that a query reads repeatedly, such as the inner table of a join, for lookup by key or by the
//! hash of a column. SQLite does not build automatic indexes on virtual tables.

use std::collections::HashMap;

use quorate_client::Entry;
use quorate_types::stable_hash;
use rusqlite::types::ValueRef;

use super::fields::FieldRanges;
use super::schema::Schema;
use super::span::Span;
use crate::error::SqlError;

/// All rows of a plan's span, in key order.
#[derive(Debug)]
pub(super) struct RowCache {
    pub(super) rows: Vec<Entry>,
    /// Row positions, by the hash of each row's value in the lookup column.
    positions: HashMap<u64, Vec<usize>>,
}

impl RowCache {
    /// The memory that a cached row uses, in bytes.
    pub(super) fn size(entry: &Entry) -> usize {
        2 * size_of::<Entry>() + entry.bytes()
    }

    pub(super) fn new(
        rows: Vec<Entry>,
        schema: &Schema,
        column: Option<usize>,
    ) -> Result<RowCache, SqlError> {
        let mut positions: HashMap<u64, Vec<usize>> = HashMap::new();
        if let Some(column) = column {
            for (position, row) in rows.iter().enumerate() {
                if let Some(hash) = schema.cell(row, column, &mut FieldRanges::new(), hash)? {
                    positions.entry(hash).or_default().push(position);
                }
            }
        }
        Ok(RowCache { rows, positions })
    }

    /// The positions of the rows in a span.
    pub(super) fn within(&self, span: &Span) -> Vec<usize> {
        let first = |key: &[u8]| self.rows.partition_point(|row| row.key[..] < *key);
        (first(&span.start)..span.end.as_deref().map_or(self.rows.len(), first)).collect()
    }

    /// The positions of the rows whose column may equal the value.
    pub(super) fn equal(&self, value: ValueRef<'_>) -> Vec<usize> {
        let positions = hash(value).and_then(|hash| self.positions.get(&hash));
        positions.cloned().unwrap_or_default()
    }
}

/// Hashes all values that SQLite can consider equal alike: 5, 5.0 and, depending on type affinity, `'05'`.
fn hash(value: ValueRef<'_>) -> Option<u64> {
    // Adding zero normalizes -0.0 to 0.0.
    let hash_number = |number: f64| (number + 0.0).to_bits();
    Some(match value {
        ValueRef::Null => return None,
        ValueRef::Integer(number) => hash_number(number as f64),
        ValueRef::Real(number) => hash_number(number),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => {
            // SQLite stops parsing a number at a NUL byte.
            let head = bytes.split(|byte| *byte == 0).next().unwrap_or(bytes);
            let number = str::from_utf8(head).ok().and_then(|it| it.trim().parse().ok());
            number.map_or_else(|| stable_hash(bytes), hash_number)
        }
    })
}
