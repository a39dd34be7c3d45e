//! The keys that can satisfy a condition on `key`. A span may be wider than that, but never narrower: SQLite
//! rechecks each row.

use std::fmt::{self, Display};

use bytes::Bytes;
use quorate_types::prefix_end;
use rusqlite::types::ValueRef;

/// How `key` is compared with a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    Equal,
    Above,
    AtLeast,
    Below,
    AtMost,
    Like,
    Glob,
}

/// The keys from `start` (inclusive) to `end` (exclusive).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) start: Bytes,
    /// `None` means unbounded.
    pub(crate) end: Option<Bytes>,
}

impl Span {
    pub(crate) fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub(crate) fn is_one_key(&self) -> bool {
        self.end == Some(next_key(&self.start))
    }

    /// Whether all keys in the span start with `prefix`.
    pub(crate) fn has_prefix(&self, prefix: &[u8]) -> bool {
        let prefix_limit = prefix_end(prefix);
        &self.start[..] >= prefix
            && (prefix_limit.is_empty()
                || self.end.as_ref().is_some_and(|end| *end <= prefix_limit))
    }

    /// Excludes keys that cannot satisfy the comparison. A number excludes none, because `05` also equals 5.
    pub(crate) fn narrow(&mut self, comparison: Comparison, value: ValueRef<'_>) {
        let text = match value {
            ValueRef::Text(text) => text,
            ValueRef::Null => return self.lower_end(Bytes::new()),
            ValueRef::Integer(_) | ValueRef::Real(_) | ValueRef::Blob(_) => return,
        };
        let at = || Bytes::copy_from_slice(text);
        match comparison {
            Comparison::Equal => {
                self.raise_start(at());
                self.lower_end(next_key(text));
            }
            Comparison::Above => self.raise_start(next_key(text)),
            Comparison::AtLeast => self.raise_start(at()),
            Comparison::Below => self.lower_end(at()),
            Comparison::AtMost => self.lower_end(next_key(text)),
            Comparison::Like => self.with_prefix(text, b"%_\0"),
            Comparison::Glob => self.with_prefix(text, b"*?[\0"),
        }
    }

    fn with_prefix(&mut self, pattern: &[u8], wildcards: &[u8]) {
        let mut parts = pattern.split(|byte| wildcards.contains(byte));
        let prefix = parts.next().unwrap_or_default();
        self.raise_start(Bytes::copy_from_slice(prefix));
        let end = prefix_end(prefix);
        if !end.is_empty() {
            self.lower_end(end);
        }
    }

    fn raise_start(&mut self, start: Bytes) {
        self.start = start.max(self.start.clone());
    }

    fn lower_end(&mut self, end: Bytes) {
        self.end = self.end.take().into_iter().chain([end]).min();
    }

    /// Shrinks the span to the keys that remain after a scan has reached `key`.
    pub(crate) fn advance_past(&mut self, key: &Bytes, reverse: bool) {
        if reverse {
            self.lower_end(key.clone());
        } else {
            self.raise_start(next_key(key));
        }
    }

    /// The smallest span that contains both spans.
    pub(crate) fn cover(self, other: Span) -> Span {
        Span {
            start: self.start.min(other.start),
            end: self.end.zip(other.end).map(|(one, other)| one.max(other)),
        }
    }

    /// An equivalent span whose bounds are at most `key_max_bytes` long, the maximum key length. The cluster
    /// rejects longer bounds.
    pub(crate) fn truncate_bounds(&self, key_max_bytes: usize) -> Span {
        // The first key at or above an overlong bound is the first key after all keys with its truncated
        // prefix.
        let short = |bound: &Bytes| match bound.get(..key_max_bytes) {
            Some(head) if head.len() < bound.len() => {
                Some(prefix_end(head)).filter(|it| !it.is_empty())
            }
            _ => Some(bound.clone()),
        };
        match short(&self.start) {
            Some(start) => Span { start, end: self.end.as_ref().and_then(short) },
            None => Span { start: Bytes::new(), end: Some(Bytes::new()) },
        }
    }
}

/// The smallest key greater than `key`.
fn next_key(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

impl Display for Span {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quote = |key: &[u8]| format!("'{}'", String::from_utf8_lossy(key).escape_debug());
        let start = quote(&self.start);
        match &self.end {
            _ if self.is_empty() => write!(out, "no key"),
            None if self.start.is_empty() => write!(out, "all keys"),
            None => write!(out, "keys from {start}"),
            Some(_) if self.is_one_key() => write!(out, "key {start}"),
            Some(end) if *end == prefix_end(&self.start) => write!(out, "prefix {start}"),
            Some(end) if self.start.is_empty() => write!(out, "keys below {}", quote(end)),
            Some(end) => write!(out, "keys from {start} below {}", quote(end)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Comparison::{Above, AtLeast, AtMost, Below, Equal, Glob, Like};
    use super::*;

    fn span(conditions: &[(Comparison, &str)]) -> Span {
        let mut span = Span::default();
        for (comparison, text) in conditions {
            span.narrow(*comparison, ValueRef::Text(text.as_bytes()));
        }
        span
    }

    #[test]
    fn conditions_narrow_a_span() {
        for (conditions, expected) in [
            (&[(Like, "%a")][..], "all keys"),
            (&[(Like, "a/_b%")], "prefix 'a/'"),
            (&[(Glob, "a%[bc]*")], "prefix 'a%'"),
            (&[(Equal, "a"), (Like, "a%")], "key 'a'"),
            (&[(Above, "a"), (AtMost, "c")], r"keys from 'a\0' below 'c\0'"),
            (&[(AtLeast, "c"), (Below, "a")], "no key"),
            (&[(Below, "")], "no key"),
        ] {
            assert_eq!(span(conditions).to_string(), expected);
        }
    }

    #[test]
    fn a_bound_longer_than_any_key_is_shortened_to_the_same_keys() {
        assert_eq!(span(&[(Equal, "ab")]).truncate_bounds(2).to_string(), "prefix 'ab'");
        assert_eq!(span(&[(Equal, "abc")]).truncate_bounds(2).to_string(), "no key");
        let mut last = Span::default();
        last.advance_past(&Bytes::from_static(&[255, 255]), false);
        assert!(last.truncate_bounds(2).is_empty());
    }
}
