//! Formats stored data as JSON for the console. Bytes are shown as text if they are UTF-8 and as hex
//! otherwise.
//!
//! A long value is truncated, and then has a `digest`. The same request with the parameter `value=DIGEST` returns
//! all of that value instead of the JSON, so each value that an endpoint shows can be downloaded.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorate_client::{Entry, TypedValue};
use quorate_proto::v1;
use quorate_types::{Timestamp, hex};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

/// Maximum number of bytes shown of a value in a list.
pub(super) const PREVIEW_BYTES: usize = 160;
/// Maximum number of bytes shown of the selected key's value.
pub(super) const VALUE_DISPLAY_MAX_BYTES: usize = 64 << 10;

/// Formats the values of one response, and keeps the one that the request wants to download.
#[derive(Clone, Debug)]
pub(super) struct Values {
    /// Empty if the request is not a download.
    wanted_digest: String,
    found: Arc<OnceLock<Bytes>>,
}

impl Values {
    pub(super) fn new(wanted_digest: String) -> Values {
        Values { wanted_digest, found: Arc::default() }
    }

    pub(super) fn is_download(&self) -> bool {
        !self.wanted_digest.is_empty()
    }

    /// The value to download, if it has been formatted.
    pub(super) fn download(&self) -> Option<Bytes> {
        self.found.get().cloned()
    }

    /// Formats up to `max_bytes` of a value. Nothing of a masked value is included, not even its size.
    pub(super) fn to_json(&self, value: &Bytes, max_bytes: usize, is_masked: bool) -> Value {
        if is_masked {
            return json!({"masked": true});
        }
        let mut object = bytes_to_json(value, max_bytes);
        if value.len() > max_bytes {
            let digest = hex::encode(&Sha256::digest(value));
            if digest == self.wanted_digest {
                self.found.get_or_init(|| value.clone());
            }
            object["digest"] = digest.into();
        }
        object
    }

    /// Formats a key and its value. A counter, set or map is one value, as `quorate scan` prints it.
    pub(super) fn entry_to_json(&self, entry: &Entry, max_bytes: usize, is_masked: bool) -> Value {
        let (kind, value) = match &entry.typed {
            None => (None, entry.value.clone()),
            Some(TypedValue::Counter(sum)) => (Some("Counter"), sum.to_string().into()),
            Some(TypedValue::Set(_)) => (Some("Set"), entry.flat_value()),
            Some(TypedValue::Map(_)) => (Some("Map"), entry.flat_value()),
        };
        json!({
            "key": key_to_json(&entry.key),
            "value": self.to_json(&value, max_bytes, is_masked),
            "type": kind,
            "revision": entry.revision.0,
            "time": time_to_json(entry.revision.0),
            "expires_at": entry.expires_at.map_or(0, |at| at.0),
            "expires": entry.expires_at.map(Timestamp::to_rfc3339),
            "dot": entry.dot,
            "siblings": entry.siblings,
        })
    }
}

/// Formats a key. Keys are never truncated, because the page uses them in further requests.
pub(super) fn key_to_json(key: &[u8]) -> Value {
    bytes_to_json(key, usize::MAX)
}

/// Formats up to `max` bytes as `text` or `hex`. The `bytes` field is the full length, even if truncated.
fn bytes_to_json(bytes: &[u8], max: usize) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => {
            let end = (0..=max.min(text.len())).rfind(|end| text.is_char_boundary(*end));
            json!({"text": text[..end.unwrap_or(0)], "bytes": bytes.len()})
        }
        Err(_) => json!({"hex": hex::encode(&bytes[..bytes.len().min(max)]), "bytes": bytes.len()}),
    }
}

/// Formats a revision, or any time in microseconds, as the command line does. Null for 0.
pub(super) fn time_to_json(micros: u64) -> Value {
    (micros > 0).then(|| Timestamp(micros).to_rfc3339()).into()
}

/// Formats a receipt: which level was served, and by which node.
pub(super) fn receipt_to_json(receipt: &v1::Receipt) -> Value {
    let level = receipt.level.as_ref();
    let level = level.and_then(quorate_gateway::request::consistency::explicit_level);
    json!({
        "level": level.map(|level| level.to_string()),
        "rung": receipt.rung,
        "failed": receipt.failed,
        "node": receipt.node,
        "range": receipt.range,
        "revision": receipt.revision,
        "staleness_ms": receipt.staleness_ms,
        "tentative": receipt.tentative,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text_and_other_bytes_are_hex() {
        let check = |bytes: &[u8], max, expected| assert_eq!(bytes_to_json(bytes, max), expected);
        check(b"<b>", 9, json!({"text": "<b>", "bytes": 3}));
        check("aé".as_bytes(), 2, json!({"text": "a", "bytes": 3}));
        check(b"\xff\x00", 9, json!({"hex": "ff00", "bytes": 2}));
        check(b"a\xff", 1, json!({"hex": "61", "bytes": 2}));
    }

    #[test]
    fn a_truncated_value_is_found_by_its_digest_unless_it_is_masked() {
        let value = Bytes::from("abc");
        let shown = Values::new(String::new()).to_json(&value, 1, false);
        let values = Values::new(shown["digest"].as_str().unwrap().to_owned());
        values.to_json(&Bytes::from("abd"), 1, false);
        values.to_json(&value, 1, true);
        assert_eq!(values.download(), None);
        values.to_json(&value, 1, false);
        assert_eq!(values.download(), Some(value));
    }
}
