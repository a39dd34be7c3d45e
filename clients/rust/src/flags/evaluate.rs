//! Flag evaluation: a pure function of the flag and the context, with the same result on every
//! machine and in every version.
//!
//! The terms are OpenFeature's: variants, reasons, error codes.

use std::collections::BTreeMap;
use std::fmt;

use quorate_types::stable_hash;
use serde_json::Value;

use super::definition::{Condition, Flag, FlagType, Rule, Test};

/// The name under which conditions see the targeting key.
const TARGETING_KEY: &str = "targeting_key";
/// Its name in OpenFeature.
const TARGETING_KEY_ALIAS: &str = "targetingKey";

/// The subject that a flag is evaluated for, such as a user.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EvaluationContext {
    /// Identifies the subject in splits. `None` if the subject is anonymous.
    pub targeting_key: Option<String>,
    /// The attributes that rules test.
    pub attributes: BTreeMap<String, Value>,
}

impl EvaluationContext {
    /// Creates a context with a targeting key and no attributes.
    pub fn of(targeting_key: impl Into<String>) -> Self {
        Self { targeting_key: Some(targeting_key.into()), attributes: BTreeMap::new() }
    }

    /// Adds an attribute.
    #[must_use]
    pub fn with(mut self, name: impl Into<String>, value: impl Into<Value>) -> Self {
        self.attributes.insert(name.into(), value.into());
        self
    }

    fn attribute(&self, name: &str) -> Option<Value> {
        let get = |name: &str| self.attributes.get(name).cloned();
        if name != TARGETING_KEY && name != TARGETING_KEY_ALIAS {
            return get(name);
        }
        get(name)
            .or_else(|| self.targeting_key.as_deref().map(Value::from))
            .or_else(|| get(TARGETING_KEY))
            .or_else(|| get(TARGETING_KEY_ALIAS))
    }
}

macro_rules! string_enum {
    ($(#[$meta:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name { $($(#[$doc])* $variant,)+ }

        impl $name {
            /// The name defined by OpenFeature.
            pub const fn as_str(self) -> &'static str {
                match self { $($name::$variant => $text,)+ }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(self.as_str())
            }
        }
    };
}

string_enum! {
    /// Why a flag has its value.
    FlagReason {
        /// The flag has no rules.
        Static = "STATIC",
        /// No rule matched.
        Default = "DEFAULT",
        /// A rule matched.
        TargetingMatch = "TARGETING_MATCH",
        /// A rule with a split matched.
        Split = "SPLIT",
        /// The flag is disabled; the caller's default applies.
        Disabled = "DISABLED",
        /// Evaluation failed; the caller's default applies.
        Error = "ERROR",
    }
}

string_enum! {
    /// Why a flag could not be evaluated.
    FlagErrorCode {
        /// The flags have not been loaded yet.
        ProviderNotReady = "PROVIDER_NOT_READY",
        /// There is no such flag.
        FlagNotFound = "FLAG_NOT_FOUND",
        /// The flag's definition is invalid.
        ParseError = "PARSE_ERROR",
        /// The flag does not have the requested type.
        TypeMismatch = "TYPE_MISMATCH",
        /// A rule splits by the targeting key, and the context has none.
        TargetingKeyMissing = "TARGETING_KEY_MISSING",
        /// A rule splits by an attribute that is missing, or is neither a string nor a number.
        InvalidContext = "INVALID_CONTEXT",
    }
}

/// The result of evaluating a flag.
#[derive(Clone, Debug, PartialEq)]
pub struct Evaluation {
    /// The value. If `None`, use your own default.
    pub value: Option<Value>,
    /// The name of the selected variant.
    pub variant: Option<String>,
    /// Why this value was selected.
    pub reason: FlagReason,
    /// The error code and message, if evaluation failed.
    pub error: Option<(FlagErrorCode, String)>,
    /// Human-readable trace of the rules that were checked, in order.
    pub trace: Vec<String>,
}

impl Evaluation {
    /// A failed evaluation, without a value.
    pub(super) fn failed(code: FlagErrorCode, problem: impl Into<String>) -> Self {
        Self {
            value: None,
            variant: None,
            reason: FlagReason::Error,
            error: Some((code, problem.into())),
            trace: Vec::new(),
        }
    }
}

