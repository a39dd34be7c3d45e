//! The commands, flags, exit codes and JSON fields of the previous release still exist.

use serde_json::{Value, json};

use super::run_script;
use crate::cli::{Cli, CommandOutput};
use crate::etcd::servers::start_quorate;

/// Returns whether `value` has all fields of `shape`, with the same types. New fields are allowed.
///
/// A shape is a JSON value with type names as leaves. `NoneType` was null and `list` was an empty
/// array, so their content is unknown.
fn has_shape(value: &Value, shape: &Value) -> bool {
    match (value, shape) {
        (Value::Object(fields), Value::Object(shapes)) => shapes.iter().all(|(name, shape)| {
            let field = fields.get(name);
            field.is_some_and(|field| has_shape(field, shape))
        }),
        (Value::Array(items), Value::Array(shapes)) => {
            items.first().is_none_or(|item| has_shape(item, &shapes[0]))
        }
        (_, Value::String(name)) => match value {
            _ if name == "NoneType" => true,
            Value::Null => true,
            Value::Bool(_) => name == "bool",
            Value::Number(_) => name == "int" || name == "float",
            Value::String(_) => name == "str",
            Value::Array(_) => name == "list",
            Value::Object(_) => false,
        },
        _ => false,
    }
}

#[test]
fn a_shape_allows_new_fields_but_not_missing_or_retyped_ones() {
    let shape = json!({"a": "int", "b": [{"c": "str"}]});
    let extended = json!({"a": 1, "b": [{"c": "", "d": 2}]});
    assert!(has_shape(&extended, &shape));
    assert!(!has_shape(&json!({"a": 1, "b": [{}]}), &shape));
    assert!(!has_shape(&json!({"a": "1", "b": []}), &shape));
}

#[tokio::test]
async fn a_script_for_release_6_prints_the_same() {
    let cluster = start_quorate(3).await;
    let ran = run_script("release-6/program", &cluster).await;
    let (output, expected) = (ran.text(), include_str!("release-6/program.txt"));
    for (number, (line, expected)) in (1..).zip(output.lines().zip(expected.lines())) {
        let matches = if expected.starts_with('{') {
            let shape = serde_json::from_str(expected).unwrap();
            serde_json::from_str(line).is_ok_and(|value| has_shape(&value, &shape))
        } else {
            line == expected
        };
        assert!(
            matches,
            "program.txt:{number}\nexpected: {expected}\nactual:   {line}\n{}",
            ran.stderr
        );
    }
    assert_eq!(output.lines().count(), expected.lines().count(), "{output}");
}

async fn help(command: &str, flag: Option<&str>) -> CommandOutput {
    let line = format!("{command} {} --help", flag.unwrap_or_default());
    Cli::default().run(&line).await
}

/// Returns whether a help text lists `flag` as an option.
fn lists(help: &str, flag: &str) -> bool {
    help.lines().any(|line| {
        let mut words = line.split_whitespace().skip_while(|word| word.ends_with(','));
        words.next() == Some(flag)
    })
}

/// Each line of `surface.txt` is `COMMAND: FLAG…`.
#[tokio::test]
async fn all_commands_and_flags_of_release_6_are_accepted() {
    let mut missing = Vec::new();
    for line in include_str!("release-6/surface.txt").lines() {
        let (command, flags) = line.split_once(':').unwrap();
        let shown = help(command, None).await;
        if shown.code != 0 {
            missing.push(command.to_owned());
            continue;
        }
        let text = shown.text();
        for flag in flags.split_whitespace().filter(|flag| !lists(&text, flag)) {
            // The flag may have become a hidden alias.
            let tried = help(command, Some(flag)).await;
            if tried.stderr.contains("unexpected argument") {
                missing.push(format!("{command} {flag}"));
            }
        }
    }
    assert!(missing.is_empty(), "no longer accepted: {missing:?}");
}
