//! Rebuilds a document from its settings: each `/` of a name starts a map.
//!
//! A bundle stores scalars without quotes, so `8080` may have been a number or a string. Each setting therefore has a
//! usual reading and another one, between which `violations` chooses.

use std::collections::{BTreeMap, BTreeSet};

use quorate_documents::{Form, Node, Readings, other_reading, to_json_number};
use serde_json::Value;

use crate::budget;
use crate::value::parse_value;

/// Maximum nesting of maps, as in a bundle. The rest of a deeper key is one name.
const DEPTH_MAX: usize = 64;

/// One key and the readings of its value.
pub(crate) struct Setting {
    /// Relative to the schema's prefix, so it includes the layer.
    pub(crate) key: Vec<u8>,
    readings: Readings,
}

impl Setting {
    /// Whether the value only stands for a map without settings: it is empty, null or `{}`.
    fn is_blank(&self) -> bool {
        let is_blank =
            |value: &Value| value.is_null() || value.as_object().is_some_and(|map| map.is_empty());
        is_blank(&self.readings.value) || self.readings.other.as_ref().is_some_and(is_blank)
    }
}

enum Part {
    Setting(Setting),
    Map(Tree),
}

/// A map of settings and further maps.
#[derive(Default)]
pub(crate) struct Tree(BTreeMap<String, Part>);

impl Tree {
    /// Adds a setting. Names must arrive in ascending order. Those in `whole` are not split at their slashes.
    ///
    /// A map takes the place of a setting with the same name. Returns the key of that setting, unless it is blank.
    pub(crate) fn insert(
        &mut self,
        name: &[u8],
        key: &[u8],
        value: &[u8],
        whole: &BTreeSet<String>,
    ) -> Option<Vec<u8>> {
        budget::add_value(key.len());
        let setting = Setting { key: key.to_vec(), readings: readings(key, value) };
        self.insert_at(&String::from_utf8_lossy(name), setting, whole, 1)
    }

    fn insert_at(
        &mut self,
        path: &str,
        setting: Setting,
        whole: &BTreeSet<String>,
        depth: usize,
    ) -> Option<Vec<u8>> {
        if let Some((name, rest)) = split(path, whole).filter(|_| depth < DEPTH_MAX) {
            let part = self.0.entry(name.to_owned()).or_insert_with(|| Part::Map(Tree::default()));
            let mut displaced = None;
            if let Part::Setting(parent) = &*part {
                displaced = (!parent.is_blank()).then(|| parent.key.clone());
                *part = Part::Map(Tree::default());
            }
            if let Part::Map(inner) = part {
                return inner.insert_at(rest, setting, whole, depth + 1).or(displaced);
            }
        }
        self.0.insert(path.to_owned(), Part::Setting(setting));
        None
    }

    /// The document, with the usual or the other reading of every setting.
    pub(crate) fn to_value(&self, is_other: bool) -> Value {
        let member = |(name, part): (&String, &Part)| {
            let value = match part {
                Part::Map(inner) => inner.to_value(is_other),
                Part::Setting(Setting { readings, .. }) => {
                    readings.other.as_ref().filter(|_| is_other).unwrap_or(&readings.value).clone()
                }
            };
            (name.clone(), value)
        };
        Value::Object(self.0.iter().map(member).collect())
    }

    /// The setting that is at a path or contains it, and the number of names that lead to it.
    pub(crate) fn setting_at(&self, path: &[String]) -> Option<(&Setting, usize)> {
        let (name, rest) = path.split_first()?;
        match self.0.get(name)? {
            Part::Setting(setting) => Some((setting, 1)),
            Part::Map(inner) => inner.setting_at(rest).map(|(setting, depth)| (setting, depth + 1)),
        }
    }

    /// Replaces the map at a path by its settings, whose names then contain slashes.
    pub(crate) fn flatten(&mut self, path: &[String]) {
        let Some((name, rest)) = path.split_first() else {
            return;
        };
        let Some(Part::Map(inner)) = self.0.get_mut(name) else {
            return;
        };
        if !rest.is_empty() {
            return inner.flatten(rest);
        }
        let inner = std::mem::take(inner);
        self.0.remove(name);
        self.adopt(name, inner);
    }

    fn adopt(&mut self, parent: &str, tree: Tree) {
        for (name, part) in tree.0 {
            let name = format!("{parent}/{name}");
            match part {
                Part::Map(inner) => self.adopt(&name, inner),
                setting @ Part::Setting(_) => drop(self.0.insert(name, setting)),
            }
        }
    }
}

/// Splits off the name of the first map of a path. `None` if the path is one name.
fn split<'a>(path: &'a str, whole: &BTreeSet<String>) -> Option<(&'a str, &'a str)> {
    let is_start = |name: &&String| {
        path.strip_prefix(name.as_str())
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    budget::charge(whole.len() / 16);
    match whole.iter().rev().find(is_start) {
        Some(name) => Some((&path[..name.len()], path.get(name.len() + 1..)?)),
        None => path.split_once('/').filter(|(name, _)| !name.is_empty()),
    }
}

/// The usual reading is that of a value schema. The other is the text or, for a text, what YAML may make of it.
fn readings(key: &[u8], value: &[u8]) -> Readings {
    let text = String::from_utf8_lossy(value);
    match parse_value(key, value) {
        Ok(parsed) if Form::of_name(key) == Some(Form::Yaml) => parsed,
        Ok(parsed) if !parsed.value.is_string() => {
            Readings { value: parsed.value, other: Some(text.into()) }
        }
        Ok(_) | Err(_) => Readings { other: typed_reading(&text), value: text.into() },
    }
}

fn typed_reading(text: &str) -> Option<Value> {
    if text.is_empty() {
        return Some(Value::Null);
    }
    match other_reading(text) {
        Some(scalar) => Some(Readings::of(&Node::Scalar(scalar)).value),
        None => serde_json::from_str(&to_json_number(text)?).ok(),
    }
}

/// The property names of a schema that contain a slash.
pub(crate) fn names_with_slashes(schema: &Value, names: &mut BTreeSet<String>) {
    match schema {
        Value::Array(items) => items.iter().for_each(|item| names_with_slashes(item, names)),
        Value::Object(members) => {
            let properties = members.get("properties").and_then(Value::as_object);
            let declared = properties.into_iter().flat_map(serde_json::Map::keys);
            names.extend(declared.filter(|name| name.contains('/')).cloned());
            members.values().for_each(|member| names_with_slashes(member, names));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
