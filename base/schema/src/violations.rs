//! Finds how a document of settings violates a schema, and which setting is at fault.
//!
//! A setting takes its other reading only where the schema asks for another type or constant. `5000` therefore
//! cannot escape a `maximum` by passing as a string.

use std::collections::BTreeSet;

use jsonschema::ValidationError;
use jsonschema::error::ValidationErrorKind as Kind;
use serde_json::Value;

use crate::budget;
use crate::compiled::{Compiled, shortened};
use crate::tree::Tree;

/// One rule that a document breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The name of the setting or map at fault, such as `db/pool`. Empty for the whole document.
    pub name: String,
    /// The key of the setting whose value is at fault, relative to the schema's prefix.
    pub key: Option<Vec<u8>>,
    /// Whether a required name is missing.
    pub is_missing: bool,
    /// The description, which may quote the value of `key` and no other.
    problem: String,
    /// The schema's keyword.
    keyword: String,
}

impl Violation {
    /// Describes the violation. It quotes no value unless `shows_value` is set.
    pub fn describe(&self, shows_value: bool) -> String {
        if self.key.is_some() && !shows_value {
            return format!(
                "{}: the value violates `{}`",
                shortened(self.name.clone()),
                self.keyword
            );
        }
        self.problem.clone()
    }

    fn new(error: &ValidationError<'_>, tree: &Tree) -> Violation {
        let mut path = names(error.instance_path().as_str());
        let setting = tree.setting_at(&path);
        let problem = match setting {
            Some(_) => shortened(error.to_string()),
            None => shortened(error.masked_with("the map").to_string()),
        };
        let problem = match shortened(path.join("/")) {
            location if location.is_empty() => problem,
            location => format!("{location}: {problem}"),
        };
        match (setting, error.kind()) {
            (Some((_, depth)), _) => path.truncate(depth),
            (
                None,
                Kind::AdditionalProperties { unexpected }
                | Kind::UnevaluatedProperties { unexpected },
            ) => path.extend(unexpected.first().cloned()),
            (None, _) => {}
        }
        Violation {
            name: path.join("/"),
            key: setting.map(|(setting, _)| setting.key.clone()),
            is_missing: matches!(error.kind(), Kind::Required { .. }),
            problem,
            keyword: error.kind().keyword().to_owned(),
        }
    }
}

pub(crate) fn find_violations(schema: &Compiled, mut tree: Tree) -> Vec<Violation> {
    let usual = tree.to_value(false);
    if schema.is_valid(&usual) {
        return Vec::new();
    }
    // Where a map has arbitrary names and scalar values, a nested map comes from a name with a slash.
    let nested = map_errors(schema, &usual, |error| {
        let is_scalar_expected =
            error.schema_path().as_str().ends_with("/additionalProperties/type");
        is_scalar_expected.then(|| names(error.instance_path().as_str()))
    });
    nested.into_iter().flatten().for_each(|path| tree.flatten(&path));

    let (usual, other) = (tree.to_value(false), tree.to_value(true));
    let mismatched = |value: &Value| -> BTreeSet<String> {
        let found = map_errors(schema, value, |error| mismatches(error, &usual, &other));
        found.into_iter().flatten().flatten().collect()
    };
    let mut value = usual.clone();
    copy_parts(&other, &mismatched(&usual), &mut value);
    if schema.is_valid(&value) {
        return Vec::new();
    }
    // A setting that fits in neither reading is described in the usual one.
    copy_parts(&usual, &mismatched(&value), &mut value);
    map_errors(schema, &value, |error| Violation::new(error, &tree))
}

/// Converts each error of a value. Each call has the whole allowance for errors.
fn map_errors<T>(
    schema: &Compiled,
    value: &Value,
    convert: impl Fn(&ValidationError<'_>) -> T,
) -> Vec<T> {
    let converted = budget::attempt(|| schema.map_errors(value, convert));
    converted.unwrap_or_else(|exceeded| budget::stop(exceeded))
}

/// The JSON Pointers of the parts whose other reading may remove an error. `None` if no reading can.
fn mismatches(error: &ValidationError<'_>, usual: &Value, other: &Value) -> Option<Vec<String>> {
    match error.kind() {
        Kind::Type { .. } | Kind::Enum { .. } | Kind::Constant { .. } => {
            let pointer = error.instance_path().as_str();
            let reading = other.pointer(pointer).filter(|reading| !reading.is_object())?;
            (usual.pointer(pointer) != Some(reading)).then(|| vec![pointer.to_owned()])
        }
        Kind::AnyOf { context } | Kind::OneOfNotValid { context } => {
            let of_branch = |errors: &Vec<ValidationError<'static>>| {
                let all = errors.iter().map(|error| mismatches(error, usual, other));
                all.collect::<Option<Vec<_>>>().map(|all| all.concat())
            };
            context.iter().filter_map(of_branch).min_by_key(Vec::len)
        }
        _ => None,
    }
}

fn copy_parts(source: &Value, pointers: &BTreeSet<String>, target: &mut Value) {
    for pointer in pointers {
        if let (Some(part), Some(replaced)) = (source.pointer(pointer), target.pointer_mut(pointer))
        {
            *replaced = part.clone();
        }
    }
}

/// The names in a JSON Pointer.
fn names(pointer: &str) -> Vec<String> {
    pointer.split('/').skip(1).map(|name| name.replace("~1", "/").replace("~0", "~")).collect()
}
