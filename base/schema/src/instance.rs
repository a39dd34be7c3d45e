//! A representation of JSON values for the `jsonschema` crate that charges every read to the
//! [`budget`].

use std::borrow::Cow;
use std::collections::BTreeSet;

use jsonschema::JsonType;
use jsonschema::json::{Array, Json, Node, NodeIdentity, Object, SerdeJson, cmp};
use serde_json::{Map, Number, Value};

use crate::budget::{self, Exceeded, charge};

/// Bytes of a string or of memory that one step covers.
pub(crate) const STEP_BYTES: usize = 32;
/// Steps for following a recursive reference, which may add an entry to the validator's cache.
const REFERENCE_STEPS: usize = 8;
/// Approximate size of an error without its paths and copied values.
const ERROR_BYTES: usize = 512;
/// Approximate size of a non-empty map without its entries.
const MAP_BYTES: usize = 256;

/// What a schema adds to the cost of reading a value.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Surcharges {
    /// Maximum size of the parts of the schema that one error copies.
    pub(crate) copied_bytes: usize,
    /// Maximum growth of an error's schema path per level of the value.
    pub(crate) level_bytes: usize,
    /// Whether an error may copy the items of an array.
    pub(crate) copies_items: bool,
    /// Maximum length of a property name that all of `patternProperties` can afford.
    pub(crate) name_max_bytes: usize,
}

/// For property names, which the validator checks without a reference to their object.
const NAME_SURCHARGES: Surcharges =
    Surcharges { copied_bytes: 64 << 10, level_bytes: 0, copies_items: false, name_max_bytes: 0 };

/// The representation.
pub(crate) struct Metered;

/// A part of the value that is checked.
#[derive(Debug)]
pub(crate) struct Instance<'a, T: ?Sized = Value> {
    value: &'a T,
    /// The size of the paths in an error about this part.
    path_bytes: usize,
    surcharges: &'a Surcharges,
}

impl<T: ?Sized> Clone for Instance<'_, T> {
    fn clone(&self) -> Self {
        self.with(self.value)
    }
}

impl<'a> Instance<'a> {
    pub(crate) fn root(value: &'a Value, surcharges: &'a Surcharges) -> Self {
        Instance { value, path_bytes: surcharges.level_bytes, surcharges }
    }

    /// Returns the value without charging for it.
    pub(crate) fn unmetered(&self) -> &'a Value {
        self.value
    }

    fn read(&self) -> &'a Value {
        charge(1);
        self.value
    }
}

impl<'a, T: ?Sized> Instance<'a, T> {
    fn with<U: ?Sized>(&self, value: &'a U) -> Instance<'a, U> {
        Instance { value, path_bytes: self.path_bytes, surcharges: self.surcharges }
    }

    fn child(&self, name: &str, value: &'a Value) -> Instance<'a> {
        charge(1 + name.len() / STEP_BYTES);
        Instance {
            value,
            path_bytes: self.path_bytes + 2 * name.len() + self.surcharges.level_bytes,
            surcharges: self.surcharges,
        }
    }
}

impl Json for Metered {
    type Node<'a> = Instance<'a>;
    type PreparedKey = String;
    type StringBuffer = ();

    const ACYCLIC: bool = true;

    fn prepare_key(key: &str) -> String {
        key.to_owned()
    }

    fn with_string_node<T>((): &mut (), name: &str, check: impl FnOnce(Instance<'_>) -> T) -> T {
        check(Instance::root(&Value::from(name), &NAME_SURCHARGES))
    }
}

impl<'a> Node<'a, Metered> for Instance<'a> {
    type Object = Instance<'a, Map<String, Value>>;
    type Array = Instance<'a, [Value]>;
    type Number = &'a Number;

    fn as_object(&self) -> Option<Self::Object> {
        self.read().as_object().map(|map| self.with(map))
    }

    fn as_array(&self) -> Option<Self::Array> {
        self.read().as_array().map(|items| self.with(&items[..]))
    }

    fn as_string(&self) -> Option<Cow<'a, str>> {
        let text = self.read().as_str()?;
        charge(text.len() / STEP_BYTES);
        Some(Cow::Borrowed(text))
    }

    fn as_number(&self) -> Option<&'a Number> {
        self.read().as_number()
    }

    fn as_boolean(&self) -> Option<bool> {
        self.read().as_bool()
    }

    fn is_null(&self) -> bool {
        self.read().is_null()
    }

    fn json_type(&self) -> JsonType {
        Node::<SerdeJson>::json_type(&self.read())
    }

    fn equals_value(&self, expected: &Value) -> bool {
        charge(memory_bytes(expected) / STEP_BYTES);
        cmp::equal(self.value, expected)
    }

