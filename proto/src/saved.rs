//! A key's live values in backup form. Their dots are omitted, because they are meaningless in another
//! cluster.

use quorate_types::causal::Value;
use quorate_types::{Actor, Author, Dot, Timestamp};

use crate::v1::SavedValue;

/// Converts live values, preserving their order, which breaks ties between equal timestamps.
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
