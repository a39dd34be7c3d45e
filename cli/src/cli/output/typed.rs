//! Counters, sets and maps as commands show them: text for people. Their JSON is in `value_json`.
//!
//! The commands that modify them are in `update`.

use bytes::Bytes;
use quorate_client::{FieldValue, TypedValue};

/// Indentation of a nested map field in text output.
const INDENT: &[u8] = b"  ";

/// Formats a counter as a number, a set as one element per line, and a map as an indented tree. Bytes are not
/// escaped, and every line ends with a newline.
pub(in crate::cli) fn text(typed: &TypedValue) -> Vec<u8> {
    let mut text = Vec::new();
    match typed {
        TypedValue::Counter(sum) => line(&mut text, 0, &[sum.to_string().as_bytes()]),
        TypedValue::Set(elements) => {
            for element in elements {
                line(&mut text, 0, &[element]);
            }
        }
        TypedValue::Map(fields) => tree(&mut text, 0, fields),
    }
    text
}

fn tree(text: &mut Vec<u8>, depth: usize, fields: &[(Bytes, FieldValue)]) {
    for (name, field) in fields {
        for value in &field.values {
            line(text, depth, &[name, b": ", value]);
        }
        if let Some(sum) = field.counter {
            line(text, depth, &[name, b": ", sum.to_string().as_bytes()]);
        }
        if !(field.elements.is_empty() && field.fields.is_empty()) {
            line(text, depth, &[name, b":"]);
        }
        for element in &field.elements {
            line(text, depth + 1, &[b"- ", element]);
        }
        tree(text, depth + 1, &field.fields);
    }
}

fn line(text: &mut Vec<u8>, depth: usize, parts: &[&[u8]]) {
    text.extend(std::iter::repeat_n(INDENT, depth).flatten());
    for part in parts {
        text.extend_from_slice(part);
    }
    text.push(b'\n');
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, Value, json};

    use super::*;
    use crate::value_json::put_typed;

    fn check(typed: &TypedValue, expected_text: &[u8], expected_json: Value) {
        assert_eq!(text(typed), expected_text);
        let mut object = Map::new();
        put_typed(&mut object, typed);
        assert_eq!(Value::Object(object), expected_json);
    }

    #[test]
    fn formats_counters_and_sets() {
        check(&TypedValue::Counter(-3), b"-3\n", json!({"counter": -3}));
        check(&TypedValue::Set(vec![]), b"", json!({"set": []}));
        check(
            &TypedValue::Set(vec!["a".into(), Bytes::from_static(b"\xff")]),
            b"a\n\xff\n",
            json!({"set": ["a"], "set_base64": ["/w=="]}),
        );
    }

    #[test]
    fn maps_are_trees() {
        let inner = FieldValue {
            elements: vec!["x".into()],
            fields: vec![("deep".into(), FieldValue { counter: Some(2), ..FieldValue::default() })],
            ..FieldValue::default()
        };
        let title =
            FieldValue { values: vec!["one".into(), "two".into()], ..FieldValue::default() };
        check(
            &TypedValue::Map(vec![("inner".into(), inner), ("title".into(), title)]),
            b"inner:\n  - x\n  deep: 2\ntitle: one\ntitle: two\n",
            json!({"map": {
                "inner": {"set": ["x"], "map": {"deep": {"counter": 2}}},
                "title": {"value": "one", "siblings": [{"value": "two"}]},
            }}),
        );
    }
}
