//! The interface of all checkers: consume a history's operations one at a time, then report anomalies.

use thiserror::Error;

use crate::budget::Budget;
use crate::history::{Operation, Outcome};
use crate::report::Report;
use crate::value::Value;

/// Maximum operations per check, so that their indexes fit comfortably in 32 bits.
pub const OPERATIONS_MAX: u32 = 1 << 30;

/// An operation that does not fit the model.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("line {line}: the operation does not fit the model: {reason}")]
pub struct ModelMismatch {
    /// The line of its invocation.
    pub line: u64,
    /// Why it does not fit.
    pub reason: String,
}

impl ModelMismatch {
    /// Creates an error for `operation` with the reason `reason`.
    pub fn new(operation: &Operation, reason: impl Into<String>) -> Self {
        Self { line: operation.invoked.line, reason: reason.into() }
    }

    /// Creates an error for an unsupported function. `supported` lists the supported ones.
    pub fn unknown_function(operation: &Operation, supported: &str) -> Self {
        let f = &operation.f;
        Self::new(operation, format!("unknown function `{f}`; expected one of: {supported}"))
    }
}

/// The value of a write or add. The completion may repeat or omit the invocation's value.
///
/// # Errors
///
/// The completion has a different value, so it is unclear which one took effect.
pub(crate) fn write_value(operation: &Operation) -> Result<&Value, ModelMismatch> {
    let (input, output) = (&operation.input, &operation.output);
    if operation.outcome != Outcome::Ok || output.is_nil() || input == output {
        return Ok(input);
    }
    if input.is_nil() {
        return Ok(output);
    }
    let (f, input, output) = (&operation.f, input.shortened(), output.shortened());
    let reason = format!(
        "`{f}` was invoked with `{input}` and completed with `{output}`: a completion must \
         repeat the value or omit it"
    );
    Err(ModelMismatch::new(operation, reason))
}

/// The result of a successful read.
///
/// # Errors
///
/// The read was invoked with an argument, perhaps a key that the model does not expect.
pub(crate) fn read_result(operation: &Operation) -> Result<&Value, ModelMismatch> {
    let (input, output) = (&operation.input, &operation.output);
    let is_pair = matches!(input.as_pair(), Some((_, Value::Nil)));
    if input.is_nil() || (input == output && !is_pair) {
        return Ok(output);
    }
    let reason = if is_pair {
        format!(
            "a read was invoked with `{}`: if values are [KEY VALUE], check each key separately \
             (--independent)",
            input.shortened()
        )
    } else {
        format!(
            "a read takes no value, found `{}`: if it is a key, move it to the `key` field",
            input.shortened()
        )
    };
    Err(ModelMismatch::new(operation, reason))
}

/// The elements that a read of a set returned, in any order.
///
/// # Errors
///
/// See [`read_result`]. Also fails if the result is not a list or set.
pub(crate) fn read_elements(operation: &Operation) -> Result<&[Value], ModelMismatch> {
    let (input, output) = (&operation.input, &operation.output);
    let key = input.as_pair().map(|(key, _)| key);
    // Some clients omit the key from the result of a per-key set read.
    let keyed = key.is_none() || output.as_pair().map(|(key, _)| key) == key;
    let elements = if keyed { read_result(operation)? } else { output };
    elements.as_elements().ok_or_else(|| {
        let reason = format!("a read must return a list, not `{}`", output.shortened());
        ModelMismatch::new(operation, reason)
    })
}

/// Checks a history against one model.
pub trait Checker {
    /// Consumes the next operation. Operations arrive in completion order, followed by those that never
    /// completed.
    ///
    /// # Errors
    ///
    /// The operation does not fit the model.
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch>;

    /// Checks all consumed operations and reports the anomalies.
    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report;
}
