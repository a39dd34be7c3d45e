//! The keys that a request accesses, and whether granted keys cover them.

use std::fmt;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::prefix_end;

/// Maximum number of key bytes shown in an error.
const DISPLAY_MAX_BYTES: usize = 64;

/// User keys of one keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Keys {
    /// A single key.
    One(Bytes),
    /// All keys with this prefix. An empty prefix matches every key.
    Prefix(Bytes),
    /// A half-open interval: start inclusive, end exclusive. An empty end is unbounded.
    Interval(Bytes, Bytes),
}

impl Keys {
    /// All keys of a keyspace.
    pub const ALL: Keys = Keys::Prefix(Bytes::new());

    /// The keys of a grant.
    pub fn from_grant(grant: &v1::Grant) -> Keys {
        let start = grant.prefix.clone();
        match &grant.end {
            None => Keys::Prefix(start),
            Some(end) if end.strip_suffix(&[0]) == Some(&start) => Keys::One(start),
            Some(end) => Keys::Interval(start, end.clone()),
        }
    }

    /// The inclusive start and exclusive end. An empty end is unbounded.
    pub fn bounds(&self) -> (Bytes, Bytes) {
        match self {
            Keys::One(key) => (key.clone(), [key, &[0][..]].concat().into()),
            Keys::Prefix(prefix) => (prefix.clone(), prefix_end(prefix)),
            Keys::Interval(start, end) => (start.clone(), end.clone()),
        }
    }

    fn contains(&self, key: &Bytes) -> bool {
        match self {
            Keys::One(one) => key == one,
            Keys::Prefix(prefix) => key.starts_with(prefix),
            Keys::Interval(start, end) => key >= start && (end.is_empty() || key < end),
        }
    }

    /// Whether the union of `granted` covers all of these keys.
    pub fn is_covered_by<'a>(&self, granted: impl Iterator<Item = &'a Keys> + Clone) -> bool {
        let covering = |key: &Bytes| granted.clone().find(|keys| keys.contains(key));
        if let Keys::One(key) = self {
            return covering(key).is_some();
        }
        let (mut covered, end) = self.bounds();
        // The loop terminates: a grant's end is greater than every key that it contains.
        while let Some(covering) = covering(&covered) {
            covered = covering.bounds().1;
            if covered.is_empty() || (!end.is_empty() && covered >= end) {
                return true;
            }
        }
        false
    }

    /// Whether any of these keys may start with `prefix`.
    pub fn overlaps_prefix(&self, prefix: &Bytes) -> bool {
        let (start, end) = match self {
            Keys::One(key) => return key.starts_with(prefix),
            Keys::Prefix(own_prefix) => {
                return own_prefix.starts_with(prefix) || prefix.starts_with(own_prefix);
            }
            Keys::Interval(start, end) => (start, end),
        };
        let prefix_limit = prefix_end(prefix);
        (end.is_empty() || prefix < end) && (prefix_limit.is_empty() || *start < prefix_limit)
    }
}

impl fmt::Display for Keys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Keys::One(key) => write!(formatter, "key `{}`", display_key(key)),
            Keys::Prefix(prefix) if prefix.is_empty() => formatter.write_str("all keys"),
            Keys::Prefix(prefix) => write!(formatter, "keys with prefix `{}`", display_key(prefix)),
            Keys::Interval(start, end) if end.is_empty() => {
                write!(formatter, "keys from `{}` on", display_key(start))
            }
            Keys::Interval(start, end) => {
                write!(formatter, "keys from `{}` to `{}`", display_key(start), display_key(end))
            }
        }
    }
}

fn display_key(key: &[u8]) -> String {
    let truncated = &key[..key.len().min(DISPLAY_MAX_BYTES)];
    let ellipsis = if truncated.len() < key.len() { "…" } else { "" };
    format!("{}{ellipsis}", truncated.escape_ascii())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(keys: &Keys, granted: &[&'static str]) -> bool {
        let granted: Vec<Keys> =
            granted.iter().map(|it| Keys::Prefix(Bytes::from_static(it.as_bytes()))).collect();
        keys.is_covered_by(granted.iter())
    }

    fn interval(start: &'static str, end: &'static str) -> Keys {
        Keys::Interval(start.into(), end.into())
    }

    #[test]
    fn key_and_interval_grants_cover_only_their_keys() {
        let granted = [Keys::One("a".into()), interval("c", "e"), Keys::Prefix("e".into())];
        let is_within = |keys: Keys| keys.is_covered_by(granted.iter());
        assert!(is_within(Keys::One("a".into())) && is_within(interval("d", "f")));
        assert!(!is_within(Keys::One("ab".into())) && !is_within(Keys::Prefix("a".into())));
        assert!(!is_within(interval("b", "d")) && !is_within(interval("d", "f0")));
    }

    #[test]
    fn a_key_is_within_its_prefixes() {
        let key = Keys::One("app/a".into());
        assert!(check(&key, &["other/", "app/"]));
        assert!(check(&key, &[""]));
        assert!(!check(&key, &["app/b", "application", "app/a/"]));
        assert!(!check(&key, &[]));
    }

    #[test]
    fn keys_wider_than_a_grant_are_not_covered() {
        for (keys, expected) in [
            (Keys::Prefix("app/".into()), true),
            (Keys::Prefix("app/x".into()), true),
            (Keys::Prefix("app".into()), false),
            (Keys::ALL, false),
            (interval("app/", "app0"), true),
            (interval("app/a", "app/b"), true),
            (interval("app/a", "app1"), false),
            (interval("app/a", ""), false),
            (interval("ap", "app/b"), false),
            // An empty interval, but it names a key that is not granted.
            (interval("b", "a"), false),
        ] {
            assert_eq!(check(&keys, &["app/"]), expected, "{keys}");
            assert!(check(&keys, &[""]), "{keys}");
        }
    }

    #[test]
    fn adjacent_grants_cover_their_union() {
        assert!(check(&interval("a", "c"), &["b", "a"]));
        assert!(!check(&interval("a", "d"), &["a", "c"]));
        assert!(check(&Keys::Prefix("\u{7f}".into()), &["\u{7f}"]));
        let to_the_end = Keys::Interval(Bytes::from_static(&[0xff, 1]), Bytes::new());
        let last = [Bytes::from_static(&[0xff])];
        assert!(to_the_end.is_covered_by(last.map(Keys::Prefix).iter()));
    }
}
