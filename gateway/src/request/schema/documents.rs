//! Which document schemas a write affects, and whether its result matches them. No I/O.
//!
//! A document schema is an entry of the keyspace's `schemas` option under a reserved prefix, like a secret mark.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_proto::v1;
use quorate_schema::{DocumentSchema, Settings, Stack, Violation, budget};
use quorate_types::config_keys::{DOCUMENT_SCHEMA_PREFIX, VIOLATING_KEY_METADATA};
use quorate_types::{Api, KeyspaceOptions, Mode, RESERVED_PREFIX, Reason};

use super::Checker;
use crate::request::errors::GatewayError;
use crate::request::errors::text::truncate_message;
use crate::request::secret_marks::is_secret;

/// Maximum number of violations that an error lists.
const VIOLATIONS_LISTED_MAX: usize = 3;

/// New values by full key. `None` deletes the key.
pub(crate) type Writes = BTreeMap<Bytes, Option<Bytes>>;

/// The prefixes of a keyspace's document schemas, with their stored forms.
pub fn document_schemas(options: &KeyspaceOptions) -> impl Iterator<Item = (&str, &str)> {
    let schemas = options.schemas.iter();
    schemas.filter_map(|(name, text)| Some((name.strip_prefix(DOCUMENT_SCHEMA_PREFIX)?, &text[..])))
}

/// Rejects options under which a document could change without a check.
pub(super) fn check_options(options: &KeyspaceOptions) -> Result<(), GatewayError> {
    let problem = if document_schemas(options).next().is_none() {
        return Ok(());
    } else if options.api != Api::Quorate || options.mode == Mode::Eventual {
        "only strong and mixed keyspaces with the native API can have document schemas"
    } else if options.ttl_default.is_some() {
        "a keyspace cannot have both a document schema and a default TTL, because settings would expire"
    } else {
        return Ok(());
    };
    Err(GatewayError::field("options.schemas", problem))
}

/// A document schema, with those of its stacks that a request affects.
pub(crate) struct Document {
    pub(crate) prefix: String,
    schema: String,
    stacks: Vec<Stack>,
}

impl Document {
    /// The documents that have one of `keys` or, with `are_prefixes`, can have a key that starts with one.
    ///
    /// # Errors
    ///
    /// `SCHEMA_VIOLATED` if such a schema cannot be used.
    pub(crate) fn affected(
        options: &KeyspaceOptions,
        keys: &[&Bytes],
        are_prefixes: bool,
    ) -> Result<Vec<Document>, GatewayError> {
        let mut documents = Vec::new();
        for (prefix, text) in document_schemas(options) {
            let keys = keys.iter().filter(|key| !key.starts_with(RESERVED_PREFIX.as_bytes()));
            let names = keys.filter_map(|key| {
                let encloses = are_prefixes && prefix.as_bytes().starts_with(key);
                key.strip_prefix(prefix.as_bytes()).or(encloses.then_some(&[][..]))
            });
            let names: Vec<&[u8]> = names.collect();
            if names.is_empty() {
                continue;
            }
            let stored =
                DocumentSchema::decode(text).map_err(|problem| unusable(prefix, &problem))?;
            let mut stacks = stored.stacks();
            stacks.retain(|stack| {
                names.iter().any(|name| {
                    let encloses = |directory: &String| directory.as_bytes().starts_with(name);
                    stack.contains(name) || are_prefixes && stack.directories().iter().any(encloses)
                })
            });
            if !stacks.is_empty() {
                documents.push(Document {
                    prefix: prefix.to_owned(),
                    schema: stored.schema,
                    stacks,
                });
            }
        }
        Ok(documents)
    }

    /// The prefixes of the keys that a check needs.
    pub(crate) fn directories(&self) -> BTreeSet<String> {
        let directories = self.stacks.iter().flat_map(Stack::directories);
        directories.map(|directory| format!("{}{directory}", self.prefix)).collect()
    }

    /// The error for a write that cannot be checked, or whose result is invalid.
    pub(crate) fn refusal(&self, problem: &str) -> GatewayError {
        refusal(format!("`{}` has a document schema, {problem}", self.prefix), None)
    }

    fn name<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let is_reserved = key.starts_with(RESERVED_PREFIX.as_bytes());
        key.strip_prefix(self.prefix.as_bytes()).filter(|_| !is_reserved)
    }
}

fn unusable(prefix: &str, problem: &str) -> GatewayError {
    refusal(format!("the document schema of `{prefix}` cannot be used: {problem}"), None)
}

