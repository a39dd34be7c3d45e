//! A feed's cursor, its encoding as a token, and the `resolved` line (checkpoint) that carries it.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_client::WatchPosition;
use quorate_types::{RangeId, Revision, stable_hash};
use serde::{Deserialize, Serialize};

use crate::cli::kv::initial::SnapshotPosition;

/// The prefix that identifies a checkpoint line.
const CHECKPOINT_PREFIX: &str = r#"{"type":"resolved","#;

/// The keys that a feed covers. A recreated keyspace has a different ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FeedScope {
    pub(super) keyspace: String,
    pub(super) id: u32,
    pub(super) prefix: Bytes,
    /// Differs in another cluster, and after a recovery. The cursors of earlier releases lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) incarnation: Option<u64>,
}

impl FeedScope {
    /// Whether the keyspace's name and the prefix are the same.
    pub(super) fn has_same_names(&self, other: &FeedScope) -> bool {
        self.keyspace == other.keyspace && self.prefix == other.prefix
    }

    /// Why a cursor with this scope cannot resume a feed of `current`. `None` if it can.
    pub(super) fn mismatch(&self, current: &FeedScope) -> Option<String> {
        let (keyspace, prefix) = (&self.keyspace, self.prefix.escape_ascii());
        if !self.has_same_names(current) {
            Some(format!("the cursor belongs to other keys: `{prefix}` in keyspace {keyspace}"))
        } else if self.id != current.id {
            Some(format!(
                "keyspace {keyspace} was recreated or restored since the cursor was saved, or the cursor belongs to another cluster"
            ))
        } else if self.incarnation.zip(current.incarnation).is_some_and(|(old, new)| old != new) {
            Some(format!(
                "the cursor belongs to another cluster, or keyspace {keyspace} was restored or recovered since it was saved"
            ))
        } else {
            None
        }
    }
}

/// A position after which a feed can resume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) keys: FeedScope,
    /// All changes up to this revision precede the position.
    pub(super) resolved: Revision,
    ranges: Vec<(RangeId, Revision, Option<PositionKey>)>,
    /// While the initial values are delivered: their revision, and the last key. There are no ranges then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    initial: Option<(Revision, PositionKey)>,
}

/// The key of a position. It is written in base64; the cursors of earlier releases may have an array of bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "EncodedKey", into = "EncodedKey")]
struct PositionKey(Bytes);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum EncodedKey {
    Base64(String),
    Array(Vec<u8>),
}

impl From<PositionKey> for EncodedKey {
    fn from(key: PositionKey) -> EncodedKey {
        EncodedKey::Base64(URL_SAFE_NO_PAD.encode(key.0))
    }
}

impl TryFrom<EncodedKey> for PositionKey {
    type Error = base64::DecodeError;

    fn try_from(key: EncodedKey) -> Result<PositionKey, Self::Error> {
        Ok(PositionKey(match key {
            EncodedKey::Base64(text) => URL_SAFE_NO_PAD.decode(text)?.into(),
            EncodedKey::Array(bytes) => bytes.into(),
        }))
    }
}

impl Cursor {
    pub(super) fn new(
        keys: FeedScope,
        resolved: Revision,
        positions: Vec<WatchPosition>,
    ) -> Cursor {
        let ranges = positions
            .into_iter()
            .map(|position| (position.range, position.revision, position.key.map(PositionKey)))
            .collect();
        Cursor { keys, resolved, ranges, initial: None }
    }

    /// The position after a key of the initial values. No revision is resolved until all of them are delivered.
    pub(super) fn in_snapshot(keys: FeedScope, at: Revision, last_key: Bytes) -> Cursor {
        let initial = Some((at, PositionKey(last_key)));
        Cursor { keys, resolved: Revision::ZERO, ranges: Vec::new(), initial }
    }

    /// Where the initial values continue, unless they are complete.
    pub(super) fn snapshot_position(&self) -> Option<SnapshotPosition> {
        let (at, PositionKey(last_key)) = self.initial.clone()?;
        Some(SnapshotPosition { at: Some(at), last_key })
    }

    pub(super) fn positions(&self) -> Vec<WatchPosition> {
        let ranges = self.ranges.iter().cloned();
        ranges
            .map(|(range, revision, key)| WatchPosition {
                range,
                revision,
                key: key.map(|key| key.0),
            })
            .collect()
    }

    /// Formats the cursor as a checkpoint line.
    pub(super) fn to_checkpoint(&self) -> String {
        format!("{CHECKPOINT_PREFIX}\"revision\":{},\"cursor\":\"{self}\"}}\n", self.resolved)
    }

    /// Parses a checkpoint line, including its newline. Returns `None` for other or incomplete lines.
    pub(super) fn from_checkpoint(line: &[u8]) -> Option<Cursor> {
        if !line.starts_with(CHECKPOINT_PREFIX.as_bytes()) || !line.ends_with(b"\n") {
            return None;
        }
        let checkpoint: serde_json::Value = serde_json::from_slice(line).ok()?;
        checkpoint["cursor"].as_str()?.parse().ok()
    }
}

impl fmt::Display for Cursor {
    /// Encodes JSON and its hash in base64. The hash detects altered cursors, which could skip changes.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut bytes = serde_json::to_vec(self).map_err(|_| fmt::Error)?;
        bytes.extend(stable_hash(&bytes).to_be_bytes());
        formatter.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl FromStr for Cursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Cursor, Self::Err> {
        let read = || {
            let bytes = URL_SAFE_NO_PAD.decode(text.trim()).ok()?;
            let (json, hash) = bytes.split_last_chunk()?;
            serde_json::from_slice(json).ok().filter(|_| stable_hash(json).to_be_bytes() == *hash)
        };
        read().ok_or("the cursor is corrupt, or is not the `cursor` of a feed's `resolved` line")
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn cursors_of_earlier_releases_are_accepted() {
        let json = br#"{"keys":{"keyspace":"k","id":2,"prefix":[97]},"resolved":7,"ranges":[[3,8,[0,0,0,2,97]],[4,7,null]]}"#;
        let text = URL_SAFE_NO_PAD.encode([&json[..], &stable_hash(json).to_be_bytes()].concat());
        let cursor: Cursor = text.parse().unwrap();
        let keys: Vec<_> = cursor.positions().into_iter().map(|it| it.key).collect();
        assert_eq!(keys, [Some(Bytes::from_static(b"\0\0\0\x02a")), None]);
        let current = FeedScope { incarnation: Some(5), ..cursor.keys.clone() };
        assert_eq!(cursor.keys.mismatch(&current), None);
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
    }

    #[test]
    fn a_mismatch_names_its_cause() {
        let saved =
            FeedScope { keyspace: "k".to_owned(), id: 1, prefix: "".into(), incarnation: Some(5) };
        assert_eq!(saved.mismatch(&saved), None);
        for (current, cause) in [
            (FeedScope { prefix: "a".into(), ..saved.clone() }, "other keys"),
            (FeedScope { id: 2, ..saved.clone() }, "keyspace k was recreated"),
            (FeedScope { incarnation: Some(6), ..saved.clone() }, "another cluster"),
        ] {
            assert!(saved.mismatch(&current).unwrap().contains(cause), "{cause}");
        }
    }
}
