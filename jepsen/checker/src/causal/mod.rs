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

use crate::checker::ModelMismatch;
use crate::history::Operation;
use crate::value::Value;

/// The operation's `key` field, which is required.
fn key(operation: &Operation) -> Result<Value, ModelMismatch> {
    let key = operation.key.clone();
    key.ok_or_else(|| ModelMismatch::new(operation, "missing `key`"))
}

/// A write's value and causal context. Accepts `{value, context}`, or a bare value with an empty context.
fn parse_write(operation: &Operation) -> Result<(Value, Vec<Value>), ModelMismatch> {
    let input = &operation.input;
    let Some(value) = input.field("value") else {
        return match input.as_map() {
            None => Ok((input.clone(), Vec::new())),
            Some(_) => Err(ModelMismatch::new(operation, format!("`{input}` has no `value`"))),
        };
    };
    Ok((value.clone(), context(operation)?))
}

/// The causal context of a write or delete: the values that its client had seen.
fn context(operation: &Operation) -> Result<Vec<Value>, ModelMismatch> {
    match operation.input.field("context") {
        None | Some(Value::Nil) => Ok(Vec::new()),
        Some(context) => match context.as_elements() {
            Some(values) => Ok(values.to_vec()),
            None => Err(ModelMismatch::new(
                operation,
                format!("context `{context}` is not a list of values"),
            )),
        },
    }
}

/// The siblings that a read returned; nil means none.
fn read_values(operation: &Operation) -> Result<&[Value], ModelMismatch> {
    match &operation.output {
        Value::Nil => Ok(&[]),
        output => output.as_elements().ok_or_else(|| {
            ModelMismatch::new(
                operation,
                format!("a read must return a list of values, not `{}`", output.shortened()),
            )
        }),
    }
}
