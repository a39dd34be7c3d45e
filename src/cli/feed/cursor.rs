//! Where a feed has come to, as one word, and the line that carries it.

use std::fmt;
use std::str::FromStr;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use quorate_client::WatchPosition;
use quorate_types::{RangeId, Revision, stable_hash};
use serde::{Deserialize, Serialize};

/// What every mark begins with, and no other line.
const MARK: &str = r#"{"type":"resolved","#;

/// Which keys a feed is of. A keyspace that is made again has another id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Keys {
    pub(super) keyspace: String,
    pub(super) id: u32,
    pub(super) prefix: Bytes,
}

/// A place behind which a feed can go on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    pub(super) keys: Keys,
    /// All changes up to it lie before the place.
    pub(super) resolved: Revision,
    ranges: Vec<(RangeId, Revision, Option<Bytes>)>,
}

impl Cursor {
    pub(super) fn new(keys: Keys, resolved: Revision, positions: Vec<WatchPosition>) -> Cursor {
        let ranges = positions
            .into_iter()
            .map(|at| (at.range, at.revision, at.key))
            .collect();
        Cursor {
            keys,
            resolved,
            ranges,
        }
    }

    pub(super) fn positions(&self) -> Vec<WatchPosition> {
        let ranges = self.ranges.iter().cloned();
        ranges
            .map(|(range, revision, key)| WatchPosition {
                range,
                revision,
                key,
            })
            .collect()
    }

    /// Its line in a feed.
    pub(super) fn mark(&self) -> String {
        format!(
            "{MARK}\"revision\":{},\"cursor\":\"{self}\"}}\n",
            self.resolved
        )
    }

    /// Of a line with its end; none: it is no whole mark.
    pub(super) fn of_mark(line: &[u8]) -> Option<Cursor> {
        if !line.starts_with(MARK.as_bytes()) || !line.ends_with(b"\n") {
            return None;
        }
        let mark: serde_json::Value = serde_json::from_slice(line).ok()?;
        mark["cursor"].as_str()?.parse().ok()
    }
}

impl fmt::Display for Cursor {
    /// JSON and its hash, in base64: one that was changed would leave changes out.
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
            serde_json::from_slice(json)
                .ok()
                .filter(|_| stable_hash(json).to_be_bytes() == *hash)
        };
        read().ok_or("it is not the `cursor` of a feed's `resolved` line, or is damaged")
    }
}
