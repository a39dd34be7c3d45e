//! Converts documents (YAML, TOML, JSON) to keys and values, and back.
//!
//! Nested maps become paths: `db: {host: x}` is `db/host`. Names are not escaped, even if they contain `/`.
//! Scalars are stored as written, without quotes.
//! Lists and empty maps are stored as one line of JSON. All functions are pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_documents::{DocumentError, Form, Kind, Map, Node, Tagged, line, parse};
use thiserror::Error;

/// Maximum nesting depth of maps. Deeper documents are rejected.
const DEPTH_MAX: usize = 64;

/// An error converting between a document and keys.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum BundleError {
    /// The document does not parse.
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// The top level is not a map.
    #[error("expected a map at the top level, found {found}")]
    NotAMap {
        /// The kind of node found instead.
        found: &'static str,
    },
    /// Two entries produce the same key.
    #[error("two values for the key {key:?}")]
    DuplicateKey {
        key: String,
        /// The nested names of the second entry.
        path: Vec<String>,
    },
    /// A name that cannot be part of a key.
    #[error("invalid name under {parent:?}: {problem}")]
    Name {
        /// The path of the enclosing map.
        parent: String,
        /// The reason why the name is invalid.
        problem: &'static str,
    },
    /// A tagged list or map, which a value cannot represent.
    #[error("line {line}: the tag {tag} on {found} is not supported")]
    Tag {
        /// The line number, starting at 1.
        line: u64,
        tag: String,
        /// The kind of the tagged node.
        found: &'static str,
    },
    /// A key is both a value and a map.
    #[error("the key {key:?} is a value and also the parent of other keys")]
    ValueAndMap { key: String },
}

/// Flattens a document into keys and values.
///
/// # Errors
///
/// Any [`BundleError`] except [`BundleError::Document`].
pub fn flatten(document: &Node) -> Result<BTreeMap<String, Bytes>, BundleError> {
    let Node::Map(map) = document else {
        return Err(BundleError::NotAMap { found: document.kind() });
    };
    let mut keys = BTreeMap::new();
    flatten_map(map, "", &mut Vec::new(), &mut keys)?;
    Ok(keys)
}

fn flatten_map(
    map: &Map,
    parent: &str,
    path: &mut Vec<String>,
    keys: &mut BTreeMap<String, Bytes>,
) -> Result<(), BundleError> {
    for (name, value) in map {
        let problem = if name.is_empty() && parent.is_empty() {
            Some("the name is empty")
        } else if path.len() == DEPTH_MAX {
            Some("the name is nested too deeply")
        } else {
            None
        };
        if let Some(problem) = problem {
            return Err(BundleError::Name { parent: parent.to_owned(), problem });
        }
        let key = format!("{parent}{name}");
        path.push(name.clone());
        match value {
            Node::Map(inner) if !inner.is_empty() => {
                flatten_map(inner, &format!("{key}/"), path, keys)?;
            }
            value => {
                if keys.insert(key.clone(), serialize_value(value)?.into()).is_some() {
                    return Err(BundleError::DuplicateKey { key, path: path.clone() });
                }
            }
        }
        path.pop();
    }
    Ok(())
}

/// Serializes a node as a key's value.
fn serialize_value(node: &Node) -> Result<String, BundleError> {
    check_tags(node)?;
    Ok(match node {
        Node::Scalar(scalar) => scalar.text.clone(),
        Node::Tagged(tagged) => match &tagged.node {
            Node::Scalar(scalar) => format!("{} {}", tagged.tag, scalar.text).trim_end().to_owned(),
            Node::List(_) | Node::Map(_) | Node::Tagged(_) => line(node),
        },
        Node::List(_) | Node::Map(_) => line(node),
    })
}

fn check_tags(node: &Node) -> Result<(), BundleError> {
    match node {
        Node::Scalar(_) => Ok(()),
        Node::List(list) => list.iter().try_for_each(check_tags),
        Node::Map(map) => map.values().try_for_each(check_tags),
        Node::Tagged(tagged) => match tagged.node {
            Node::Scalar(_) => Ok(()),
            Node::List(_) | Node::Map(_) | Node::Tagged(_) => Err(BundleError::Tag {
                line: tagged.line,
                tag: tagged.tag.clone(),
                found: tagged.node.kind(),
            }),
        },
    }
}

/// Builds a document from keys. `source` is the document that they came from, if known: its remaining entries
/// keep their position and form, whatever characters their names contain. For other keys, each `/` starts a
/// map, and values that parse as a number, boolean, list or map get that type.
///
/// # Errors
///
/// [`BundleError::ValueAndMap`], or [`BundleError::Name`] if a key or value is not UTF-8.
pub fn nest<'a>(
    keys: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>,
    source: Option<&Node>,
) -> Result<Node, BundleError> {
    let mut values = BTreeMap::new();
    for (key, value) in keys {
        let not_utf8 = || BundleError::Name {
            parent: key.escape_ascii().to_string(),
            problem: "the key or its value is not valid UTF-8",
        };
        let key = std::str::from_utf8(key).map_err(|_| not_utf8())?;
        values.insert(key, std::str::from_utf8(value).map_err(|_| not_utf8())?);
    }
    let mut document = match source.and_then(Node::as_map) {
        Some(source) => retain_entries(source, "", &mut values),
        None => Map::new(),
    };
    for (key, text) in values {
        if !insert_nested(&mut document, key, infer_type(text), 0) {
            return Err(BundleError::ValueAndMap { key: key.to_owned() });
        }
    }
    Ok(Node::Map(document))
}

