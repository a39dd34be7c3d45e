//! The stored record of a step: author, time and message, the full resulting state as hashes, and
//! the changes. Only types and their text encodings.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_types::Revision;
use quorate_types::config_keys::escape;
use serde::{Deserialize, Serialize};

use super::layout::unescape;

/// The kind of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    /// A bundle was applied.
    Apply,
    /// An earlier state was restored.
    Rollback,
}

/// A step's metadata, without its contents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepInfo {
    /// The step's number. Steps are numbered consecutively from 1.
    pub number: u64,
    /// Whether the step applied a bundle or rolled back.
    pub kind: StepKind,
    /// For a rollback, the step whose state was restored. `None` if it undid the last step.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<u64>,
    /// The author. [`Config::steps`](super::Config::steps) returns the user who made the step, if the cluster
    /// authenticated one. Otherwise this is the name that the caller stated.
    pub author: String,
    /// The name that the caller stated, if it differs from the authenticated user. It is not verified.
    #[serde(skip)]
    pub stated_author: Option<String>,
    /// The author's description of the step.
    pub message: String,
    /// Milliseconds since the Unix epoch, by the author's clock.
    pub time_ms: u64,
    /// Number of keys created.
    pub added: usize,
    /// Number of keys whose value changed.
    pub changed: usize,
    /// Number of keys deleted.
    pub removed: usize,
    /// The revision of the record, if it was read together with its author.
    #[serde(skip)]
    pub(super) revision: Option<Revision>,
    /// Contents that make up the [`Manifest`].
    pub(super) manifest: Vec<String>,
    /// Contents that make up the list of changes.
    pub(super) changes: Vec<String>,
    /// Contents that make up the bundle's source document. Empty if it had none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) document: Vec<String>,
}

/// One key of a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ManifestEntry {
    /// The name of the content that holds the value.
    pub name: String,
    /// True if a bundle wrote the key; false if it already existed and was kept.
    pub managed: bool,
}

/// All keys under the prefix after a step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Manifest(pub BTreeMap<Bytes, ManifestEntry>);

impl Manifest {
    /// A line for each key: content, `m` for managed or `k` for kept, key.
    pub(super) fn encode(&self) -> String {
        let lines = self.0.iter().map(|(key, line)| {
            let mark = if line.managed { 'm' } else { 'k' };
            format!("{} {mark} {}\n", line.name, escape(key))
        });
        lines.collect()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let line = |line: &str| {
            let mut parts = line.split(' ');
            let name = parts.next()?.to_owned();
            let managed = match parts.next()? {
                "m" => true,
                "k" => false,
                _ => return None,
            };
            let key = unescape(parts.next()?)?;
            Some((key, ManifestEntry { name, managed }))
        };
        text.lines().map(line).collect::<Option<_>>().map(Self)
    }
}

/// Content names of a key's value before and after a step. `None` if the key was absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ContentChange {
    pub before: Option<String>,
    pub after: Option<String>,
}

/// A step's changes, by key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ChangeList(pub BTreeMap<Bytes, ContentChange>);

impl ChangeList {
    /// A line for each key: content before, content after, key; `-` where there is none.
    pub(super) fn encode(&self) -> String {
        let or_dash = |name: &Option<String>| name.clone().unwrap_or_else(|| "-".to_owned());
        let lines = self.0.iter().map(|(key, change)| {
            let (before, after) = (or_dash(&change.before), or_dash(&change.after));
            format!("{before} {after} {}\n", escape(key))
        });
        lines.collect()
    }

    pub(super) fn decode(text: &str) -> Option<Self> {
        let name = |text: &str| (text != "-").then(|| text.to_owned());
        let line = |line: &str| {
            let mut parts = line.split(' ');
            let before = name(parts.next()?);
            let after = name(parts.next()?);
            Some((unescape(parts.next()?)?, ContentChange { before, after }))
        };
        text.lines().map(line).collect::<Option<_>>().map(Self)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn manifests_and_change_lists_round_trip() {
        let line = |managed| ManifestEntry { name: "1/ab".to_owned(), managed };
        let keys = [Bytes::from("a b/\n%"), Bytes::from(&b"\xff"[..])];
        let manifest = Manifest(keys.iter().cloned().zip([line(true), line(false)]).collect());
        assert_eq!(Manifest::decode(&manifest.encode()), Some(manifest));
        let change = ContentChange { before: None, after: Some("cd".to_owned()) };
        let change_list = ChangeList(keys.into_iter().map(|key| (key, change.clone())).collect());
        assert_eq!(ChangeList::decode(&change_list.encode()), Some(change_list));
    }

    #[test]
    fn malformed_manifest_is_rejected() {
        for text in ["ab\n", "ab x k\n", "ab m\n", "ab m %\n"] {
            assert_eq!(Manifest::decode(text), None, "{text}");
        }
    }
}
