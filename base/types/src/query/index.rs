//! A secondary index on a node: which stored rows it covers, and the terms of each row.
//!
//! Not here: its name and state (the catalog), and its entries (the engine).

use bytes::{Buf, BufMut, Bytes};

use super::{Expression, Row, Term};
use crate::causal::{Record, StoredValue};
use crate::error::FieldError;
use crate::ids::KeyspaceId;
use crate::key::{EVENTUAL_ROWS, KeyInterval, Partitioning, key_of_record, keyspace_interval};
use crate::options::validate_keyspace_name;
use crate::time::Revision;

/// The definition of an index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    /// Unique within the cluster, and never reused.
    pub id: u64,
    /// The indexed keyspace.
    pub keyspace: KeyspaceId,
    /// The partitioning of that keyspace.
    pub partitioning: Partitioning,
    /// Whether that keyspace has rows in the eventual store.
    pub is_eventual: bool,
    /// Only user keys that begin with it are indexed.
    pub prefix: Bytes,
    /// The expression that computes the indexed term.
    pub on: Expression,
}

/// A position in an index. Entries are sorted by term, then by key.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexPlace {
    /// The term, as [`Term::stored`] encodes it.
    pub term: Bytes,
    /// The key, which orders entries with the same term.
    pub key: Bytes,
}

impl IndexPlace {
    /// Encodes the position. The result is never empty.
    pub fn encode(&self) -> Bytes {
        let length = u16::try_from(self.term.len()).expect("stored terms are short");
        [&length.to_be_bytes(), &self.term[..], &self.key].concat().into()
    }

    /// Decodes the output of [`IndexPlace::encode`]; `None` if the input is malformed.
    pub fn decode(encoded: &Bytes) -> Option<IndexPlace> {
        let mut key = encoded.clone();
        let length = usize::from(key.try_get_u16().ok()?);
        let term = (length <= key.len()).then(|| key.split_to(length))?;
        Some(IndexPlace { term, key })
    }
}

impl Index {
    /// The term of a user key with one of its values; `None` if the pair is not indexed.
    pub fn term(&self, key: &[u8], value: &[u8]) -> Option<Term> {
        let row = key.starts_with(&self.prefix).then(|| Row::new(key, value));
        self.on.term(&row?)
    }

    /// The user key within an encoded key, if the index covers it.
    pub fn user_key<'a>(&self, encoded: &'a [u8]) -> Option<&'a [u8]> {
        let in_keyspace = encoded.starts_with(&self.keyspace.0.to_be_bytes());
        let key = encoded.get(self.partitioning.prefix_bytes()..)?;
        (in_keyspace && key.starts_with(&self.prefix)).then_some(key)
    }

    /// The sorted intervals of row keys that contain all rows covered by the index.
    pub fn row_intervals(&self) -> Vec<KeyInterval> {
        let mut intervals = vec![keyspace_interval(self.keyspace)];
        if self.is_eventual {
            intervals.push(KeyInterval::with_prefix(&[EVENTUAL_ROWS]));
        }
        intervals
    }

    /// Whether the index covers the stored row with this key, in either store.
    pub fn is_of(&self, row: &[u8]) -> bool {
        self.user_key(key_of_record(row).unwrap_or(row)).is_some()
    }

    /// The stored terms of all live values of a stored row, each once. A row that cannot be read has none.
    pub fn terms_of_row(&self, row: &[u8], value: &[u8], causal: Option<&[u8]>) -> Vec<Bytes> {
        let record = key_of_record(row);
        let Some(key) = self.user_key(record.unwrap_or(row)) else {
            return Vec::new();
        };
        let stored = |value: &[u8]| self.term(key, value).map(|term| term.stored());
        let live = match (record, causal) {
            (None, None) => return Vec::from_iter(stored(value)),
            (None, Some(causal)) => StoredValue {
                value: Bytes::copy_from_slice(value),
                expiry: None,
                causal: Some(Bytes::copy_from_slice(causal)),
            }
            .unpack(Revision::ZERO),
            (Some(_), _) => Record::decode(&Bytes::copy_from_slice(value))
                .map(|record| record.live().cloned().collect()),
        };
        let live = live.iter().flatten();
        let mut terms: Vec<Bytes> = live.filter_map(|(_, one)| stored(&one.payload)).collect();
        terms.sort_unstable();
        terms.dedup();
        terms
    }

    /// Encodes the definition for the engine's files; see docs/internals/format-engine.md.
    pub fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::new();
        encoded.put_u64_le(self.id);
        encoded.put_u32_le(self.keyspace.0);
        encoded.put_u16_le(match self.partitioning {
            Partitioning::Ordered => 0,
            Partitioning::Hash(buckets) => buckets,
        });
        encoded.put_u8(self.is_eventual.into());
        encoded.put_u32_le(
            u32::try_from(self.prefix.len()).expect("a prefix is no longer than a key"),
        );
        encoded.put_slice(&self.prefix);
        encoded.put_slice(self.on.to_string().as_bytes());
        encoded
    }

    /// Decodes the output of [`Index::encode`]; `None` if the input is malformed.
    pub fn decode(mut encoded: &[u8]) -> Option<Index> {
        let id = encoded.try_get_u64_le().ok()?;
        let keyspace = KeyspaceId(encoded.try_get_u32_le().ok()?);
        let partitioning = match encoded.try_get_u16_le().ok()? {
            0 => Partitioning::Ordered,
            buckets => Partitioning::Hash(buckets),
        };
        let is_eventual = encoded.try_get_u8().ok()? == 1;
        let length = encoded.try_get_u32_le().ok()?;
        let (prefix, on) = encoded.split_at_checked(length as usize)?;
        Some(Index {
            id,
            keyspace,
            partitioning,
            is_eventual,
            prefix: Bytes::copy_from_slice(prefix),
            on: str::from_utf8(on).ok()?.parse().ok()?,
        })
    }
}

/// Checks an index name. The rules are those for keyspace names.
///
/// # Errors
///
/// [`FieldError`] on `index` that describes the problem.
pub fn validate_index_name(name: &str) -> Result<(), FieldError> {
    validate_keyspace_name(name).map_err(|error| FieldError::new("index", error.problem))
}
