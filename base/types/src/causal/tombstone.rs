//! Tombstones, with which a delete under `last_write_wins` beats the older puts that it has not seen.
//!
//! As in Cassandra, the delete is stored with its timestamp. Here it is a live value that has expired by every clock, so
//! the rule that [losers expire with their winner](super::ExpiryRule) hides the older values, and a write that has seen
//! it replaces it. Not here: how long tombstones are kept.

use bytes::Bytes;

use super::{Amendments, Delta, Dot, Value};
use crate::ids::Author;
use crate::time::Timestamp;

/// The expiry of a tombstone. No other value has it.
pub const TOMBSTONE_EXPIRY: Timestamp = Timestamp::ZERO;

impl Value {
    /// The tombstone that a log keeps. It can have the dot of a value that has ended, and is the latest copy of that value.
    pub const fn tombstone(timestamp: Timestamp) -> Value {
        Value {
            payload: Bytes::new(),
            timestamp,
            expiry: Some(TOMBSTONE_EXPIRY),
            author: Author::NONE,
            attempt: None,
            amendments: Amendments { touched: Timestamp(u64::MAX), rewritten: Timestamp::ZERO },
        }
    }

    /// Whether it stands for a delete.
    pub fn is_tombstone(&self) -> bool {
        self.expiry == Some(TOMBSTONE_EXPIRY)
    }
}

impl Delta {
    /// Whether it adds a value other than a tombstone.
    pub fn adds_value(&self) -> bool {
        self.value.is_some() && self.expiry != Some(TOMBSTONE_EXPIRY)
    }
}

/// The live value of a key with the latest timestamp. The greater dot breaks a tie.
pub fn winner<'a>(live: impl IntoIterator<Item = &'a (Dot, Value)>) -> Option<&'a (Dot, Value)> {
    live.into_iter().max_by_key(|(dot, value)| (value.timestamp, *dot))
}

/// Whether a key has a live value that no tombstone hides. It may have expired.
pub fn has_value<'a>(live: impl IntoIterator<Item = &'a (Dot, Value)>) -> bool {
    winner(live).is_some_and(|(_, value)| !value.is_tombstone())
}

/// The live values of a key that are not tombstones, and that none hides. They keep their order.
pub fn without_tombstones<'a>(
    live: impl IntoIterator<Item = &'a (Dot, Value)>,
) -> Vec<&'a (Dot, Value)> {
    let (tombstones, mut values): (Vec<_>, Vec<_>) =
        live.into_iter().partition(|(_, value)| value.is_tombstone());
    if let Some((last, tombstone)) = winner(tombstones) {
        values.retain(|(dot, value)| (value.timestamp, *dot) > (tombstone.timestamp, *last));
    }
    values
}
