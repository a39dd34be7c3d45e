//! The keys that store configuration steps: reserved keys, in one directory per configured prefix. A
//! permission on a prefix also applies to its steps.

use bytes::Bytes;

use crate::PrefixQuota;

/// The common prefix of all step directories.
pub const CONFIG_FOLDERS: &str = ".quorate/config/prefix/";

/// The entry of an error's metadata that names a keyspace whose restore is in progress.
pub const RESTORING_METADATA: &str = "restoring";

/// Precedes the prefix in the name of a document schema, which is an entry of a keyspace's `schemas` option.
pub const DOCUMENT_SCHEMA_PREFIX: &str = ".quorate/document/";

/// The entry of an error's metadata that names the key or directory that violates a document schema.
pub const VIOLATING_KEY_METADATA: &str = "key";

/// Ends the name of the directory of a single key's steps. No escaped prefix can end like this.
const KEY_DIR_END: &str = "%/";

/// A prefix's configuration history may be this many times as large as the prefix's quota.
const HISTORY_QUOTA_FACTOR: u64 = 16;
/// Keys and bytes that a history may use in addition, so that a small quota leaves space for step records.
const HISTORY_BASE_KEYS: u64 = 10_000;
const HISTORY_BASE_BYTES: u64 = 4 << 20;

/// A write of a step that has not been applied yet. Sizes are those of plain values; `None`: no value.
#[derive(Clone, Debug)]
pub struct PlannedWrite {
    /// The full key.
    pub key: Bytes,
    /// The size of the current value.
    pub before_bytes: Option<usize>,
    /// The size of the new value.
    pub after_bytes: Option<usize>,
}

/// Percent-encodes bytes, so that the result contains no space, newline or slash.
pub fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for byte in bytes {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'.' | b'_' | b'-' => {
                text.push(char::from(*byte));
            }
            _ => text.push_str(&format!("%{byte:02X}")),
        }
    }
    text
}

/// Decodes percent-escaped text. Returns `None` if it is malformed.
pub fn unescape(text: &str) -> Option<Bytes> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        if *first != b'%' {
            bytes.push(*first);
            continue;
        }
        let digits = std::str::from_utf8(rest.get(..2)?).ok()?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        rest = &rest[2..];
    }
    Some(Bytes::from(bytes))
}

/// The directory of a prefix's steps, rollouts and instances. `stem` is the prefix without its last `/`.
pub fn config_dir(stem: &[u8]) -> String {
    match stem {
        // A lone `%` is not a valid escape sequence, so it can represent the empty prefix.
        [] => format!("{CONFIG_FOLDERS}%/"),
        _ => format!("{CONFIG_FOLDERS}{}/", escape(stem)),
    }
}

/// The directory of the steps of a single key, such as a flag. It is among the [`config_folders`] of each prefix
/// of the key.
pub fn key_dir(key: &[u8]) -> String {
    format!("{CONFIG_FOLDERS}{}{KEY_DIR_END}", escape(key))
}

/// The key in whose [`key_dir`] `stored` is, if any.
pub fn owner_of_key_dir(stored: &[u8]) -> Option<Bytes> {
    let path = stored.strip_prefix(CONFIG_FOLDERS.as_bytes())?;
    let dir = path.split_inclusive(|byte| *byte == b'/').next()?;
    let escaped = std::str::from_utf8(dir).ok()?.strip_suffix(KEY_DIR_END)?;
    unescape(escaped).filter(|key| !key.is_empty() && escape(key) == escaped)
}

/// The key that every write under a document schema compares and writes.
pub fn document_version_key(prefix: &str) -> String {
    format!(".quorate/config/document/{prefix}")
}

/// Whether a value schema applies to a key: one with its prefix, or the key that the prefix names as a directory.
pub fn has_value_schema(prefix: &str, key: &[u8]) -> bool {
    key.starts_with(prefix.as_bytes()) || prefix.as_bytes().strip_suffix(b"/") == Some(key)
}