impl Flag {
    /// Evaluates the flag for a context. If `wanted` is set, a flag of another type is an error.
    pub fn evaluate(
        &self,
        name: &str,
        context: &EvaluationContext,
        wanted: Option<FlagType>,
    ) -> Evaluation {
        if let Some(wanted) = wanted
            && wanted != self.kind
        {
            let problem = format!("the flag has type {:?}, not {wanted:?}", self.kind);
            return Evaluation::failed(FlagErrorCode::TypeMismatch, problem.to_lowercase());
        }
        if !self.enabled {
            return Evaluation {
                value: None,
                variant: None,
                reason: FlagReason::Disabled,
                error: None,
                trace: vec!["the flag is disabled: using the caller's default".to_owned()],
            };
        }
        let mut trace = Vec::new();
        for (at, rule) in self.rules.iter().enumerate() {
            let label = match rule.name.as_str() {
                "" => format!("rule {at}"),
                name => format!("rule {at} ({name})"),
            };
            if let Some(failed) =
                rule.conditions.iter().find(|one| !condition_matches(one, context))
            {
                trace.push(format!("{label}: {}", describe_mismatch(failed, context)));
                continue;
            }
            if let Some(variant) = &rule.serve {
                trace.push(format!("{label}: matches, and serves {variant}"));
                return self.select_variant(variant, FlagReason::TargetingMatch, trace);
            }
            return match self.assign_split(name, rule, context) {
                Ok((variant, position)) => {
                    let position = position * 100.0;
                    trace.push(format!(
                        "{label}: matches; at {position:.3} % of its split: {variant}"
                    ));
                    self.select_variant(&variant, FlagReason::Split, trace)
                }
                Err((code, problem)) => {
                    Evaluation { trace, ..Evaluation::failed(code, format!("{label}: {problem}")) }
                }
            };
        }
        trace.push(format!("no rule matches: using the default, {}", self.default));
        let reason = if self.rules.is_empty() { FlagReason::Static } else { FlagReason::Default };
        self.select_variant(&self.default, reason, trace)
    }

    fn select_variant(&self, variant: &str, reason: FlagReason, trace: Vec<String>) -> Evaluation {
        Evaluation {
            // `validate` has checked that the variant exists.
            value: self.variants.get(variant).cloned(),
            variant: Some(variant.to_owned()),
            reason,
            error: None,
            trace,
        }
    }

    /// Returns the subject's variant and its position in the split, from 0 to 1. Increasing one of
    /// two shares never moves a subject out of that share.
    fn assign_split(
        &self,
        name: &str,
        rule: &Rule,
        context: &EvaluationContext,
    ) -> Result<(String, f64), (FlagErrorCode, String)> {
        let by = rule.by.as_deref().unwrap_or(TARGETING_KEY);
        let subject = match context.attribute(by) {
            Some(Value::String(text)) => text,
            Some(Value::Number(number)) => number.to_string(),
            None if rule.by.is_none() => {
                let problem =
                    "the rule has a split, but the context has no targeting key".to_owned();
                return Err((FlagErrorCode::TargetingKeyMissing, problem));
            }
            Some(_) | None => {
                let problem = format!("the rule splits by {by:?}, which is not a string or number");
                return Err((FlagErrorCode::InvalidContext, problem));
            }
        };
        let salt = self.salt.as_deref().unwrap_or(name);
        let position = bucket(salt, &subject);
        let all: f64 = rule.split.values().sum();
        let mut end = 0.0;
        let shares = || rule.split.iter().filter(|(_, share)| **share > 0.0);
        for (variant, share) in shares() {
            end += share / all;
            if position < end {
                return Ok((variant.clone(), position));
            }
        }
        // Rounding can leave a gap at the end; assign it to the last share.
        let last = shares().next_back().map(|(variant, _)| variant.clone());
        Ok((last.unwrap_or_else(|| self.default.clone()), position))
    }
}

/// Hashes a subject to a position from 0 to 1. Must never change, or users would see flags flip.
fn bucket(salt: &str, subject: &str) -> f64 {
    let hash = stable_hash(format!("{salt}\0{subject}").as_bytes());
    // 53 bits fit a float exactly.
    (hash >> 11) as f64 / (1_u64 << 53) as f64
}

