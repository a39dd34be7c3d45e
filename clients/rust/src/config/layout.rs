//! The key layout of configuration: its prefix, steps and contents.

use std::fmt;

use bytes::Bytes;
pub(super) use quorate_types::config_keys::unescape;
use quorate_types::config_keys::{CONFIG_FOLDERS, config_dir, key_dir};
use quorate_types::{FieldError, RESERVED_PREFIX, prefix_end};
use sha2::{Digest, Sha256};

/// Prefix of the keys that Quorate reserves in any keyspace that stores configuration.
pub const RESERVED: &str = RESERVED_PREFIX;

/// Maximum prefix length. Escaping can triple it in the keys of its steps.
const PREFIX_MAX_BYTES: usize = 1024;

/// Step numbers are zero-padded to this width so that their keys sort numerically.
const STEP_DIGITS: usize = 10;

/// The subdirectory for the staged keys of all rollouts.
const STAGING: &str = "staged/";
/// The subdirectories of a rollout's staged keys for the keys that it sets and removes.
pub(super) const STAGED_PUT: &[u8] = b"put/";
pub(super) const STAGED_DELETE: &[u8] = b"delete/";

/// A key prefix that is either empty or ends with a slash.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConfigPrefix(String);

impl ConfigPrefix {
    /// Parses a prefix. `app` and `app/` are equivalent, and neither contains the key `apple`.
    ///
    /// # Errors
    ///
    /// The prefix is too long, starts with a slash, contains a control character, or is reserved.
    pub fn new(text: &str) -> Result<Self, FieldError> {
        let trimmed = text.trim_end_matches('/');
        let problem = if text.len() > PREFIX_MAX_BYTES {
            format!("{} bytes; at most {PREFIX_MAX_BYTES}", text.len())
        } else if text.starts_with('/') {
            "must not start with `/`; keys are not absolute paths".to_owned()
        } else if text.chars().any(char::is_control) {
            "contains a control character".to_owned()
        } else if trimmed.split('/').next() == Some(RESERVED.trim_end_matches('/')) {
            format!("{RESERVED} is reserved for the history of steps")
        } else if trimmed.is_empty() {
            return Ok(Self(String::new()));
        } else {
            return Ok(Self(format!("{trimmed}/")));
        };
        Err(FieldError::new("prefix", problem))
    }

    /// The scope of the steps of one key, whose relative key is empty. It never leaves this crate.
    pub(super) fn single_key(key: &str) -> Result<Self, FieldError> {
        if key.is_empty() || key.ends_with('/') || key.len() > PREFIX_MAX_BYTES {
            let problem = format!("must have 1 to {PREFIX_MAX_BYTES} bytes, and not end with `/`");
            return Err(FieldError::new("key", problem));
        }
        Ok(Self(key.to_owned()))
    }

    pub(super) fn is_single_key(&self) -> bool {
        !self.0.is_empty() && !self.0.ends_with('/')
    }

    /// The prefix, including its trailing slash.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the full key for a key relative to this prefix.
    pub fn key(&self, relative: &[u8]) -> Bytes {
        Bytes::from([self.0.as_bytes(), relative].concat())
    }

    /// Strips the prefix from a key. Returns `None` if the key is reserved or not below the prefix.
    pub fn relative(&self, key: &Bytes) -> Option<Bytes> {
        if key.starts_with(RESERVED.as_bytes()) || !key.starts_with(self.0.as_bytes()) {
            return None;
        }
        let rest = key.slice(self.0.len()..);
        (!rest.is_empty()).then_some(rest)
    }

    /// The key that holds the number of the last step.
    pub(super) fn head_key(&self) -> Bytes {
        Bytes::from(format!("{}head", self.dir()))
    }

    /// The key that holds the latest rollout.
    pub(super) fn rollout_key(&self) -> Bytes {
        Bytes::from(format!("{}rollout", self.dir()))
    }

    /// The common prefix of the records of rollouts that were rolled back.
    pub(super) fn failed_prefix(&self) -> String {
        format!("{}failed/", self.dir())
    }

    /// The common prefix of a rollout's staged keys.
    pub(super) fn staged_prefix(&self, id: u64) -> String {
        format!("{}{id}/", self.staging_prefix())
    }

    /// The common prefix of the staged keys of all rollouts.
    pub(super) fn staging_prefix(&self) -> String {
        format!("{}{STAGING}", self.dir())
    }

    /// Splits a key under [`CONFIG_FOLDERS`] into the prefix that it belongs to and its name, such as `head`.
    #[doc(hidden)]
    pub fn of_metadata(key: &[u8]) -> Option<(Self, &[u8])> {
        let escaped =
            key.strip_prefix(CONFIG_FOLDERS.as_bytes())?.split(|byte| *byte == b'/').next()?;
        let stem = unescape(&String::from_utf8_lossy(escaped)).unwrap_or_default();
        let prefix = Self::new(&String::from_utf8_lossy(&stem)).ok()?;
        let name = key.strip_prefix(prefix.dir().as_bytes())?;
        Some((prefix, name))
    }

