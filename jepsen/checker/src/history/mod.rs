//! Histories: the clients' requests, their timing, and their results.
//!
//! An [`Event`] is one line of a history: an invocation or a completion. [`Pairing`] combines the two
//! into an [`Operation`] and rejects malformed histories. Both are streamed, so only pending operations
//! are held in memory. The checkers interpret the operations.

mod cursor;
mod edn;
mod error;
mod event;
mod format;
mod json;
mod log;
mod pairing;
mod read;

use std::fmt;
use std::sync::Arc;

pub use error::{Problem, ReadError};
pub use format::Format;
pub use pairing::{Pairing, TIME_DISORDER_MAX_NANOSECONDS};
pub use read::{Events, Operations, ReadStats, operations};

use crate::value::Value;

/// A shared function or process name. A history has only a few distinct ones.
pub type Name = Arc<str>;

/// The process that an event belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Process {
    /// A numbered client, which runs one operation at a time.
    Client(i64),
    /// A client with a name.
    Named(Name),
    /// The file names no process. All such events count as one client.
    Unnamed,
    /// The fault injector: any process whose name contains `nemesis`. Checkers ignore it.
    Nemesis(Name),
}

impl Process {
    /// Whether this is the nemesis rather than a client.
    pub fn is_nemesis(&self) -> bool {
        match self {
            Self::Nemesis(_) => true,
            Self::Client(_) | Self::Named(_) | Self::Unnamed => false,
        }
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(number) => number.fmt(f),
            Self::Unnamed => f.write_str("without a number"),
            Self::Named(name) | Self::Nemesis(name) => name.fmt(f),
        }
    }
}

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The operation starts.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation did not take effect and never will.
    Fail,
    /// The outcome is unknown: the operation may have taken effect, or may do so later.
    Info,
}

/// One event of a history.
#[derive(Clone, Debug)]
pub struct Event {
    /// The 1-based line on which the event starts.
    pub line: u64,
    /// Its index, where the file gives one.
    pub index: Option<i64>,
    /// Monotonic time in nanoseconds, where the file gives one.
    pub time_nanoseconds: Option<i64>,
    /// The process that ran the operation.
    pub process: Process,
    /// Whether this is an invocation or a completion, and with which outcome.
    pub kind: Kind,
    /// The function name; empty if the file omits it.
    pub f: Name,
    /// The key, if the file gives it as a separate field.
    pub key: Option<Value>,
    /// The argument of an invocation, or the result of a completion.
    pub value: Value,
}

/// A point in a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    /// The number of earlier events. Checkers order events only by this.
    pub position: u64,
    /// The line of the event.
    pub line: u64,
    /// Monotonic time in nanoseconds, where the file gives one.
    pub time_nanoseconds: Option<i64>,
}

/// How an operation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It took effect between invocation and completion.
    Ok,
    /// It never took effect.
    Fail,
    /// It took effect at any time after its invocation, or never.
    Unknown,
}

/// An invocation paired with its completion.
#[derive(Clone, Debug)]
pub struct Operation {
    /// The process that ran the operation.
    pub process: Process,
    /// The function name; empty if the file omits it.
    pub f: Name,
    /// The key, if the file gives it as a separate field.
    pub key: Option<Value>,
    /// The value of the invocation.
    pub input: Value,
    /// The value of the completion; [`Value::Nil`] if there is none.
    pub output: Value,
    /// When it began.
    pub invoked: Moment,
    /// When it completed; `None` if the history ends first.
    pub completed: Option<Moment>,
    /// How it ended.
    pub outcome: Outcome,
}

impl Operation {
    /// The result if the operation succeeded and has one, otherwise the argument.
    pub fn result_or_input(&self) -> &Value {
        let has_result = self.outcome == Outcome::Ok && !self.output.is_nil();
        if has_result { &self.output } else { &self.input }
    }

    /// The latest position at which the operation can take effect; `u64::MAX` if its outcome is unknown.
    pub fn returned(&self) -> u64 {
        match (self.outcome, self.completed) {
            (Outcome::Ok | Outcome::Fail, Some(moment)) => moment.position,
            _ => u64::MAX,
        }
    }

    /// The lines of its two events, for messages.
    pub fn lines(&self) -> String {
        match self.completed {
            Some(end) => format!("lines {}–{}", self.invoked.line, end.line),
            None => format!("line {}, never completed", self.invoked.line),
        }
    }
}
