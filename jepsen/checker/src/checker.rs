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
#[error("line {line}: the operation does not fit the model: {what}")]
pub struct Misfit {
    /// The line of its invocation.
    pub line: u64,
    /// Why it does not fit.
    pub what: String,
}

impl Misfit {
    /// Creates an error for `operation` with the reason `what`.
    pub fn new(operation: &Operation, what: impl Into<String>) -> Self {
        Self {
            line: operation.invoked.line,
            what: what.into(),
        }
    }

    /// Creates an error for an unsupported function. `known` lists the supported ones.
    pub fn function(operation: &Operation, known: &str) -> Self {
        let f = &operation.f;
        Self::new(
            operation,
            format!("unknown function `{f}`; expected one of: {known}"),
        )
    }
}

/// The value of a write or add. The completion may repeat or omit the invocation's value.
///
/// # Errors
///
/// The completion has a different value, so it is unclear which one took effect.
pub(crate) fn put(operation: &Operation) -> Result<&Value, Misfit> {
    let (asked, answered) = (&operation.asked, &operation.answered);
    if operation.outcome != Outcome::Ok || answered.is_nil() || asked == answered {
        return Ok(asked);
    }
    if asked.is_nil() {
        return Ok(answered);
    }
    let (f, asked, answered) = (&operation.f, asked.shortened(), answered.shortened());
    let what = format!(
        "`{f}` was invoked with `{asked}` and completed with `{answered}`: a completion must \
         repeat the value or omit it"
    );
    Err(Misfit::new(operation, what))
}

/// The result of a successful read.
///
/// # Errors
///
/// The read was invoked with an argument, perhaps a key that the model does not expect.
pub(crate) fn saw(operation: &Operation) -> Result<&Value, Misfit> {
    let (asked, answered) = (&operation.asked, &operation.answered);
    let is_pair = matches!(asked.as_pair(), Some((_, Value::Nil)));
    if asked.is_nil() || (asked == answered && !is_pair) {
        return Ok(answered);
    }
    let what = if is_pair {
        format!(
            "a read was invoked with `{}`: if values are [KEY VALUE], check each key separately \
             (--independent)",
            asked.shortened()
        )
    } else {
        format!(
            "a read takes no value, found `{}`: if it is a key, move it to the `key` field",
            asked.shortened()
        )
    };
    Err(Misfit::new(operation, what))
}

/// The elements that a read of a set returned, in any order.
///
/// # Errors
///
/// See [`saw`]. Also fails if the result is not a list or set.
pub(crate) fn saw_elements(operation: &Operation) -> Result<&[Value], Misfit> {
    let (asked, answered) = (&operation.asked, &operation.answered);
    let key = asked.as_pair().map(|(key, _)| key);
    // Some clients omit the key from the result of a per-key set read.
    let keyed = key.is_none() || answered.as_pair().map(|(key, _)| key) == key;
    let elements = if keyed { saw(operation)? } else { answered };
    elements.as_elements().ok_or_else(|| {
        let what = format!("a read must return a list, not `{}`", answered.shortened());
        Misfit::new(operation, what)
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
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit>;

    /// Checks all consumed operations and reports the anomalies.
    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report;
}