/// Inserts a value at a path. From a segment that cannot be a map, the rest of the path is one name. Returns
/// false if that name is taken.
fn insert_nested(map: &mut Map, path: &str, value: Node, depth: usize) -> bool {
    if let Some((name, rest)) = path.split_once('/')
        && !name.is_empty()
        && depth + 1 < DEPTH_MAX
    {
        let is_new = !map.contains_key(name);
        // An existing empty map is the value of a key.
        if let Node::Map(inner) =
            map.entry(name.to_owned()).or_insert_with(|| Node::Map(Map::new()))
            && (is_new || !inner.is_empty())
        {
            return insert_nested(inner, rest, value, depth + 1);
        }
    }
    map.insert(path.to_owned(), value).is_none()
}

/// Returns the entries of `source` that still have a value, and removes those from `values`.
fn retain_entries(source: &Map, parent: &str, values: &mut BTreeMap<&str, &str>) -> Map {
    let mut map = Map::new();
    for (name, node) in source {
        let key = format!("{parent}{name}");
        let retained = match node {
            Node::Map(inner) if !inner.is_empty() => {
                let inner = retain_entries(inner, &format!("{key}/"), values);
                (!inner.is_empty()).then_some(Node::Map(inner))
            }
            node => values.remove(key.as_str()).map(|value| {
                if serialize_value(node).is_ok_and(|same| same == value) {
                    node.clone()
                } else {
                    replace_value(node, value)
                }
            }),
        };
        if let Some(retained) = retained {
            map.insert(name.clone(), retained);
        }
    }
    map
}

/// Replaces a node's value, keeping its type or tag if the new value can have it. A string stays a string.
fn replace_value(node: &Node, value: &str) -> Node {
    // A scalar of another type than text that is stored exactly as `value`.
    let typed = |parsed: Option<Node>| {
        parsed.filter(
            |node| matches!(node, Node::Scalar(it) if it.kind != Kind::Text && it.text == value),
        )
    };
    let same_type = match node {
        Node::Scalar(scalar) => match scalar.kind {
            Kind::Text if !scalar.is_omitted() => Some(Node::text(value)),
            Kind::Time => {
                let document = parse(&format!("v = {value}"), Form::Toml).ok();
                typed(document.and_then(|it| it.as_map()?.get("v").cloned()))
            }
            Kind::Number | Kind::Open | Kind::Truth => typed(parse(value, Form::Yaml).ok()),
            Kind::Text | Kind::Null => None,
        },
        Node::Tagged(tagged) => {
            let text = value.strip_prefix(&tagged.tag).and_then(|rest| rest.strip_prefix(' '));
            let text = text.filter(|text| !text.is_empty() && *text == text.trim_end());
            text.map(|text| {
                Node::Tagged(Tagged { node: Node::text(text), ..(**tagged).clone() }.into())
            })
        }
        Node::List(_) => parse(value, Form::Json).ok().filter(|it| matches!(it, Node::List(_))),
        Node::Map(_) => None,
    };
    same_type.unwrap_or_else(|| infer_type(value))
}

/// Infers a value's type: a number, boolean, list or map if it parses as one, otherwise a string.
pub fn infer_type(text: &str) -> Node {
    let parsed = parse(text, Form::Json).ok();
    let same = parsed.filter(|node| match node {
        // `1.10` is a version, not a number.
        Node::Scalar(scalar) => match scalar.kind {
            Kind::Number => is_canonical_number(text),
            Kind::Null | Kind::Truth => scalar.text == text,
            Kind::Text | Kind::Open | Kind::Time => false,
        },
        // Only if the value round-trips exactly.
        node => line(node) == text,
    });
    same.unwrap_or_else(|| Node::text(text))
}

