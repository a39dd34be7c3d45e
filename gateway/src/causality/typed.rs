//! Converts the resolved value of a key to protobuf: plain values, counters, sets and maps.
//!
//! Updates of these types are in `quorate_proto::changes`.

use bytes::Bytes;
use quorate_proto::v1::{self, typed_value};
use quorate_types::causal::{Field, Reading, VisibleValue};

/// The plain values of a key, the newest first.
pub fn values(key: &Bytes, reading: &Reading) -> Vec<v1::KeyValue> {
    reading.values().into_iter().map(|value| entry(key, value)).collect()
}

fn entry(key: &Bytes, shown: &VisibleValue) -> v1::KeyValue {
    v1::KeyValue {
        key: key.clone(),
        value: shown.value.clone(),
        revision: shown.changed_at.0,
        expires_at: shown.expiry.map_or(0, |expiry| expiry.0),
        dot: shown.dot.to_string(),
        ..v1::KeyValue::default()
    }
}

/// The value of a typed key; `None` if the key is plain or absent.
pub fn value(reading: &Reading) -> Option<v1::TypedValue> {
    let value = match reading {
        Reading::Absent | Reading::Siblings(_) | Reading::Latest { .. } => return None,
        Reading::Counter(sum) => typed_value::Value::Counter(*sum),
        Reading::Set(elements) => typed_value::Value::Set(typed_value::Set {
            elements: elements.iter().cloned().collect(),
        }),
        Reading::Map(fields) => {
            typed_value::Value::Map(typed_value::Map { fields: fields.iter().map(field).collect() })
        }
    };
    Some(v1::TypedValue { value: Some(value) })
}

fn field((name, field_value): (&Bytes, &Field)) -> typed_value::Field {
    let shown = field_value.registers.iter().chain(&field_value.latest);
    typed_value::Field {
        name: name.clone(),
        values: shown.map(|shown_value| shown_value.value.clone()).collect(),
        counter: field_value.counter,
        elements: field_value.set.iter().cloned().collect(),
        fields: field_value.map.iter().map(field).collect(),
    }
}
