//! Compares and converts values that are stored as text.
//!
//! MiniJinja orders values of different types by their type, so that any text is greater than any number. Here,
//! text counts as the number or boolean that it spells, and values without an order are an error, as in Jinja2.
//! Errors never quote a value, which may be a secret.

use std::cmp::Ordering;

use minijinja::value::{Rest, ValueKind, ValueOrKwargs};
use minijinja::{Environment, Error, ErrorKind, State, Value, filters};

/// The function that evaluates a chain of comparisons. Its arguments alternate between operands and operators.
pub(super) const COMPARE: &str = "__compare__";

/// Adds [`COMPARE`], and replaces the built-in tests and filters that compare or convert text.
pub(super) fn install(environment: &mut Environment<'_>) {
    environment.add_function(COMPARE, |state: &mut State, chain: Rest<Value>| {
        for link in chain.windows(3).step_by(2) {
            if !holds(state, &link[0], link[1].as_str().unwrap_or_default(), &link[2])? {
                return Ok(false);
            }
        }
        Ok::<_, Error>(true)
    });
    let tests: [&[&'static str]; 7] = [
        &["==", "eq", "equalto"],
        &["!=", "ne"],
        &["<", "lt", "lessthan"],
        &["<=", "le"],
        &[">", "gt", "greaterthan"],
        &[">=", "ge"],
        &["in"],
    ];
    for names in tests {
        let operator = names[0];
        for name in names {
            environment.add_test(*name, move |state: &mut State, left: Value, right: Value| {
                // `selectattr` passes attributes that some items lack.
                if left.is_undefined() && matches!(operator, "==" | "!=" | "in") {
                    return Ok(operator == "!=");
                }
                holds(state, &left, operator, &right)
            });
        }
    }
    environment.add_filter("bool", |state: &State, value: Value| match value.as_str() {
        Some(text) => boolean(text).or(text.trim().is_empty().then_some(false)).ok_or_else(|| {
            invalid("`bool` takes true, false, yes, no, on, off, 1, 0 or empty text".to_owned())
        }),
        None => filters::bool(state, &value),
    });
    for (name, builtin) in [
        ("int", Value::from_function(filters::int)),
        ("float", Value::from_function(filters::float)),
    ] {
        environment.add_filter(name, move |state: &mut State, arguments: Rest<ValueOrKwargs>| {
            let mut arguments = arguments.into_values();
            // A value from a file ends with a newline.
            if let Some(trimmed) = arguments.first().and_then(Value::as_str).map(str::trim) {
                arguments[0] = Value::from(trimmed);
            }
            builtin.call(state, &arguments)
        });
    }
}

fn invalid(problem: String) -> Error {
    Error::new(ErrorKind::InvalidOperation, problem)
}

fn holds(state: &State, left: &Value, operator: &str, right: &Value) -> Result<bool, Error> {
    if left.is_undefined() || right.is_undefined() {
        return Err(ErrorKind::UndefinedError.into());
    }
    Ok(match operator {
        "==" => are_equal(left, right),
        "!=" => !are_equal(left, right),
        "<" => order(left, right)?.is_lt(),
        "<=" => order(left, right)?.is_le(),
        ">" => order(left, right)?.is_gt(),
        ">=" => order(left, right)?.is_ge(),
        _ => contains(state, right, left)? == (operator == "in"),
    })
}

fn are_equal(left: &Value, right: &Value) -> bool {
    let spells = |text: &Value, other: &Value| match (text.as_str(), other.kind()) {
        (Some(text), ValueKind::Number) => number(text).as_ref() == Some(other),
        (Some(text), ValueKind::Bool) => boolean(text) == Some(other.is_true()),
        _ => false,
    };
    left == right || spells(left, right) || spells(right, left)
}

fn order(left: &Value, right: &Value) -> Result<Ordering, Error> {
    let as_number = |value: &Value| match value.kind() {
        ValueKind::Number | ValueKind::Bool => Some(value.clone()),
        _ => value.as_str().and_then(number),
    };
    if let (Some(left), Some(right)) = (as_number(left), as_number(right)) {
        return Ok(left.cmp(&right));
    }
    match (left.kind(), right.kind()) {
        (ValueKind::String, ValueKind::String)
        | (ValueKind::Seq | ValueKind::Iterable, ValueKind::Seq | ValueKind::Iterable) => {
            Ok(left.cmp(right))
        }
        (left, right) => Err(invalid(format!("cannot order {left} and {right}"))),
    }
}

fn contains(state: &State, container: &Value, item: &Value) -> Result<bool, Error> {
    match container.kind() {
        ValueKind::Seq | ValueKind::Iterable => {
            for candidate in container.try_iter()? {
                state.consume_fuel(1)?;
                if are_equal(&candidate, item) {
                    return Ok(true);
                }
            }
            Ok(false)
        }
        ValueKind::String | ValueKind::Map => minijinja::tests::is_in(state, item, container),
        kind => Err(invalid(format!("`in` needs text, a list or a map, not {kind}"))),
    }
}

fn number(text: &str) -> Option<Value> {
    let text = text.trim();
    let float = || text.parse::<f64>().ok().filter(|float| float.is_finite()).map(Value::from);
    text.parse::<i128>().ok().map(Value::from).or_else(float)
}

fn boolean(text: &str) -> Option<bool> {
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    }
}
