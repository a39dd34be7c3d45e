//! Converts a document to `serde_json` values for schema validation, including the alternative interpretation
//! of scalars on which YAML parsers disagree.

use serde_json::{Number, Value};

use crate::number;
use crate::tree::{Kind, Node, Scalar};
use crate::yaml::other_reading;

/// A document and the alternative interpretation of its ambiguous scalars.
#[derive(Clone, Debug, PartialEq)]
pub struct Readings {
    /// The document. Numbers that do not fit in 64 bits are rounded.
    pub value: Value,
    /// The same document with the other reading of every ambiguous scalar, if it has any.
    pub other: Option<Value>,
}

impl Readings {
    /// Converts a document, ignoring custom tags.
    pub fn of(document: &Node) -> Readings {
        let alternative_or_default =
            |scalar: &Scalar| other(scalar).unwrap_or_else(|| default_reading(scalar));
        Readings {
            value: value(document, default_reading),
            other: is_ambiguous(document).then(|| value(document, alternative_or_default)),
        }
    }
}

fn value(node: &Node, read: fn(&Scalar) -> Value) -> Value {
    match node {
        Node::Tagged(tagged) => value(&tagged.node, read),
        Node::List(list) => list.iter().map(|node| value(node, read)).collect(),
        Node::Map(map) => {
            let entries = map.iter();
            let entries = entries.map(|(name, node)| (name.clone(), value(node, read)));
            Value::Object(entries.collect())
        }
        Node::Scalar(scalar) => read(scalar),
    }
}

fn is_ambiguous(node: &Node) -> bool {
    match node {
        Node::Tagged(tagged) => is_ambiguous(&tagged.node),
        Node::List(list) => list.iter().any(is_ambiguous),
        Node::Map(map) => map.values().any(is_ambiguous),
        Node::Scalar(scalar) => other(scalar).is_some(),
    }
}

fn default_reading(scalar: &Scalar) -> Value {
    match scalar.kind {
        Kind::Null => Value::Null,
        Kind::Truth => Value::Bool(scalar.text == "true"),
        Kind::Number => number(&scalar.text),
        Kind::Text | Kind::Open | Kind::Time => Value::from(scalar.text.as_str()),
    }
}

/// The alternative interpretation of an ambiguous plain YAML scalar.
fn other(scalar: &Scalar) -> Option<Value> {
    match scalar.kind {
        Kind::Open => other_reading(&scalar.text).map(|other| default_reading(&other)),
        // `12e7` is a string in YAML 1.1.
        Kind::Number if scalar.is_plain() && !scalar.text.starts_with("0x") => {
            let has_exponent = scalar.text.contains(['e', 'E']);
            has_exponent.then(|| Value::from(scalar.text.as_str()))
        }
        Kind::Null | Kind::Truth | Kind::Number | Kind::Text | Kind::Time => None,
    }
}

fn number(text: &str) -> Value {
    let Some(json) = number::to_json(text) else {
        return Value::from(text);
    };
    let saturated = || {
        if json.starts_with('-') { f64::MIN } else { f64::MAX }
    };
    let number = serde_json::from_str::<Number>(&json).ok();
    number.map_or_else(|| Value::from(saturated()), Value::Number)
}
