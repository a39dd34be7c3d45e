//! Errors from reading a history, with line numbers.

use std::io;

use thiserror::Error;

use crate::value::Value;

/// An invalid history file, with the offending line.
#[derive(Debug, Error)]
#[error("line {line}")]
pub struct ReadError {
    /// The 1-based line number.
    pub line: u64,
    /// The problem on that line.
    #[source]
    pub problem: Problem,
}

impl ReadError {
    /// Creates an error for `problem` at `line`.
    pub fn new(line: u64, problem: Problem) -> Self {
        Self { line, problem }
    }

    /// A line that is not valid EDN, JSON or log output.
    pub fn syntax(line: u64, message: impl Into<String>) -> Self {
        Self::new(line, Problem::Syntax(message.into()))
    }

    /// A map with a duplicate key.
    pub(super) fn duplicate_key(line: u64, key: &Value) -> Self {
        Self::syntax(line, format!("key `{}` appears twice in one map", key.label()))
    }

    /// A line that is well-formed but is not a valid event.
    pub fn event(line: u64, message: impl Into<String>) -> Self {
        Self::new(line, Problem::Event(message.into()))
    }
}

/// The ways in which a history can be invalid.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum Problem {
    /// Reading the file failed.
    #[error("failed to read the file")]
    Io(#[from] io::Error),
    /// The file contains no events.
    #[error("the history is empty: no event was found")]
    Empty,
    /// The file is not valid UTF-8.
    #[error("invalid UTF-8: the file is binary or uses another encoding; save it as UTF-8")]
    NotUtf8,
    /// The file ends in the middle of a value.
    #[error("unexpected end of file in {0}: the file is truncated")]
    Truncated(&'static str),
    /// A syntax error in the file's format.
    #[error("{0}")]
    Syntax(String),
    /// An event with a missing or invalid field.
    #[error("{0}")]
    Event(String),
    /// A completion without an invocation.
    #[error("process {process} completes `{f}` without an invocation{hint}")]
    NotInvoked {
        process: String,
        f: String,
        /// A possible cause, appended to the message.
        hint: &'static str,
    },
    /// A second completion of one operation.
    #[error(
        "process {process} completes `{f}` twice: its last operation, invoked in line {invoked}, \
         was completed in line {completed}"
    )]
    CompletedTwice {
        process: String,
        f: String,
        /// Line of the invocation.
        invoked: u64,
        /// Line of the first completion.
        completed: u64,
    },
    /// A second invocation before the first was completed.
    #[error(
        "process {process} invokes `{f}` while its operation on line {invoked} is still pending: \
         a process can run only one operation at a time"
    )]
    StillPending {
        process: String,
        f: String,
        /// Line of the open invocation.
        invoked: u64,
    },
    /// A completion whose function differs from its invocation's.
    #[error("process {process} completes `{f}`, but line {invoked} invoked `{invoked_f}`")]
    FunctionMismatch {
        process: String,
        /// The function of the completion.
        f: String,
        /// The function of the invocation.
        invoked_f: String,
        /// Line of the invocation.
        invoked: u64,
    },
    /// An event whose time is before that of an earlier event.
    #[error(
        "out of time order: time {time} ns precedes {before} ns on line {line}; sort the events \
         by `time`"
    )]
    TimeBackwards {
        /// This event's time, in nanoseconds.
        time: i64,
        /// The time that it should not precede.
        before: i64,
        /// The line that has the time `before`.
        line: u64,
    },
    /// An index that does not increase.
    #[error(
        "out of order: index {index} follows index {before}; sort the events by `index`, or omit \
         it if the file is in chronological order"
    )]
    IndexBackwards {
        /// This event's index.
        index: i64,
        /// The previous event's index.
        before: i64,
    },
}