/// Whether a number is in canonical form.
fn is_canonical_number(text: &str) -> bool {
    let is_integer = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    let round_trips = || {
        let number = serde_json::from_str::<serde_json::Number>(text);
        number.is_ok_and(|number| text == format!("{number}"))
    };
    text != "-0" && (is_integer || round_trips())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn keys(text: &str, form: Form) -> String {
        let document = parse(text, form).map_err(BundleError::from);
        let keys = document.and_then(|document| flatten(&document));
        match keys {
            Ok(keys) => {
                let shown = keys
                    .iter()
                    .map(|(key, value)| format!("{key}={}", std::str::from_utf8(value).unwrap()));
                shown.collect::<Vec<_>>().join(";")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_three_forms_give_the_same_keys() {
        let expected = r#"db/host=h;db/port=5432;list=[1,"a"];none={};on=true;v=1.10"#;
        let yaml = "db:\n  host: h\n  port: 5432\nlist: [1, a]\non: true\nnone: {}\nv: '1.10'\n";
        let toml = "list=[1,\"a\"]\non=true\nv='1.10'\n[db]\nhost='h'\nport=5432\n[none]\n";
        let json =
            r#"{"db":{"host":"h","port":5432},"list":[1,"a"],"on":true,"none":{},"v":"1.10"}"#;
        assert_eq!(keys(yaml, Form::Yaml), expected);
        assert_eq!(keys(toml, Form::Toml), expected);
        assert_eq!(keys(json, Form::Json), expected);
    }

    #[test]
    fn invalid_bundles_are_rejected() {
        for (text, expected) in [
            ("[1]", "expected a map at the top level, found a list"),
            ("5", "expected a map at the top level, found a number"),
            (r#"{"a/b": 1, "a": {"b": 2}}"#, "two values for the key \"a/b\""),
            (r#"{"": 1}"#, "invalid name under \"\""),
        ] {
            let found = keys(text, Form::Json);
            assert!(found.starts_with(expected), "{text}: {found}");
        }
    }

    fn bundle(text: &str, form: Form) -> BTreeMap<Bytes, Bytes> {
        let keys = flatten(&parse(text, form).unwrap()).unwrap();
        keys.into_iter().map(|(key, value)| (key.into(), value)).collect()
    }

    #[test]
    fn plain_scalars_are_kept_as_they_were_written() {
        let yaml = "zip: 01234\nmode: 0640\nland: NO\nsha: 12e7\nversion: 3.10\nphone: +4930123\n\
                    build: 2024_01\nhex: 0x1F\nbig: 100000000000000000001\npassword: !secret db\n\
                    on: True\nnone: ~\nlist: [01234, 1.20]\n";
        assert_eq!(
            keys(yaml, Form::Yaml),
            "big=100000000000000000001;build=2024_01;hex=0x1F;land=NO;list=[\"01234\",1.20];mode=0640;\
             none=null;on=true;password=!secret db;phone=+4930123;sha=12e7;version=3.10;zip=01234"
        );
        assert_eq!(
            keys("day = 2024-02-29\nlimit = 10_000\nv = 1.20\n", Form::Toml),
            "day=2024-02-29;limit=10000;v=1.20"
        );
        assert_eq!(
            keys("a: 1\nb: !Ref [x]\n", Form::Yaml),
            "line 2: the tag !Ref on a list is not supported"
        );
    }

    #[test]
    fn documents_round_trip() {
        let text = r#"{"a":{"b":"x","c":[1,{"d":null}]},"e":1.5,"f":"1.10","g":{},"h":[100000000000000000001]}"#;
        let document = parse(text, Form::Json).unwrap();
        assert_eq!(nest(&bundle(text, Form::Json), None).unwrap(), document);
    }

    #[test]
    fn names_with_slashes_round_trip() {
        let text = r#"{"a":1,"a/b":2,"routes":{"/":"x","/api":"y","/api/v1":"z"}}"#;
        assert_eq!(keys(text, Form::Json), "a=1;a/b=2;routes//=x;routes//api=y;routes//api/v1=z");
        assert_eq!(line(&nest(&bundle(text, Form::Json), None).unwrap()), text);
    }

    #[test]
    fn a_changed_value_keeps_its_type_and_tag() {
        let source = parse("v: 1.10\nmode: 0640\nkey: !secret a\nn: 1\n", Form::Yaml).unwrap();
        let changed = "v: 1.20\nmode: 0644\nkey: !secret b\nn: many\n";
        let document = nest(&bundle(changed, Form::Yaml), Some(&source)).unwrap();
        assert_eq!(document, parse(changed, Form::Yaml).unwrap());

        let source = parse("hosts: [a, b]\n", Form::Yaml).unwrap();
        let spaced = BTreeMap::from([(Bytes::from("hosts"), Bytes::from(r#"["a", "c"]"#))]);
        assert_eq!(line(&nest(&spaced, Some(&source)).unwrap()), r#"{"hosts":["a","c"]}"#);
    }

    #[test]
    fn nest_preserves_source_structure() {
        let text =
            r#"{"notes":{"team.example/owner":"ann","port":"5"},"v":1.10,"gone":1,"a/b/c":"x"}"#;
        let source = parse(text, Form::Json).unwrap();
        let mut keys = bundle(text, Form::Json);
        assert_eq!(nest(&keys, Some(&source)).unwrap(), source);
        keys.remove(&b"gone"[..]);
        keys.insert("notes/port".into(), "6".into());
        keys.insert("notes/new/one".into(), "7".into());
        let expected = r#"{"a/b/c":"x","notes":{"new":{"one":7},"port":"6","team.example/owner":"ann"},"v":1.10}"#;
        assert_eq!(line(&nest(&keys, Some(&source)).unwrap()), expected);
    }
}
