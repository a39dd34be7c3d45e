//! Updates and values of the CRDT types: counters, sets and maps.
//!
//! `updates` sends the updates; the server merges concurrent ones.

use bytes::Bytes;
use quorate_proto::v1::{self, typed_value};

/// A change of a counter, set or map, or of a map's field. Whole keys are put and deleted by
/// [`Client::put`](crate::Client::put) and [`Client::delete`](crate::Client::delete).
pub use quorate_types::causal::Update as Change;

/// The merged value of a key's live writes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TypedValue {
    /// The sum of all increments.
    Counter(i64),
    /// The elements, in byte order.
    Set(Vec<Bytes>),
    /// The fields, in byte order of their names.
    Map(Vec<(Bytes, FieldValue)>),
}

/// The value of a map field, with one merged value for each type that was written to it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldValue {
    /// Plain values; more than one if writes were concurrent.
    pub values: Vec<Bytes>,
    /// The sum of the field's increments. `None` if it was never incremented.
    pub counter: Option<i64>,
    /// Elements of a set, in byte order.
    pub elements: Vec<Bytes>,
    /// Fields of a nested map, in byte order of their names.
    pub fields: Vec<(Bytes, FieldValue)>,
}

/// Returns `None` for a type that this client version does not know.
pub(crate) fn typed_value(wire: v1::TypedValue) -> Option<TypedValue> {
    Some(match wire.value? {
        typed_value::Value::Counter(sum) => TypedValue::Counter(sum),
        typed_value::Value::Set(set) => TypedValue::Set(set.elements),
        typed_value::Value::Map(map) => {
            TypedValue::Map(map.fields.into_iter().map(field).collect())
        }
    })
}

fn field(wire: typed_value::Field) -> (Bytes, FieldValue) {
    let value = FieldValue {
        values: wire.values,
        counter: wire.counter,
        elements: wire.elements,
        fields: wire.fields.into_iter().map(field).collect(),
    };
    (wire.name, value)
}

/// The size of a value's parts in memory, in bytes.
pub(crate) fn bytes(typed: &TypedValue) -> usize {
    match typed {
        TypedValue::Counter(_) => 0,
        TypedValue::Set(elements) => list_bytes(elements),
        TypedValue::Map(fields) => fields.iter().map(field_bytes).sum(),
    }
}

fn list_bytes(list: &[Bytes]) -> usize {
    size_of_val(list) + list.iter().map(Bytes::len).sum::<usize>()
}

fn field_bytes(field: &(Bytes, FieldValue)) -> usize {
    let (name, FieldValue { values, elements, fields, .. }) = field;
    let nested: usize = fields.iter().map(field_bytes).sum();
    size_of_val(field) + name.len() + list_bytes(values) + list_bytes(elements) + nested
}
