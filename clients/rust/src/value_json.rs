//! Keys and values as JSON fields. Commands, import, export and the HTTP API share this format.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::{Entry, FieldValue, TypedValue};

/// Inserts bytes into an object: as `name` if they are UTF-8, otherwise as `name_base64`.
pub fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), Value::from(text)),
        Err(_) => object.insert(format!("{name}_base64"), Value::from(STANDARD.encode(bytes))),
    };
}

/// Inserts a typed value into an object as `counter`, `set` or `map`. Elements and fields that are not UTF-8
/// go in `set_base64` and `map_base64`.
pub fn put_typed(object: &mut Map<String, Value>, typed: &TypedValue) {
    match typed {
        TypedValue::Counter(sum) => {
            object.insert("counter".to_owned(), json!(sum));
        }
        TypedValue::Set(elements) => put_set(object, elements),
        TypedValue::Map(fields) => put_map(object, fields),
    }
}

/// A typed value as one line of JSON, such as `{"set":["a","b"]}`.
pub fn typed_text(typed: &TypedValue) -> String {
    let mut object = Map::new();
    put_typed(&mut object, typed);
    Value::Object(object).to_string()
}

/// Inserts what an entry holds: `value`, or `set` or `map`. A counter has both `counter` and its sum as `value`.
pub fn put_contents(object: &mut Map<String, Value>, entry: &Entry) {
    match &entry.typed {
        None => put_bytes(object, "value", &entry.value),
        Some(TypedValue::Counter(sum)) => put_bytes(object, "value", sum.to_string().as_bytes()),
        Some(TypedValue::Set(_) | TypedValue::Map(_)) => {}
    }
    if let Some(typed) = &entry.typed {
        put_typed(object, typed);
    }
}

fn put_set(object: &mut Map<String, Value>, elements: &[Bytes]) {
    let (texts, others): (Vec<_>, Vec<_>) = elements
        .iter()
        .map(|element| std::str::from_utf8(element).map_err(|_| STANDARD.encode(element)))
        .partition(Result::is_ok);
    let texts: Vec<&str> = texts.into_iter().filter_map(Result::ok).collect();
    let others: Vec<String> = others.into_iter().filter_map(Result::err).collect();
    object.insert("set".to_owned(), json!(texts));
    if !others.is_empty() {
        object.insert("set_base64".to_owned(), json!(others));
    }
}

fn put_map(object: &mut Map<String, Value>, fields: &[(Bytes, FieldValue)]) {
    let mut texts = Map::new();
    let mut others = Map::new();
    for (name, value) in fields {
        let value = Value::Object(field(value));
        match std::str::from_utf8(name) {
            Ok(name) => texts.insert(name.to_owned(), value),
            Err(_) => others.insert(STANDARD.encode(name), value),
        };
    }
    object.insert("map".to_owned(), Value::Object(texts));
    if !others.is_empty() {
        object.insert("map_base64".to_owned(), Value::Object(others));
    }
}

fn field(field: &FieldValue) -> Map<String, Value> {
    let mut object = Map::new();
    let mut values = field.values.iter();
    if let Some(first) = values.next() {
        put_bytes(&mut object, "value", first);
    }
    let siblings: Vec<Value> = values
        .map(|value| {
            let mut sibling = Map::new();
            put_bytes(&mut sibling, "value", value);
            Value::Object(sibling)
        })
        .collect();
    if !siblings.is_empty() {
        object.insert("siblings".to_owned(), Value::Array(siblings));
    }
    if let Some(sum) = field.counter {
        object.insert("counter".to_owned(), json!(sum));
    }
    if !field.elements.is_empty() {
        put_set(&mut object, &field.elements);
    }
    if !field.fields.is_empty() {
        put_map(&mut object, &field.fields);
    }
    object
}
