//! Converts JSON to cells without rounding integers, and compares JSON by meaning.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::number;
use crate::value::Cell;

/// Maximum nesting of JSON values that are compared.
const DEPTH_MAX: usize = 64;

/// Converts valid JSON as `->>` does. An integer outside the range of `i64` becomes text.
pub(crate) fn scalar(json: &str) -> Cell {
    match json.as_bytes().first() {
        None | Some(b'n') => Cell::Null,
        Some(b't' | b'f') => Cell::Integer((json == "true").into()),
        // A string with an unpaired surrogate cannot be decoded, so it is kept as written.
        Some(b'"') => serde_json::from_str(json).map_or_else(|_| json.into(), Cell::Text),
        _ if number::is_long_integer(json) => json.into(),
        _ => json
            .parse()
            .map(Cell::Integer)
            .or_else(|_| json.parse().map(Cell::Real))
            .unwrap_or_else(|_| json.into()),
    }
}

/// The first integer in a document that is outside the range of `i64`.
pub(crate) fn find_long_integer(json: &str) -> Option<&str> {
    let (mut in_string, mut is_escaped) = (false, false);
    let mut words = json.split(|c: char| {
        in_string ^= c == '"' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        in_string || c.is_whitespace() || "[]{}:,".contains(c)
    });
    words.find(|word| number::is_long_integer(word))
}

/// A spelling that is equal for equal values. Returns `None` for invalid or too deeply nested JSON.
pub(crate) fn canonical(json: &str) -> Option<String> {
    respell(serde_json::from_str(json).ok()?, DEPTH_MAX)
}

fn respell(json: &RawValue, depth_left: usize) -> Option<String> {
    let (json, inner) = (json.get(), |json| respell(json, depth_left.checked_sub(1)?));
    Some(match json.as_bytes().first()? {
        b'[' => {
            let elements: Vec<&RawValue> = serde_json::from_str(json).ok()?;
            format!("[{}]", elements.into_iter().map(inner).collect::<Option<Vec<_>>>()?.join(","))
        }
        b'{' => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
            let member = |(name, json)| {
                Some(format!("{}:{}", serde_json::Value::String(name), inner(json)?))
            };
            format!(
                "{{{}}}",
                members.into_iter().map(member).collect::<Option<Vec<_>>>()?.join(",")
            )
        }
        b'"' => serde_json::from_str::<serde_json::Value>(json).ok()?.to_string(),
        _ => match number::parse(json) {
            Some(Cell::Real(real)) => (real + 0.0).to_string(),
            other => other.map_or_else(|| json.to_owned(), |it| it.to_string()),
        },
    })
}
