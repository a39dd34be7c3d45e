//! Checkers for weaker guarantees: bounded staleness, sessions, causality, and absorption of eventual
//! writes into the log.

mod bounded;
mod mixed;
mod sessions;
mod siblings;

pub use bounded::Bounded;
pub use mixed::Mixed;
pub use sessions::Sessions;
pub use siblings::Siblings;

use crate::checker::Misfit;
use crate::history::Operation;
use crate::value::Value;

/// The operation's `key` field, which is required.
fn key(operation: &Operation) -> Result<Value, Misfit> {
    let key = operation.key.clone();
    key.ok_or_else(|| Misfit::new(operation, "missing `key`"))
}

/// A write's value and causal context. Accepts `{value, context}`, or a bare value with an empty context.
fn written(operation: &Operation) -> Result<(Value, Vec<Value>), Misfit> {
    let asked = &operation.asked;
    let Some(value) = asked.field("value") else {
        return match asked.as_map() {
            None => Ok((asked.clone(), Vec::new())),
            Some(_) => Err(Misfit::new(operation, format!("`{asked}` has no `value`"))),
        };
    };
    Ok((value.clone(), context(operation)?))
}

/// The causal context of a write or delete: the values that its client had seen.
fn context(operation: &Operation) -> Result<Vec<Value>, Misfit> {
    match operation.asked.field("context") {
        None | Some(Value::Nil) => Ok(Vec::new()),
        Some(context) => match context.as_elements() {
            Some(values) => Ok(values.to_vec()),
            None => Err(Misfit::new(
                operation,
                format!("context `{context}` is not a list of values"),
            )),
        },
    }
}

/// The siblings that a read returned; nil means none.
fn shown(operation: &Operation) -> Result<&[Value], Misfit> {
    match &operation.answered {
        Value::Nil => Ok(&[]),
        answered => answered.as_elements().ok_or_else(|| {
            Misfit::new(
                operation,
                format!(
                    "a read must return a list of values, not `{}`",
                    answered.shortened()
                ),
            )
        }),
    }
}