    /// One step of a node's skip scan for rollouts. Given a key under [`CONFIG_FOLDERS`], returns its prefix if
    /// it is a staged key, and the greater key at which to continue.
    #[doc(hidden)]
    pub fn seek_staged(key: &[u8]) -> (Option<Self>, Bytes) {
        let rest = key.get(CONFIG_FOLDERS.len()..).unwrap_or_default();
        let Some(length) = rest.iter().position(|byte| *byte == b'/') else {
            return (None, [key, b"\0"].concat().into());
        };
        let dir = &key[..=CONFIG_FOLDERS.len() + length];
        let staging = [dir, STAGING.as_bytes()].concat();
        if *key < *staging {
            return (None, staging.into());
        }
        let staged =
            Self::of_metadata(key).filter(|(_, name)| name.starts_with(STAGING.as_bytes()));
        (staged.map(|(prefix, _)| prefix), prefix_end(dir))
    }

    /// The key of an instance's report.
    pub(super) fn instance_key(&self, name: &str) -> Bytes {
        Bytes::from(format!("{}instance/{name}", self.dir()))
    }

    /// The key of one step.
    pub(super) fn step_key(&self, number: u64) -> Bytes {
        Bytes::from(format!("{}{number:0STEP_DIGITS$}", self.steps_prefix()))
    }

    /// The common prefix of all step keys.
    pub(super) fn steps_prefix(&self) -> String {
        format!("{}step/", self.dir())
    }

    /// The key of a content. It omits the hash of an opaque name.
    pub(super) fn content_key(&self, name: &str) -> Bytes {
        let end = name.match_indices('/').nth(1);
        let name = end.map_or(name, |(end, _)| &name[..end]);
        Bytes::from(format!("{}content/{name}", self.dir()))
    }

    fn dir(&self) -> String {
        if self.is_single_key() {
            return key_dir(self.0.as_bytes());
        }
        config_dir(self.0.trim_end_matches('/').as_bytes())
    }
}

impl fmt::Display for ConfigPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of a content: the step that stored it, and its hash.
pub(super) fn content_name(step: u64, hash: &str) -> String {
    format!("{step:0STEP_DIGITS$}/{hash}")
}

/// The name of a content whose key must not depend on it: the step, a random ID, and its hash or nothing.
pub(super) fn opaque_content_name(step: u64, hash: &str) -> String {
    let id = crate::environment::random_u64();
    format!("{step:0STEP_DIGITS$}/{id:016x}/{hash}")
}

/// The hash in the name of a content.
pub(super) fn hash_from_name(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or_default()
}

/// The hash of a content: SHA-256, in hexadecimal digits.
pub(super) fn content_hash(content: &[u8]) -> String {
    let digest = Sha256::digest(content);
    digest.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_types::config_keys::escape;

    use super::*;

    #[test]
    fn a_prefix_is_a_dir() {
        let prefix = ConfigPrefix::new("app").unwrap();
        assert_eq!(prefix, ConfigPrefix::new("app/").unwrap());
        assert_eq!(prefix.key(b"db/host"), "app/db/host");
        assert_eq!(prefix.relative(&"app/a".into()), Some("a".into()));
        assert_eq!(prefix.relative(&"apple".into()), None);
        assert_eq!(prefix.relative(&"app/".into()), None);
        let all = ConfigPrefix::new("").unwrap();
        assert_eq!(all.relative(&".quorate/config/x".into()), None);
        assert_eq!(all.relative(&".quorated".into()), Some(".quorated".into()));
    }

    #[test]
    fn invalid_prefixes_are_rejected() {
        for text in ["/etc", ".quorate", ".quorate/config", "a\nb", &"x".repeat(1025)] {
            ConfigPrefix::new(text).unwrap_err();
        }
    }

    #[test]
    fn no_two_prefixes_share_steps() {
        let names = ["", "a", "a/b", "a%2Fb", "%", "head", "step", "a/step"];
        let dirs: std::collections::BTreeSet<_> =
            names.iter().map(|name| ConfigPrefix::new(name).unwrap().dir()).collect();
        assert_eq!(dirs.len(), names.len());
        for one in &dirs {
            let within = dirs.iter().filter(|two| two.starts_with(one.as_str()));
            assert_eq!(within.count(), 1, "{one}");
        }
    }

    #[test]
    fn skip_scan_finds_exactly_the_prefixes_with_staged_keys() {
        let prefixes = ["", "a/b", "a", "b", "c"].map(|name| ConfigPrefix::new(name).unwrap());
        let foreign = ["a", "%zz/staged/1", "%62/staged/1"]
            .map(|key| Bytes::from(format!("{CONFIG_FOLDERS}{key}")));
        let mut keys = std::collections::BTreeSet::from(foreign);
        keys.extend(prefixes.iter().flat_map(|it| [it.head_key(), it.step_key(1)]));
        keys.extend(
            prefixes[..3].iter().flat_map(|it| [1, 2].map(|id| Bytes::from(it.staged_prefix(id)))),
        );
        let (mut cursor, mut found) = (Bytes::new(), Vec::new());
        while let Some(key) = keys.range(cursor..).next() {
            let (prefix, next) = ConfigPrefix::seek_staged(key);
            assert!(next > *key);
            found.extend(prefix);
            cursor = next;
        }
        assert_eq!(found, prefixes[..3]);
    }

    #[test]
    fn escaping_round_trips() {
        let bytes: Vec<u8> = (0..=255).collect();
        let text = escape(&bytes);
        assert!(!text.contains([' ', '\n', '/']), "{text}");
        assert_eq!(unescape(&text).unwrap(), bytes);
        for broken in ["%", "%4", "%zz"] {
            assert_eq!(unescape(broken), None, "{broken}");
        }
    }
}
