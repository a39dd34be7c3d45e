//! A compiled schema: compilation within limits, and validation of a parsed value.
//!
//! Everything here charges the [`budget`] and must run inside [`budget::attempt`].

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use jsonschema::paths::Location;
use jsonschema::{Keyword, PatternCache, ValidationError, ValidationOptions, Validator};
use quorate_documents::Readings;
use quorate_types::limits::ERROR_INPUT_MAX_CHARACTERS;
use serde_json::{Map, Value, json};
use tracing_mutex::parkinglot::Mutex;

use crate::budget::{self, Exceeded};
use crate::instance::{Instance, Metered, Surcharges, memory_bytes};
use crate::pattern::{Pattern, is_regex};
use crate::structure::{self, Structure};
use crate::tree;

/// Maximum estimated memory of a compiled schema, without its patterns.
const COMPILED_MAX_BYTES: usize = 48 << 20;
/// Estimated memory of one compiled keyword or list entry, without its location.
const ENTRY_BYTES: usize = 256;
/// The keyword that a trial compilation adds to every subschema, to be called when it is compiled.
const PROBE_KEYWORD: &str = "$$probe";
/// Maximum number of errors that a message lists.
const ERRORS_LISTED_MAX: usize = 3;
/// The errors that are collected only for a message may take this much memory, plus a multiple of the value's.
/// A refusal that takes longer than the client's attempt reaches it as an unknown outcome.
const MESSAGE_ERRORS_BASE_BYTES: usize = 4 << 20;
const MESSAGE_ERRORS_FACTOR: usize = 64;

/// A schema that is ready for use.
pub struct Compiled {
    validator: Validator<Metered>,
    surcharges: Surcharges,
    is_quick: bool,
    /// The declared properties whose names look like paths.
    pub(crate) names_with_slashes: BTreeSet<String>,
    /// Its estimated memory.
    pub size_bytes: usize,
}

impl Compiled {
    /// Compiles the text of a schema.
    ///
    /// # Errors
    ///
    /// A message for the user: the schema is invalid or exceeds a limit.
    pub fn new(text: &str) -> Result<Compiled, String> {
        budget::require_full();
        let schema: Value = serde_json::from_str(text).map_err(|error| error.to_string())?;
        let structure = Structure::analyze(&schema)?;
        let options = options();
        // The compiler repeats subschemas under `unevaluatedProperties`, `unevaluatedItems` and `$id`,
        // at worst exponentially often. A trial run that can be stopped measures it.
        let size_bytes = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&size_bytes);
        let trial =
            options.clone().with_keyword(PROBE_KEYWORD, move |subschema, probe, location| {
                count_subschema(&counter, subschema, probe, &location);
                Ok(Box::new(Probe))
            });
        let describe = |error| describe_invalid(&error, &schema);
        trial.build(&with_probes(&schema, &structure)).map_err(describe)?;
        let mut names_with_slashes = BTreeSet::new();
        tree::names_with_slashes(&schema, &mut names_with_slashes);
        Ok(Compiled {
            names_with_slashes,
            validator: options.build(&schema).map_err(describe)?,
            surcharges: structure.surcharges,
            is_quick: structure.is_quick,
            size_bytes: size_bytes.load(Ordering::Relaxed) + structure.patterns_bytes,
        })
    }

    /// Describes how a value violates the schema, or returns `None` if it is valid. A scalar that YAML
    /// parsers read differently, as in `country: NO`, takes the reading that the schema accepts.
    pub fn violations(&self, readings: &Readings) -> Option<String> {
        if !self.is_quick {
            budget::require_full();
        }
        if self.is_valid(&readings.value) {
            return None;
        }
        let Some(other) = &readings.other else {
            return Some(self.describe_errors(&readings.value));
        };
        let value = match budget::attempt(|| self.choose_readings(&readings.value, other)) {
            Ok(value) => value,
            Err(Exceeded::Errors) => other.clone(),
            Err(exceeded) => budget::stop(exceeded),
        };
        (!self.is_valid(&value)).then(|| self.describe_errors(&value))
    }

    pub(crate) fn is_valid(&self, value: &Value) -> bool {
        self.validator.is_valid(Instance::root(value, &self.surcharges))
    }

    /// Converts each error of a value.
    pub(crate) fn map_errors<T>(
        &self,
        value: &Value,
        convert: impl Fn(&ValidationError<'_>) -> T,
    ) -> Vec<T> {
        let errors = self.validator.iter_errors(Instance::root(value, &self.surcharges));
        errors.map(|error| convert(&error)).collect()
    }

    /// Takes the other reading wherever the usual one has an error, except for scalars that are
    /// invalid in both.
    fn choose_readings(&self, usual: &Value, other: &Value) -> Value {
        let mut value = usual.clone();
        let mut replaced: Option<&str> = None;
        for path in &self.error_paths(usual) {
            // An error may be reported for a whole array or object.
            if !replaced.is_some_and(|parent| path.starts_with(parent)) {
                copy_part(other, path, &mut value);
                replaced = Some(path);
            }
        }
        for path in &self.error_paths(&value) {
            let part = usual.pointer(&path[..path.len() - 1]);
            if part.is_some_and(|part| !part.is_array() && !part.is_object()) {
                copy_part(usual, path, &mut value);
            }
        }
        value
    }

    /// Returns the JSON Pointers of all errors. Each ends with a slash, so that the paths within a part
    /// directly follow the part's own.
    fn error_paths(&self, value: &Value) -> BTreeSet<String> {
        self.map_errors(value, |error| format!("{}/", error.instance_path())).into_iter().collect()
    }

    /// Describes the first errors of an invalid value. Collecting errors can take exponentially more
    /// work than finding that there is one.
    fn describe_errors(&self, value: &Value) -> String {
        let instance = || Instance::root(value, &self.surcharges);
        let max_bytes = MESSAGE_ERRORS_BASE_BYTES + MESSAGE_ERRORS_FACTOR * memory_bytes(value);
        let several = || {
            budget::limit_errors(max_bytes);
            let errors = self.validator.iter_errors(instance()).take(ERRORS_LISTED_MAX);
            let errors: Vec<_> = errors.map(|error| describe_error(&error)).collect();
            errors.join("; ")
        };
        let first = || {
            budget::limit_errors(max_bytes);
            let error = self.validator.validate(instance()).err();
            error.as_ref().map(describe_error).unwrap_or_default()
        };
        let described = budget::attempt(several).or_else(|_| {
            budget::reset_steps();
            budget::attempt(first)
        });
        described.unwrap_or_else(|exceeded| format!("failed to locate the error: {exceeded}"))
    }
}

