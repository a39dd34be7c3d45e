//! Flag definitions in JSON: variants of one type, a default, and rules that select a variant.
//!
//! Only types and validation; variants are selected in `evaluate`.

use std::collections::BTreeMap;

use quorate_documents::{Form, Node, ReadError, parse, read_json, text_of};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use thiserror::Error;

/// Maximum number of rules per flag.
pub const FLAG_RULES_MAX: usize = 256;

/// The type of a flag's values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlagType {
    /// `true` and `false`.
    Boolean,
    /// JSON strings.
    String,
    /// JSON numbers.
    Number,
    /// Any JSON; OpenFeature's "object".
    Json,
}

impl FlagType {
    /// Whether a value is of this type.
    pub fn takes(self, value: &Value) -> bool {
        match self {
            Self::Boolean => value.is_boolean(),
            Self::String => value.is_string(),
            Self::Number => value.is_number(),
            Self::Json => true,
        }
    }

    /// The narrowest type that accepts a value.
    pub fn of(value: &Value) -> FlagType {
        match value {
            Value::Bool(_) => Self::Boolean,
            Value::String(_) => Self::String,
            Value::Number(_) => Self::Number,
            Value::Null | Value::Array(_) | Value::Object(_) => Self::Json,
        }
    }
}

/// How an attribute is compared. A list matches if any element does, and for `NotIn` if all do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Test {
    /// The attribute equals one of the values.
    #[default]
    In,
    /// The attribute equals none of the values, or is missing.
    NotIn,
    /// The attribute is a string that starts with one of the values.
    StartsWith,
    /// The attribute is a string that ends with one of the values.
    EndsWith,
    /// The attribute is a string that contains one of the values.
    Contains,
    /// The attribute is a number greater than the first value.
    Above,
    /// The attribute is a number less than the first value.
    Below,
    /// The attribute is present.
    Exists,
}

/// One condition on the context.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Condition {
    /// The attribute's name. `targeting_key` and `targetingKey` refer to the targeting key.
    pub attribute: String,
    /// The comparison to apply.
    #[serde(default)]
    pub test: Test,
    /// The values to compare with.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub values: Vec<Value>,
}

/// A targeting rule. The first rule whose conditions all hold selects the variant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Human-readable name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Conditions that must all hold. If empty, the rule always matches.
    #[serde(default, rename = "if", skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<Condition>,
    /// The variant to serve. Set either this or `split`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serve: Option<String>,
    /// Relative weights of variants for a percentage rollout, assigned by the `by` attribute.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub split: BTreeMap<String, f64>,
    /// The attribute that assigns a context to a share of `split`. Defaults to the targeting key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
}

/// The definition of a feature flag.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Flag {
    /// The type of the flag's values.
    #[serde(rename = "type")]
    pub kind: FlagType,
    /// A disabled flag evaluates to the caller's default.
    #[serde(default = "yes")]
    pub enabled: bool,
    /// The possible values, by variant name.
    pub variants: BTreeMap<String, Value>,
    /// The variant served if no rule matches.
    pub default: String,
    /// The rules, in evaluation order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rules: Vec<Rule>,
    /// Hash salt for splits; flags with the same salt split alike. Defaults to the flag's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salt: Option<String>,
    /// Human-readable description.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub description: String,
}

const fn yes() -> bool {
    true
}

/// Why a flag definition is invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{place}: {problem}")]
pub struct FlagError {
    /// The location of the error, such as `rules[2].serve`.
    pub place: String,
    /// Describes the error.
    pub problem: String,
}

fn flag_error(place: impl Into<String>, problem: impl Into<String>) -> FlagError {
    FlagError { place: place.into(), problem: problem.into() }
}

/// If `written` is an integer that was rounded when parsed into `value`, returns it as a string.
/// Otherwise returns `None`.
pub fn rounded(value: &Value, written: &str) -> Option<Value> {
    let digits = written.strip_prefix('-').unwrap_or(written);
    let is_integer = !digits.is_empty() && digits.bytes().all(|one| one.is_ascii_digit());
    let is_rounded = value.is_f64() && is_integer && written != "-0";
    is_rounded.then(|| Value::from(written))
}