fn condition_matches(condition: &Condition, context: &EvaluationContext) -> bool {
    let Some(value) = context.attribute(&condition.attribute) else {
        return condition.test == Test::NotIn;
    };
    // A list matches if any of its elements does. `not_in` is the negation of `in`.
    let elements = value.as_array().into_iter().flatten();
    let mut candidates = std::iter::once(&value).chain(elements);
    candidates.any(|value| value_matches(condition, value)) != (condition.test == Test::NotIn)
}

/// Like `==`, but `2` equals `2.0`. Integers are compared exactly.
fn is_equal(one: &Value, other: &Value) -> bool {
    let integer = |value: &Value| {
        let whole =
            value.as_f64().filter(|float| float.fract() == 0.0 && float.abs() <= u64::MAX as f64);
        value.as_number()?.as_i128().or(whole.map(|float| float as i128))
    };
    one == other || integer(one).is_some_and(|one| Some(one) == integer(other))
}

/// Tests one value, treating `not_in` as `in`.
fn value_matches(condition: &Condition, value: &Value) -> bool {
    let text = value.as_str().unwrap_or_default();
    let texts = || condition.values.iter().filter_map(Value::as_str);
    let limit = condition.values.first().and_then(Value::as_f64);
    match condition.test {
        Test::Exists => true,
        Test::In | Test::NotIn => condition.values.iter().any(|listed| is_equal(listed, value)),
        Test::StartsWith => value.is_string() && texts().any(|part| text.starts_with(part)),
        Test::EndsWith => value.is_string() && texts().any(|part| text.ends_with(part)),
        Test::Contains => value.is_string() && texts().any(|part| text.contains(part)),
        Test::Above => value.as_f64().zip(limit).is_some_and(|(it, limit)| it > limit),
        Test::Below => value.as_f64().zip(limit).is_some_and(|(it, limit)| it < limit),
    }
}