/// The compiler's options. Builds with the same options compile each pattern only once.
fn options() -> ValidationOptions<'static, Arc<dyn jsonschema::Retrieve>, Metered> {
    let patterns = Mutex::new(HashMap::<String, Pattern>::new());
    let options = jsonschema::options_for::<Metered>().with_pattern_cache(PatternCache::new());
    let options = options.with_format("regex", is_regex);
    options.with_keyword("pattern", move |_, source, _| {
        let mut patterns = patterns.lock();
        let key = source.to_string();
        if !patterns.contains_key(&key) {
            budget::check_clock();
            patterns.insert(key.clone(), Pattern::new(source)?);
        }
        Ok(Box::new(patterns[&key].clone()))
    })
}

/// Copies a schema and adds the probe keyword, with the expanded weight, to each subschema.
fn with_probes(value: &Value, structure: &Structure) -> Value {
    match value {
        Value::Array(items) => items.iter().map(|item| with_probes(item, structure)).collect(),
        Value::Object(map) => {
            let members = map.iter();
            let members =
                members.map(|(name, member)| (name.clone(), with_probes(member, structure)));
            let mut map: Map<String, Value> = members.collect();
            if let Some(expansion) = structure.expansions.get(&structure::address(value)) {
                map.insert(PROBE_KEYWORD.to_owned(), json!({ "expansion": expansion }));
            }
            Value::Object(map)
        }
        scalar => scalar.clone(),
    }
}

/// Adds the estimated memory of one compiled subschema to `total_bytes`, and stops above the limit.
fn count_subschema(
    total_bytes: &AtomicUsize,
    subschema: &Map<String, Value>,
    probe: &Value,
    location: &Location,
) {
    let expands = ["unevaluatedProperties", "unevaluatedItems"];
    let expands = expands.iter().any(|keyword| subschema.contains_key(*keyword));
    let expansion = probe["expansion"].as_u64().filter(|_| expands);
    let expansion = expansion.map_or(0, |size| usize::try_from(size).unwrap_or(usize::MAX));
    let entries = structure::weight(subschema).max(expansion);
    let size_bytes = entries
        .saturating_mul(ENTRY_BYTES + 2 * location.as_str().len())
        .saturating_add(structure::copied_bytes(subschema))
        .min(COMPILED_MAX_BYTES);
    if total_bytes.fetch_add(size_bytes, Ordering::Relaxed) + size_bytes >= COMPILED_MAX_BYTES {
        budget::stop(Exceeded::Compilation);
    }
    budget::charge(0);
    budget::check_clock();
}

/// The probe keyword, which accepts every value.
struct Probe;

impl<'a> Keyword<'a, Metered> for Probe {
    fn validate(&self, _: Instance<'a>) -> Result<(), ValidationError<'a>> {
        Ok(())
    }

    fn is_valid(&self, _: Instance<'a>) -> bool {
        true
    }
}

/// Describes an error in a schema. It quotes the user's schema, not the copy with probes.
fn describe_invalid(error: &ValidationError<'_>, schema: &Value) -> String {
    let path = error.instance_path().as_str();
    let may_have_probes = error.instance().is_array() || error.instance().is_object();
    let problem = match schema.pointer(path).filter(|_| may_have_probes) {
        Some(original) => error.masked_with(original.to_string()).to_string(),
        None => error.to_string(),
    };
    match path {
        "" => shortened(problem),
        path => format!("at {}: {}", shortened(path.to_owned()), shortened(problem)),
    }
}

fn describe_error(error: &ValidationError<'_>) -> String {
    let path = match error.instance_path().as_str() {
        "" => "/",
        path => path,
    };
    format!("{}: {}", shortened(path.to_owned()), shortened(error.to_string()))
}

/// Truncates a text that may quote a long input.
pub(crate) fn shortened(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(4 * ERROR_INPUT_MAX_CHARACTERS) {
        text.truncate(end);
        text.push('…');
    }
    text
}

/// Copies the part at a path from [`Compiled::error_paths`].
fn copy_part(source: &Value, path: &str, target: &mut Value) {
    let pointer = &path[..path.len() - 1];
    if let (Some(part), Some(replaced)) = (source.pointer(pointer), target.pointer_mut(pointer)) {
        *replaced = part.clone();
    }
}