impl Flag {
    /// A flag that always evaluates to `value`. A boolean flag gets both variants, `on` and `off`,
    /// for rules added later.
    pub fn constant(value: Value) -> Flag {
        let kind = FlagType::of(&value);
        let (variants, default) = match value {
            Value::Bool(on) => {
                let variants = [("on".to_owned(), true.into()), ("off".to_owned(), false.into())];
                (BTreeMap::from(variants), if on { "on" } else { "off" })
            }
            value => (BTreeMap::from([("value".to_owned(), value)]), "value"),
        };
        Flag {
            kind,
            enabled: true,
            variants,
            default: default.to_owned(),
            rules: Vec::new(),
            salt: None,
            description: String::new(),
        }
    }

    /// Parses a definition.
    ///
    /// # Errors
    ///
    /// [`FlagError`], with the location of the error.
    pub fn parse(text: &[u8]) -> Result<Flag, FlagError> {
        let parse_error = |error: ReadError| flag_error("definition", error.to_string());
        let mut flag: Flag = read_json(text).map_err(parse_error)?;
        flag.preserve_large_integers(text);
        flag.validate()?;
        Ok(flag)
    }

    /// Distinct large integers may round to the same float. Such values are kept as strings, so
    /// that they match string attributes exactly.
    fn preserve_large_integers(&mut self, text: &[u8]) {
        let text = text_of(text).unwrap_or_default();
        let Ok(document) = parse(&text, Form::Json) else {
            return;
        };
        let part = |node: &Node, name: &str| node.as_map().and_then(|map| map.get(name)).cloned();
        let parts = |node: Option<Node>| match node {
            Some(Node::List(list)) => list,
            Some(_) | None => Vec::new(),
        };
        let rules = self.rules.iter_mut().zip(parts(part(&document, "rules")));
        for (rule, written) in rules {
            let conditions = rule.conditions.iter_mut().zip(parts(part(&written, "if")));
            for (condition, written) in conditions {
                if !matches!(condition.test, Test::In | Test::NotIn) {
                    continue;
                }
                let values = condition.values.iter_mut().zip(parts(part(&written, "values")));
                for (value, written) in values {
                    if let Node::Scalar(written) = written
                        && let Some(digits) = rounded(value, &written.text)
                    {
                        *value = digits;
                    }
                }
            }
        }
    }

    /// Checks that the variants, default and rules are consistent.
    ///
    /// # Errors
    ///
    /// [`FlagError`], with the location of the first error.
    pub fn validate(&self) -> Result<(), FlagError> {
        for (name, value) in &self.variants {
            if !self.kind.takes(value) {
                let problem = format!("{value} is not of type {:?}", self.kind);
                return Err(flag_error(format!("variants.{name}"), problem.to_lowercase()));
            }
        }
        self.check_variant("default", &self.default)?;
        if self.rules.len() > FLAG_RULES_MAX {
            return Err(flag_error("rules", format!("more than {FLAG_RULES_MAX}")));
        }
        for (at, rule) in self.rules.iter().enumerate() {
            self.validate_rule(&format!("rules[{at}]"), rule)?;
        }
        Ok(())
    }

    fn check_variant(&self, path: impl Into<String>, variant: &str) -> Result<(), FlagError> {
        if self.variants.contains_key(variant) {
            return Ok(());
        }
        let known: Vec<&str> = self.variants.keys().map(String::as_str).collect();
        let problem = format!("no variant {variant:?}; available: {}", known.join(", "));
        Err(flag_error(path, problem))
    }

