//! A key's live values as backups have them: without the names of their writes, which mean nothing in
//! another cluster.

use quorate_types::causal::Value;
use quorate_types::{Actor, Author, Dot, Timestamp};

use crate::v1::SavedValue;

/// Live values in their order, which decides between those of one timestamp.
pub fn saved_values<'a>(live: impl IntoIterator<Item = &'a (Dot, Value)>) -> Vec<SavedValue> {
    let saved = live.into_iter().map(|(dot, value)| SavedValue {
        payload: value.payload.clone(),
        written_at: value.timestamp.0,
        expires_at: value.expiry.map_or(0, |at| at.0),
        author: value.author.0,
        is_eventual: dot.actor != Actor::LOG,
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
        }
    }
}
