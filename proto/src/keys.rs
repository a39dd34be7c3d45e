//! Converts intervals of encoded keys between their wire and in-memory types.

use quorate_types::KeyInterval;

use crate::internal::KeySpan;

impl From<KeyInterval> for KeySpan {
    fn from(keys: KeyInterval) -> KeySpan {
        KeySpan { start: keys.start, end: keys.end }
    }
}

impl From<KeySpan> for KeyInterval {
    fn from(keys: KeySpan) -> KeyInterval {
        KeyInterval::new(keys.start, keys.end)
    }
}
