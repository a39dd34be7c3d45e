//! Document schemas: a schema for all settings under a prefix together, or for each of several layer stacks.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use serde_json::value::RawValue;

use crate::compiled::Compiled;
use crate::tree::Tree;
use crate::violations::{Violation, find_violations};

/// Maximum number of layer stacks of one schema.
const STACKS_MAX: usize = 64;
/// Maximum number of layers in one stack.
const STACK_LAYERS_MAX: usize = 16;
/// Maximum number of keys, and of bytes of keys and values, that one check reads.
pub const DOCUMENT_KEYS_MAX: usize = 100_000;
/// See [`DOCUMENT_KEYS_MAX`].
pub const DOCUMENT_MAX_BYTES: usize = 32 << 20;

/// Plain values, by their keys relative to the schema's prefix.
pub type Settings<'a> = BTreeMap<&'a [u8], &'a [u8]>;

/// The layers that are merged into one document. Without layers, the document is the whole prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stack {
    /// The directory of each layer, with its last slash, lowest precedence first. One empty string: no layers.
    directories: Vec<String>,
}

impl Stack {
    /// The prefixes of the stack's keys, relative to the schema's prefix, lowest precedence first.
    pub fn directories(&self) -> &[String] {
        &self.directories
    }

    /// The layers as `--layers` takes them. Empty if the document is the whole prefix.
    pub fn name(&self) -> String {
        let layers = self.directories.iter().map(|directory| directory.trim_end_matches('/'));
        layers.collect::<Vec<_>>().join(",")
    }

    /// Whether a key, relative to the schema's prefix, is a setting of one of the layers.
    pub fn contains(&self, key: &[u8]) -> bool {
        let is_below = |it: &String| key.len() > it.len() && key.starts_with(it.as_bytes());
        self.directories.iter().any(is_below)
    }

    /// The directories of the layers that have no setting.
    pub fn empty_layers(&self, settings: &Settings<'_>) -> Vec<&str> {
        let directories = self.directories.iter().map(String::as_str);
        directories.filter(|directory| layer(settings, directory).next().is_none()).collect()
    }

    /// How the merged layers violate a schema. Must run inside [`attempt`](crate::budget::attempt).
    ///
    /// Readers get both the value of a key and the settings beneath it. Such a key is therefore checked as a map, and
    /// then with its own value, unless that is blank.
    pub fn violations(&self, schema: &Compiled, settings: &Settings<'_>) -> Vec<Violation> {
        crate::budget::require_full();
        let mut merged = Merged::new();
        for directory in &self.directories {
            let entries = layer(settings, directory);
            merged.extend(entries.map(|(key, value)| (&key[directory.len()..], (key, value))));
        }
        let (mut violations, mut displaced) = check_merged(schema, &merged);
        while remove_beneath(&mut merged, &displaced) {
            let (mut found, still_displaced) = check_merged(schema, &merged);
            found.retain(|it| it.key.as_ref().is_some_and(|key| displaced.contains(key)));
            violations.append(&mut found);
            displaced = still_displaced;
        }
        violations
    }
}

/// The key and the value of each setting of a stack, by its name within the layer.
type Merged<'a> = BTreeMap<&'a [u8], (&'a [u8], &'a [u8])>;

/// The violations of a document, and the keys whose values were not checked because a map took their place.
fn check_merged(schema: &Compiled, merged: &Merged<'_>) -> (Vec<Violation>, BTreeSet<Vec<u8>>) {
    let (mut tree, mut displaced) = (Tree::default(), BTreeSet::new());
    for (name, (key, value)) in merged {
        displaced.extend(tree.insert(name, key, value, &schema.names_with_slashes));
    }
    (find_violations(schema, tree), displaced)
}

/// Removes the settings beneath the `displaced` keys, except those keys themselves. Returns whether there were any.
fn remove_beneath(merged: &mut Merged<'_>, displaced: &BTreeSet<Vec<u8>>) -> bool {
    let mut parents: BTreeSet<&[u8]> = BTreeSet::new();
    for (&name, &(key, _)) in merged.iter() {
        if displaced.contains(key) {
            parents.insert(name);
        }
    }
    if parents.is_empty() {
        return false;
    }
    let count = merged.len();
    merged.retain(|&name, _| {
        let is_parent_end = |end: usize| name[end] == b'/' && parents.contains(&name[..end]);
        parents.contains(name) || !(0..name.len()).any(is_parent_end)
    });
    merged.len() < count
}

/// The settings in one directory.
fn layer<'a>(
    settings: &Settings<'a>,
    directory: &str,
) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let directory = directory.as_bytes();
    let bounds = (std::ops::Bound::Excluded(directory), std::ops::Bound::Unbounded);
    let following = settings.range::<[u8], _>(bounds).map(|(key, value)| (*key, *value));
    following.take_while(move |(key, _)| key.starts_with(directory))
}

/// A document schema, as it is stored in a keyspace's `schemas` option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentSchema {
    /// The names of the layers of each stack. Empty: the document is the whole prefix.
    pub layers: Vec<Vec<String>>,
    /// The JSON Schema.
    pub schema: String,
}

impl DocumentSchema {
    /// The stored form: `{"layers": [[LAYER, …], …], "schema": SCHEMA}`.
    pub fn encode(&self) -> String {
        format!(r#"{{"layers":{},"schema":{}}}"#, json!(self.layers), self.schema)
    }

    /// Parses the stored form, but not the JSON Schema in it.
    ///
    /// # Errors
    ///
    /// A message for the user: the text has another form, or its layers are invalid.
    pub fn decode(text: &str) -> Result<DocumentSchema, String> {
        let malformed = || r#"expected {"layers": [[LAYER, …], …], "schema": SCHEMA}"#.to_owned();
        let mut fields: BTreeMap<String, &RawValue> =
            serde_json::from_str(text).map_err(|_| malformed())?;
        let layers = fields.remove("layers").map_or("[]", RawValue::get);
        let layers: Vec<Vec<String>> = serde_json::from_str(layers).map_err(|_| malformed())?;
        let schema = fields.remove("schema").filter(|_| fields.is_empty()).ok_or_else(malformed)?;
        if layers.len() > STACKS_MAX {
            return Err(format!("{} layer stacks exceed the limit of {STACKS_MAX}", layers.len()));
        }
        if layers.iter().any(|stack| !(1..=STACK_LAYERS_MAX).contains(&stack.len())) {
            return Err(format!("a stack must have 1 to {STACK_LAYERS_MAX} layers"));
        }
        if layers.iter().flatten().any(|name| name.is_empty() || name.starts_with('/')) {
            return Err("the name of a layer must not be empty or start with `/`".to_owned());
        }
        Ok(DocumentSchema { layers, schema: schema.get().to_owned() })
    }

    /// The documents that must match the schema; at least one.
    pub fn stacks(&self) -> Vec<Stack> {
        if self.layers.is_empty() {
            return vec![Stack { directories: vec![String::new()] }];
        }
        let directory = |name: &String| format!("{}/", name.trim_end_matches('/'));
        let stack =
            |names: &Vec<String>| Stack { directories: names.iter().map(directory).collect() };
        self.layers.iter().map(stack).collect()
    }
}