    /// The validator calls this once for each error that it creates.
    fn to_value(&self) -> Cow<'a, Value> {
        let copied_bytes = match self.read() {
            Value::String(text) => text.len(),
            Value::Object(map) => map.keys().map(|name| STEP_BYTES + name.len()).sum(),
            Value::Array(_) if self.surcharges.copies_items => memory_bytes(self.value),
            _ => 0,
        };
        let schema_bytes = self.surcharges.copied_bytes;
        budget::charge_error(ERROR_BYTES + self.path_bytes + schema_bytes + copied_bytes);
        Cow::Borrowed(self.value)
    }

    fn identity(&self) -> Option<NodeIdentity> {
        charge(REFERENCE_STEPS);
        Node::<SerdeJson>::identity(&self.value)
    }
}

impl<'a> Object<'a, Metered> for Instance<'a, Map<String, Value>> {
    type Node = Instance<'a>;
    type MemberName = &'a str;
    type MembersIter = Children<'a, serde_json::map::Iter<'a>>;

    fn len(&self) -> usize {
        self.value.len()
    }

    fn get(&self, name: &String) -> Option<Instance<'a>> {
        charge(1);
        self.value.get(name).map(|value| self.child(name, value))
    }

    fn members(&self) -> Self::MembersIter {
        Children { parent: self.with(&()), children: self.value.iter() }
    }
}

impl<'a> Array<'a, Metered> for Instance<'a, [Value]> {
    type Node = Instance<'a>;
    type ElementsIter = Children<'a, std::slice::Iter<'a, Value>>;

    fn len(&self) -> usize {
        self.value.len()
    }

    fn elements(&self) -> Self::ElementsIter {
        Children { parent: self.with(&()), children: self.value.iter() }
    }

    /// The crate's own implementation takes quadratic time for items whose hashes collide, such as
    /// differently nested empty arrays.
    fn is_unique(&self) -> bool {
        let mut seen = BTreeSet::new();
        self.value.iter().all(|item| {
            let mut encoded = Vec::new();
            encode_canonically(item, &mut encoded);
            seen.insert(encoded)
        })
    }
}

/// An iterator over the members of an object or the items of an array.
pub(crate) struct Children<'a, I> {
    parent: Instance<'a, ()>,
    children: I,
}

impl<'a> Iterator for Children<'a, serde_json::map::Iter<'a>> {
    type Item = (&'a str, Instance<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, value) = self.children.next()?;
        // The validator may match the name against patterns next.
        budget::check_clock();
        if name.len() > self.parent.surcharges.name_max_bytes {
            budget::stop(Exceeded::Pattern);
        }
        Some((name, self.parent.child(name, value)))
    }
}

impl<'a> Iterator for Children<'a, std::slice::Iter<'a, Value>> {
    type Item = Instance<'a>;

    fn next(&mut self) -> Option<Instance<'a>> {
        self.children.next().map(|item| self.parent.child("", item))
    }
}

/// Appends bytes that are equal exactly for values that JSON Schema considers equal.
fn encode_canonically(value: &Value, encoded: &mut Vec<u8>) {
    fn header(kind: u8, length: usize, encoded: &mut Vec<u8>) {
        encoded.push(kind);
        encoded.extend(length.to_le_bytes());
    }
    fn string(text: &str, encoded: &mut Vec<u8>) {
        charge(text.len() / STEP_BYTES);
        header(b's', text.len(), encoded);
        encoded.extend(text.as_bytes());
    }
    charge(2);
    match value {
        Value::Null => encoded.push(b'n'),
        Value::Bool(truth) => encoded.push(if *truth { b't' } else { b'f' }),
        Value::Number(number) => {
            let float = number.as_f64().unwrap_or_default();
            let is_whole = float.fract() == 0.0 && float.abs() < i128::MAX as f64;
            match number.as_i128().or(is_whole.then_some(float as i128)) {
                Some(integer) => encoded.extend([b'i'].into_iter().chain(integer.to_le_bytes())),
                None => encoded.extend([b'd'].into_iter().chain(float.to_le_bytes())),
            }
        }
        Value::String(text) => string(text, encoded),
        Value::Array(items) => {
            header(b'a', items.len(), encoded);
            for item in items {
                encode_canonically(item, encoded);
            }
        }
        Value::Object(map) => {
            header(b'o', map.len(), encoded);
            let mut members: Vec<_> = map.iter().collect();
            members.sort_unstable_by_key(|(name, _)| *name);
            for (name, member) in members {
                string(name, encoded);
                encode_canonically(member, encoded);
            }
        }
    }
}

/// Estimates the memory that a copy of a value takes.
pub(crate) fn memory_bytes(value: &Value) -> usize {
    let heap_bytes = match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(memory_bytes).sum(),
        Value::Object(map) if map.is_empty() => 0,
        Value::Object(map) => {
            let members = map.iter();
            let members =
                members.map(|(name, member)| STEP_BYTES + name.len() + memory_bytes(member));
            MAP_BYTES + members.sum::<usize>()
        }
    };
    STEP_BYTES + heap_bytes
}
