//! Formats stored data as JSON for the console. Bytes are shown as text if they are UTF-8 and as hex
//! otherwise, and long values are truncated.

use quorate_client::Entry;
use quorate_proto::v1;
use quorate_proto::v1::typed_value;
use quorate_types::hex;
use serde_json::{Value, json};

/// Maximum number of bytes shown of a value in a list.
pub(super) const PREVIEW_BYTES: usize = 160;
/// Maximum number of bytes shown of the selected key's value.
pub(super) const VALUE_DISPLAY_MAX_BYTES: usize = 256 << 10;

/// Formats up to `max` bytes as `text` or `hex`. The `bytes` field is the full length, even if truncated.
pub(super) fn bytes_to_json(bytes: &[u8], max: usize) -> Value {
    let first = &bytes[..bytes.len().min(max)];
    let text = match std::str::from_utf8(first) {
        Ok(text) => Some(text),
        // The limit falls inside a multi-byte character.
        Err(error) if error.error_len().is_none() && first.len() < bytes.len() => {
            std::str::from_utf8(&first[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    match text {
        Some(text) => json!({"text": text, "bytes": bytes.len()}),
        None => json!({"hex": hex::encode(first), "bytes": bytes.len()}),
    }
}

/// Formats a key and its value. A set or map in a list or a history is shown as one line of JSON.
pub(super) fn entry_to_json(entry: &v1::KeyValue, value_max: usize) -> Value {
    json!({
        // Keys are never truncated, because the page uses them in further requests.
        "key": bytes_to_json(&entry.key, usize::MAX),
        "value": bytes_to_json(&Entry::from(entry.clone()).flat_value(), value_max),
        "revision": entry.revision,
        "expires_at": entry.expires_at,
        "dot": entry.dot,
        "siblings": entry.siblings,
    })
}

/// Formats a counter, set or map.
pub(super) fn typed_to_json(typed: &v1::TypedValue) -> Value {
    match &typed.value {
        None => Value::Null,
        Some(typed_value::Value::Counter(count)) => json!({"counter": count}),
        Some(typed_value::Value::Set(set)) => json!({"set": list(&set.elements)}),
        Some(typed_value::Value::Map(map)) => json!({"map": fields(&map.fields)}),
    }
}

fn list(values: &[bytes::Bytes]) -> Vec<Value> {
    let values = values.iter();
    values.map(|one| bytes_to_json(one, PREVIEW_BYTES)).collect()
}

fn fields(fields: &[typed_value::Field]) -> Vec<Value> {
    let to_json = |field: &typed_value::Field| {
        json!({
            "name": bytes_to_json(&field.name, PREVIEW_BYTES),
            "values": list(&field.values),
            "counter": field.counter,
            "set": list(&field.elements),
            "map": self::fields(&field.fields),
        })
    };
    fields.iter().map(to_json).collect()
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
        check(b"a\xff", 9, json!({"hex": "61ff", "bytes": 2}));
    }
}