    fn validate_rule(&self, path: &str, rule: &Rule) -> Result<(), FlagError> {
        match (&rule.serve, rule.split.is_empty()) {
            (Some(variant), true) => self.check_variant(format!("{path}.serve"), variant)?,
            (None, false) => {}
            (Some(_), false) | (None, true) => {
                return Err(flag_error(path, "set exactly one of `serve` and `split`"));
            }
        }
        for (variant, share) in &rule.split {
            self.check_variant(format!("{path}.split"), variant)?;
            if !share.is_finite() || *share < 0.0 {
                return Err(flag_error(
                    format!("{path}.split.{variant}"),
                    "a share must be 0 or more",
                ));
            }
        }
        if !rule.split.is_empty() && rule.split.values().sum::<f64>() <= 0.0 {
            return Err(flag_error(format!("{path}.split"), "the shares add up to 0"));
        }
        for (at, condition) in rule.conditions.iter().enumerate() {
            let path = format!("{path}.if[{at}].values");
            let fits = |fits: fn(&Value) -> bool| {
                !condition.values.is_empty() && condition.values.iter().all(fits)
            };
            let problem = match condition.test {
                Test::Exists => {
                    (!condition.values.is_empty()).then_some("`exists` takes no values")
                }
                Test::In | Test::NotIn => {
                    condition.values.is_empty().then_some("must not be empty")
                }
                Test::StartsWith | Test::EndsWith | Test::Contains => {
                    (!fits(Value::is_string)).then_some("expected strings")
                }
                Test::Above | Test::Below => {
                    let one = condition.values.len() == 1 && fits(Value::is_number);
                    (!one).then_some("expected one number")
                }
            };
            if let Some(problem) = problem {
                return Err(flag_error(path, problem));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn check(text: &str, expected: &str) {
        let error = Flag::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{text}: {error}");
    }

    #[test]
    fn invalid_flags_are_rejected_with_a_path() {
        let with = |rest: &str| {
            format!(
                r#"{{"type":"boolean","variants":{{"on":true,"off":false}},"default":"off"{rest}}}"#
            )
        };
        Flag::parse(with("").as_bytes()).unwrap();
        let rule = |rule: &str| with(&format!(r#","rules":[{rule}]"#));
        check("", "definition: line 1, column 0: EOF");
        check(r#"{"type":"colour"}"#, "definition: line 1, column 16: unknown variant");
        let error = Flag::parse(with(r#","colour":1"#).as_bytes()).unwrap_err();
        assert!(error.problem.contains("unknown field `colour`"), "{error}");
        check(
            r#"{"type":"boolean","variants":{"on":true,"on":false},"default":"on"}"#,
            "definition: line 1, column 41: duplicate key \"on\"",
        );
        check(
            r#"{"type":"boolean","variants":{"on":"yes"},"default":"on"}"#,
            "variants.on: \"yes\" is not of type boolean",
        );
        check(
            r#"{"type":"number","variants":{"one":1},"default":"two"}"#,
            "default: no variant \"two\"; available: one",
        );
        check(&rule("{}"), "rules[0]: set exactly one of");
        check(&rule(r#"{"serve":"on","split":{"on":1}}"#), "rules[0]: set exactly one of");
        check(&rule(r#"{"serve":"of"}"#), "rules[0].serve: no variant");
        check(&rule(r#"{"split":{"on":0}}"#), "rules[0].split: the shares");
        check(&rule(r#"{"split":{"on":-1}}"#), "rules[0].split.on: a share");
        let condition = |test: &str, values: &str| {
            rule(&format!(
                r#"{{"serve":"on","if":[{{"attribute":"a","test":"{test}","values":{values}}}]}}"#
            ))
        };
        check(&condition("in", "[]"), "rules[0].if[0].values: must not be empty");
        check(&condition("above", r#"["1"]"#), "rules[0].if[0].values: expected one number");
        check(&condition("contains", "[1]"), "rules[0].if[0].values: expected strings");
        check(&condition("exists", "[1]"), "rules[0].if[0].values: `exists`");
    }

    #[test]
    fn constant_flag_round_trips() {
        for value in [true.into(), "x".into(), 1.5.into(), serde_json::json!({"a": [1]})] {
            let flag = Flag::constant(value);
            flag.validate().unwrap();
            let text = serde_json::to_vec(&flag).unwrap();
            assert_eq!(Flag::parse(&text), Ok(flag));
        }
    }
}