/// Whether a running instance writes this key, and writes it again if it is lost.
pub fn is_instance_key(key: &[u8]) -> bool {
    key.strip_prefix(CONFIG_FOLDERS.as_bytes())
        .and_then(|rest| rest.splitn(2, |byte| *byte == b'/').nth(1))
        .is_some_and(|name| name.starts_with(b"instance/"))
}

/// The key prefixes of the steps of all configurations whose keys start with `prefix`.
pub fn config_folders(prefix: &[u8]) -> Vec<Bytes> {
    if prefix.is_empty() || prefix.starts_with(crate::RESERVED_PREFIX.as_bytes()) {
        return Vec::new();
    }
    // `app/` covers the directory `app`, and its subdirectories, whose names continue with an escaped slash.
    let below = format!("{CONFIG_FOLDERS}{}", escape(prefix));
    let itself = prefix.strip_suffix(b"/").filter(|name| !name.ends_with(b"/"));
    let itself = itself.map(|name| format!("{CONFIG_FOLDERS}{}/", escape(name)));
    itself.into_iter().chain([below]).map(Bytes::from).collect()
}

/// The key prefixes of the steps of all configurations that can have a key that starts with `prefix`: its
/// [`config_folders`], and the directories of the enclosing configurations. Empty for the empty prefix, which
/// covers them itself.
pub fn overlapping_directories(prefix: &str) -> Vec<Bytes> {
    let mut all = config_folders(prefix.as_bytes());
    if !all.is_empty() {
        let ends = prefix.match_indices('/').map(|(slash, _)| slash).chain([0]);
        all.extend(ends.map(|end| Bytes::from(config_dir(&prefix.as_bytes()[..end]))));
    }
    all
}

/// Whether a key holds an earlier or staged value of a configuration.
pub fn holds_history_value(key: &[u8]) -> bool {
    let path = key.strip_prefix(CONFIG_FOLDERS.as_bytes()).unwrap_or_default();
    matches!(path.split(|byte| *byte == b'/').nth(1), Some(b"content" | b"staged"))
}

/// The quota of each of the [`config_folders`] of a prefix with this quota. A quota that limits only keys
/// allows each of them a value of `value_max_bytes`.
pub fn history_quota(quota: PrefixQuota, value_max_bytes: u32) -> PrefixQuota {
    let scaled =
        |limit: u64, base: u64| limit.saturating_mul(HISTORY_QUOTA_FACTOR).saturating_add(base);
    let bytes = match quota.max_bytes {
        0 => quota.max_keys.saturating_mul(value_max_bytes.into()),
        bytes => bytes,
    };
    PrefixQuota {
        max_keys: match quota.max_keys {
            0 => 0,
            keys => scaled(keys, HISTORY_BASE_KEYS),
        },
        max_bytes: scaled(bytes, HISTORY_BASE_BYTES),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_covers_its_directory_and_subdirectories() {
        let check = |prefix: &str, expected: &[&str]| {
            let dirs = config_folders(prefix.as_bytes());
            let expected: Vec<String> =
                expected.iter().map(|name| format!("{CONFIG_FOLDERS}{name}")).collect();
            assert_eq!(dirs, expected, "{prefix}");
        };
        check("app/", &["app/", "app%2F"]);
        check("app", &["app"]);
        check("app//", &["app%2F%2F"]);
        check("", &[]);
        check(".quorate/config/", &[]);
    }

    #[test]
    fn the_directory_of_a_key_is_that_of_no_prefix() {
        let head = format!("{}head", key_dir(b"flags/a"));
        assert_eq!(owner_of_key_dir(head.as_bytes()), Some("flags/a".into()));
        let is_covered = |prefix: &[u8]| {
            config_folders(prefix).iter().any(|dir| head.as_bytes().starts_with(dir))
        };
        assert!(is_covered(b"flags/") && !is_covered(b"flags/a/"));
        for stem in ["", "flags/a", "flags/a%"] {
            assert_eq!(owner_of_key_dir(config_dir(stem.as_bytes()).as_bytes()), None, "{stem}");
        }
    }
}