/// `SCHEMA_VIOLATED`, about a key or directory instead of a field of the request.
fn refusal(message: String, key: Option<String>) -> GatewayError {
    let message = truncate_message(&message);
    let (field, reason) = ("key".into(), Reason::SchemaViolated);
    let mut error =
        v1::Error::from(GatewayError::Field { field, problem: message.clone(), reason });
    error.message = message;
    error
        .metadata
        .extend(key.map(|key| (VIOLATING_KEY_METADATA.to_owned(), truncate_message(&key))));
    GatewayError::Remote(Box::new(error))
}

impl Checker<'_> {
    /// Checks the result of applying `writes` to the `stored` values, which are plain and by full key.
    ///
    /// # Errors
    ///
    /// `SCHEMA_VIOLATED` if a stack would be invalid, or is too expensive to check.
    pub(crate) fn document(
        &self,
        document: &Document,
        stored: &BTreeMap<Bytes, Bytes>,
        writes: &Writes,
    ) -> Result<(), GatewayError> {
        let stored =
            stored.iter().filter_map(|(key, value)| Some((document.name(key)?, &value[..])));
        let before: Settings<'_> = stored.collect();
        let written = writes.iter().filter_map(|(key, value)| Some((document.name(key)?, value)));
        let written: BTreeMap<&[u8], &Option<Bytes>> = written.collect();
        let mut after = before.clone();
        for (&name, &value) in &written {
            match value {
                Some(value) => after.insert(name, &value[..]),
                None => after.remove(name),
            };
        }
        for stack in &document.stacks {
            let checked = budget::attempt(|| {
                let schema = self.schemas.compile(&document.schema)?;
                let violations = stack.violations(&schema, &after);
                // Layers are applied one at a time, so a stack cannot be complete before its last one.
                let is_being_built = !violations.is_empty()
                    && violations.iter().all(|violation| violation.is_missing)
                    && !stack.empty_layers(&after).is_empty()
                    && written.iter().all(|(name, value)| value.is_some() || !stack.contains(name))
                    && (stack.empty_layers(&before).len() == stack.directories().len()
                        || !stack.violations(&schema, &before).is_empty());
                Ok::<_, String>(if is_being_built { Vec::new() } else { violations })
            });
            let violations = checked
                .map_err(|exceeded| document.refusal(&format!("and its check failed: {exceeded}")))?
                .map_err(|problem| unusable(&document.prefix, &problem))?;
            if !violations.is_empty() {
                return Err(self.violation_error(document, stack, violations, &written));
            }
        }
        Ok(())
    }

    /// Quotes only values that the request itself wrote: the caller may not be allowed to read the others.
    fn violation_error(
        &self,
        document: &Document,
        stack: &Stack,
        mut violations: Vec<Violation>,
        written: &BTreeMap<&[u8], &Option<Bytes>>,
    ) -> GatewayError {
        let prefix = &document.prefix;
        let is_written =
            |it: &Violation| it.key.as_ref().is_some_and(|key| written.contains_key(&key[..]));
        violations.sort_by_key(|violation| !is_written(violation));
        let describe = |violation: &Violation| {
            let key = [prefix.as_bytes(), violation.key.as_deref().unwrap_or_default()].concat();
            violation.describe(is_written(violation) && !is_secret(self.options, &key))
        };
        let mut listed: Vec<_> =
            violations.iter().take(VIOLATIONS_LISTED_MAX).map(describe).collect();
        if violations.len() > listed.len() {
            listed.push(format!("and {} more", violations.len() - listed.len()));
        }
        let key = violations.first().map(|first| match &first.key {
            Some(key) => format!("{prefix}{}", String::from_utf8_lossy(key)),
            None => {
                // A map can be in several layers. Name it in the one that the request changes.
                let is_changed =
                    |path: &String| written.keys().any(|key| key.starts_with(path.as_bytes()));
                let layers = stack.directories().iter().rev();
                let mut paths = layers.clone().map(|layer| format!("{layer}{}", first.name));
                let in_changed_layer = || {
                    let layer = layers.clone().find(|layer| is_changed(layer));
                    format!("{}{}", layer.map_or("", String::as_str), first.name)
                };
                format!("{prefix}{}", paths.find(is_changed).unwrap_or_else(in_changed_layer))
            }
        });
        let subject = match stack.name() {
            name if name.is_empty() => "the document".to_owned(),
            name => format!("the layers {name}"),
        };
        let listed = listed.join("; ");
        refusal(format!("{subject} would not match the schema of `{prefix}`: {listed}"), key)
    }
}