fn describe_mismatch(condition: &Condition, context: &EvaluationContext) -> String {
    let found = match context.attribute(&condition.attribute) {
        Some(value) => value.to_string(),
        None => "missing".to_owned(),
    };
    let test = format!("{:?}", condition.test).to_lowercase();
    let values = Value::from(condition.values.clone());
    format!("{} is {found}, expected: {test} {values}", condition.attribute)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    fn flag(rules: &str) -> Flag {
        let text = format!(
            r#"{{"type":"string","variants":{{"a":"A","b":"B","c":"C"}},"default":"c","rules":{rules}}}"#
        );
        Flag::parse(text.as_bytes()).unwrap()
    }

    /// `variant REASON`, or `- CODE`.
    fn check(rules: &str, context: EvaluationContext, expected: &str) {
        let found = flag(rules).evaluate("f", &context, Some(FlagType::String));
        let actual = match (&found.variant, &found.error) {
            (Some(variant), _) => format!("{variant} {}", found.reason),
            (None, Some((code, _))) => format!("- {code}"),
            (None, None) => format!("- {}", found.reason),
        };
        assert_eq!(actual, expected, "{rules}: {found:?}");
    }

    #[test]
    fn first_matching_rule_wins() {
        let rules = r#"[
            {"if":[{"attribute":"country","values":["de","at"]}],"serve":"a"},
            {"if":[{"attribute":"age","test":"above","values":[17]},
                   {"attribute":"mail","test":"ends_with","values":["@x.org"]}],"serve":"b"}]"#;
        let anonymous = EvaluationContext::default;
        check(rules, anonymous(), "c DEFAULT");
        check(rules, anonymous().with("country", "de"), "a TARGETING_MATCH");
        check(rules, anonymous().with("country", "fr"), "c DEFAULT");
        let adult = anonymous().with("age", 18).with("mail", "me@x.org");
        check(rules, adult.clone(), "b TARGETING_MATCH");
        check(rules, adult.clone().with("age", 17), "c DEFAULT");
        check(rules, adult.clone().with("age", "18"), "c DEFAULT");
        check(rules, adult.with("country", "at"), "a TARGETING_MATCH");
        check("[]", anonymous(), "c STATIC");
    }

    #[test]
    fn each_operator_matches_correctly() {
        for (test, values, value, expected) in [
            ("in", r#"["x",1]"#, Value::from(1), true),
            ("in", r#"["1"]"#, Value::from(1), false),
            ("not_in", r#"["x"]"#, Value::from("y"), true),
            ("not_in", r#"["x"]"#, Value::from("x"), false),
            ("starts_with", r#"["x","y"]"#, Value::from("yz"), true),
            ("starts_with", r#"["x"]"#, Value::from(1), false),
            ("contains", r#"["z"]"#, Value::from("yzx"), true),
            ("not_in", r#"["x"]"#, Value::from(["y", "x"]), false),
            ("not_in", r#"["x"]"#, Value::from(["y"]), true),
            ("not_in", "[2]", Value::from(2.0), false),
            ("in", r#"["x"]"#, Value::from(["y", "x"]), true),
            ("in", "[9007199254740993]", Value::from(9007199254740992.0), false),
            ("ends_with", r#"["z"]"#, Value::from(["x", "yz"]), true),
            ("below", "[1.5]", Value::from(1), true),
            ("below", "[1]", Value::from(1), false),
            ("exists", "[]", Value::Null, true),
        ] {
            let rules = format!(
                r#"[{{"if":[{{"attribute":"it","test":"{test}","values":{values}}}],"serve":"a"}}]"#
            );
            let expected = if expected { "a TARGETING_MATCH" } else { "c DEFAULT" };
            check(&rules, EvaluationContext::default().with("it", value), expected);
        }
        let absent = r#"[{"if":[{"attribute":"it","test":"not_in","values":[1]}],"serve":"a"}]"#;
        check(absent, EvaluationContext::default(), "a TARGETING_MATCH");
    }

    #[test]
    fn split_requires_a_subject() {
        let rules = r#"[{"split":{"a":100}}]"#;
        check(rules, EvaluationContext::default(), "- TARGETING_KEY_MISSING");
        check(rules, EvaluationContext::of("x"), "a SPLIT");
        let alias = r#"[{"if":[{"attribute":"targetingKey","values":["x"]}],"split":{"a":1},"by":"targetingKey"}]"#;
        check(alias, EvaluationContext::of("x"), "a SPLIT");
        check(rules, EvaluationContext::default().with("targetingKey", "x"), "a SPLIT");
        let by = r#"[{"split":{"a":1},"by":"team"}]"#;
        check(by, EvaluationContext::of("x"), "- INVALID_CONTEXT");
        check(by, EvaluationContext::default().with("team", 7), "a SPLIT");
    }

    fn shares(rules: &str) -> BTreeMap<u32, String> {
        let flag = flag(rules);
        let variant = |n: u32| {
            let context = EvaluationContext::of(format!("user-{n}"));
            (n, flag.evaluate("f", &context, None).variant.unwrap())
        };
        (0..20_000).map(variant).collect()
    }

    #[test]
    fn shares_match_weights_and_grow_without_reassignment() {
        let before = shares(r#"[{"split":{"a":25,"b":75}}]"#);
        let count = before.values().filter(|variant| *variant == "a").count();
        assert!((4_700..5_300).contains(&count), "{count} of 20,000 are not 25 %");
        let after = shares(r#"[{"split":{"a":50,"b":50}}]"#);
        let moved = before.iter().filter(|(n, variant)| *variant == "a" && after[n] != "a");
        assert_eq!(moved.count(), 0);
        let none = shares(r#"[{"split":{"a":0,"b":1}}]"#);
        assert!(none.values().all(|variant| variant == "b"));
    }

    /// If this fails, the next release would flip users' flags.
    #[test]
    fn buckets_never_change() {
        for (salt, subject, expected) in
            [("f", "user-1", 8436), ("f", "user-2", 101_110), ("checkout", "", 405_428)]
        {
            let found = (bucket(salt, subject) * 1e6) as u32;
            assert_eq!(found, expected, "{salt} {subject}");
        }
    }

    #[test]
    fn mismatched_and_disabled_flags_use_the_callers_default() {
        let mut flag = flag("[]");
        let anonymous = EvaluationContext::default();
        let other = flag.evaluate("f", &anonymous, Some(FlagType::Boolean));
        assert_eq!(other.error.unwrap().0, FlagErrorCode::TypeMismatch);
        flag.enabled = false;
        let off = flag.evaluate("f", &anonymous, Some(FlagType::String));
        assert_eq!((off.value, off.reason), (None, FlagReason::Disabled));
    }
}
