//! The reference of error reasons.
//!
//! Error enums cannot be enumerated at run time, so this reads the `match` arms that give each variant its
//! reason, code and effect.

use std::collections::BTreeSet;

use quorate_types::Reason;

use super::{read, table};

const INTRODUCTION: &str = "\
# Error reasons

Match on an error's reason, which never changes, and not on its message. gRPC has the reason in `google.rpc.ErrorInfo`,
with the `effect` in its metadata; the [HTTP API](../guide/http.md#errors) has both in the body.

| effect | meaning |
| --- | --- |
| `none` | this attempt changed nothing, and never will |
| `applied` | the write took effect |
| `unknown` | the write may have taken effect, or may still do so. The same holds if no response arrives |

The table lists the usual effects; the one in the error is authoritative. A *transient* error can go away by itself:
retry after the delay in `google.rpc.RetryInfo`, if there is one. Unless the effect is `none`, follow the
[rules for retries](consistency.md#retries-and-request-ids). Later versions may add reasons: handle those by their code.

";

/// The rows of the reasons that are not variants of [`Reason`].
const OTHER_REASONS: [[&str; 5]; 1] = [[
    "`SECRET_KEY_MISSING`",
    "`FAILED_PRECONDITION`, `UNAVAILABLE`",
    "none",
    "if `UNAVAILABLE`",
    "This node [lacks the key](../guide/secrets.md#if-a-key-is-missing) of a secret.",
]];

/// One variant in the pattern of a `match` arm.
struct Arm {
    /// Such as `GatewayError::NoLeader`.
    variant: String,
    /// The source text from the arm's arrow to the next arrow.
    result: String,
}

impl Arm {
    /// Returns the variant that follows `prefix`, such as `Code::`, in the result.
    fn value(&self, prefix: &str) -> Option<&str> {
        paths(&self.result).find_map(|path| path.strip_prefix(prefix))
    }
}

/// Splits source text into identifiers and paths.
fn paths(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != ':')
}

/// Returns the text between the first `start` and the next `end`.
fn between<'a>(source: &'a str, start: &str, end: &str) -> &'a str {
    let rest = source.split_once(start).map(|parts| parts.1);
    let found = rest.and_then(|rest| rest.split_once(end));
    found.unwrap_or_else(|| panic!("`{start}` has moved")).0
}

/// Parses the body of a function that consists of one `match` on an error.
fn arms(body: &str) -> Vec<Arm> {
    let mut arms = Vec::new();
    for (pattern, result) in body.split("=>").zip(body.split("=>").skip(1)) {
        let variants = paths(pattern).filter(|path| path.contains("Error::"));
        arms.extend(
            variants.map(|variant| Arm { variant: variant.to_owned(), result: result.to_owned() }),
        );
    }
    arms
}

fn method_arms(source: &str, error_type: &str, method: &str) -> Vec<Arm> {
    let body = between(source, &format!("pub fn {method}(&self)"), "\n    }\n");
    arms(&body.replace("Self", error_type))
}

/// The arms that classify the errors of the gateway and the eventual store.
struct Classification {
    reasons: Vec<Arm>,
    codes: Vec<Arm>,
    effects: Vec<Arm>,
}

impl Classification {
    fn from_source() -> Self {
        let files = walkdir::WalkDir::new("gateway/src/request/errors").sort_by_file_name();
        let source: String = (files.into_iter().map(Result::unwrap))
            .filter(|file| file.file_type().is_file())
            .map(|file| read(file.path().to_str().unwrap()))
            .collect();
        let mut reasons = method_arms(&source, "GatewayError", "reason");
        for name in ["access", "eventual", "write"] {
            let start = format!("fn {name}_code_and_reason(");
            reasons.extend(arms(between(&source, &start, "\n}\n")));
        }
        let mut effects = method_arms(&source, "GatewayError", "effect");
        let eventual = read("eventual/src/error.rs");
        effects.extend(method_arms(&eventual, "EventualError", "effect"));
        Self { reasons, codes: method_arms(&source, "GatewayError", "code"), effects }
    }

    /// Returns the lists of codes and effects that occur with a variant of [`Reason`].
    fn codes_and_effects(&self, reason: &str) -> [String; 2] {
        let mut causes: Vec<&Arm> =
            (self.reasons.iter()).filter(|arm| arm.value("Reason::") == Some(reason)).collect();
        if causes.is_empty() {
            // This variant carries its reason as a value.
            causes.extend((self.reasons.iter()).find(|arm| arm.variant == "GatewayError::Field"));
        }
        let (mut codes, mut effects) = (BTreeSet::new(), BTreeSet::new());
        for cause in causes {
            let code = self.codes.iter().find(|arm| arm.variant == cause.variant);
            codes.insert(code_name(code.unwrap_or(cause).value("Code::").unwrap()));
            for arm in self.effects.iter().filter(|it| it.variant == cause.variant) {
                effects.insert(arm.value("Effect::").unwrap_or("varies").to_lowercase());
            }
        }
        assert!(!codes.is_empty(), "found no code for {reason}");
        let effects = if effects.contains("varies") {
            "varies".to_owned()
        } else if effects.is_empty() {
            // `AccessError` and `WriteError` reject a request before it runs.
            "none".to_owned()
        } else {
            Vec::from_iter(effects).join(" or ")
        };
        [Vec::from_iter(codes).join(", "), effects]
    }
}

/// Converts `NotFound` to a code span with `NOT_FOUND`.
fn code_name(variant: &str) -> String {
    let mut name = String::new();
    for letter in variant.chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    format!("`{name}`")
}

/// Returns the doc comment of a reason.
fn meaning(declarations: &str, reason: Reason) -> String {
    let declaration = format!("\n    {reason:?} = ");
    let lines = between(declarations, "reasons! {", &declaration).lines();
    let comments = lines.rev().map_while(|line| line.strip_prefix("    ///"));
    comments.fold(String::new(), |rest, line| format!("{line}{rest}"))
}

/// Returns the page as Markdown.
pub fn page() -> String {
    let classification = Classification::from_source();
    let (declarations, client) =
        (read("base/types/src/error.rs"), read("clients/rust/src/retry.rs"));
    let transient = between(&client, "fn is_transient(", "=> true");
    let mut rows = Vec::from(OTHER_REASONS.map(|row| row.map(str::to_owned)));
    for reason in Reason::ALL {
        let variant = format!("{reason:?}");
        let [codes, effects] = classification.codes_and_effects(&variant);
        let is_transient = paths(transient).any(|path| path == format!("Reason::{variant}"));
        rows.push([
            format!("`{reason}`"),
            codes,
            effects,
            String::from(if is_transient { "yes" } else { "no" }),
            meaning(&declarations, *reason),
        ]);
    }
    rows.sort();
    let header = ["reason", "gRPC code", "effect", "transient", "meaning"];
    INTRODUCTION.to_owned() + &table(header, rows.into_iter())
}
