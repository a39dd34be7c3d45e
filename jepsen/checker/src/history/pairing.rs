//! Pairs events into operations, and rejects malformed histories.

use std::collections::BTreeMap;
use std::vec::IntoIter;

use super::error::{Problem, ReadError};
use super::{Event, Kind, Moment, Operation, Outcome, Process};
use crate::hash::FastMap;
use crate::value::Value;

/// How far the time of an event without an index may precede that of an earlier line. Recorders read the clock
/// before they append to the file, so adjacent events can be slightly out of order, but not by whole seconds.
pub const TIME_DISORDER_MAX_NANOSECONDS: i64 = 1_000_000_000;

/// Operations that are still pending when the history ends.
pub(super) type PendingOperations = IntoIter<Operation>;

/// Pairs invocations with completions, one event at a time.
#[derive(Debug, Default)]
pub struct Pairing {
    position: u64,
    index: Option<i64>,
    latest: Option<(i64, u64)>,
    /// The latest invocation time among the operations completed so far, and its line.
    last_invoked: Option<(i64, u64)>,
    processes: FastMap<Process, ProcessState>,
}

/// The state of a process.
#[derive(Debug)]
enum ProcessState {
    PendingOperations(Box<PendingOperation>),
    Done { invoked: u64, completed: u64, time: Option<i64> },
}

/// A pending operation.
#[derive(Debug)]
struct PendingOperation {
    invocation: Event,
    position: u64,
    /// The value of [`Pairing::last_invoked`] at invocation. This operation must not end before that time.
    after: Option<(i64, u64)>,
}

impl Pairing {
    /// Consumes the next event and returns the operation that it completes, if any.
    ///
    /// # Errors
    ///
    /// The event is inconsistent with earlier events.
    pub fn event(&mut self, mut event: Event) -> Result<Option<Operation>, ReadError> {
        // An index states the order. Old versions of Jepsen read the clock before they reconnected a client.
        if let (Some(_), Some(time), Some((latest, _))) =
            (event.index, &mut event.time_nanoseconds, self.latest)
        {
            *time = latest.max(*time);
        }
        self.check_order(&event)?;
        let position = self.position;
        self.position += 1;
        if event.process.is_nemesis() {
            return Ok(None);
        }
        match event.kind {
            Kind::Invoke => self.invoke(event, position).map(|()| None),
            Kind::Ok | Kind::Fail | Kind::Info => self.complete(event, position).map(Some),
        }
    }

    /// Returns the operations that are still pending, in invocation order, with unknown outcomes.
    pub fn finish(self) -> PendingOperations {
        let mut open = BTreeMap::new();
        for state in self.processes.into_values() {
            if let ProcessState::PendingOperations(pending) = state {
                let PendingOperation { invocation, position, .. } = *pending;
                open.insert(position, operation(invocation, position, None));
            }
        }
        open.into_values().collect::<Vec<_>>().into_iter()
    }

    /// Checks that indexes increase, and that times do so within the tolerance.
    fn check_order(&mut self, event: &Event) -> Result<(), ReadError> {
        if let (Some(before), Some(index)) = (self.index, event.index)
            && index <= before
        {
            let problem = Problem::IndexBackwards { index, before };
            return Err(ReadError::new(event.line, problem));
        }
        self.index = event.index.or(self.index);
        let Some(time) = event.time_nanoseconds else {
            return Ok(());
        };
        match self.latest {
            Some((before, line)) if time < before.saturating_sub(TIME_DISORDER_MAX_NANOSECONDS) => {
                return Err(time_backwards(event.line, time, before, line));
            }
            Some((before, _)) if time <= before => {}
            _ => self.latest = Some((time, event.line)),
        }
        Ok(())
    }

    fn invoke(&mut self, event: Event, position: u64) -> Result<(), ReadError> {
        match self.processes.get(&event.process) {
            Some(ProcessState::PendingOperations(open)) => {
                let problem = Problem::StillPending {
                    process: event.process.to_string(),
                    f: event.f.to_string(),
                    invoked: open.invocation.line,
                };
                return Err(ReadError::new(event.line, problem));
            }
            Some(ProcessState::Done { completed, time, .. }) => {
                check_not_before(&event, *time, *completed)?
            }
            None => {}
        }
        let process = event.process.clone();
        let pending = PendingOperation { invocation: event, position, after: self.last_invoked };
        self.processes.insert(process, ProcessState::PendingOperations(Box::new(pending)));
        Ok(())
    }

    fn complete(&mut self, event: Event, position: u64) -> Result<Operation, ReadError> {
        let state = self.processes.remove(&event.process);
        let pending = match state {
            Some(ProcessState::PendingOperations(pending)) => pending,
            Some(ProcessState::Done { invoked, completed, .. }) => {
                let problem = Problem::CompletedTwice {
                    process: event.process.to_string(),
                    f: event.f.to_string(),
                    invoked,
                    completed,
                };
                return Err(ReadError::new(event.line, problem));
            }
            None => {
                let problem = Problem::NotInvoked {
                    process: event.process.to_string(),
                    f: event.f.to_string(),
                    hint: match event.process {
                        Process::Named(_) => {
                            "; a process that is not a client must be named `nemesis`"
                        }
                        Process::Client(_) | Process::Unnamed | Process::Nemesis(_) => "",
                    },
                };
                return Err(ReadError::new(event.line, problem));
            }
        };
        let PendingOperation { invocation, position: invoked_at, after } = *pending;
        check_same_operation(&invocation, &event)?;
        // However late lines are written, an operation invoked after another one completed cannot end
        // before that one started. If it does, the file is a concatenation of several clients'
        // recordings.
        if let (Some(time), Some((invoked_time, line))) = (event.time_nanoseconds, after)
            && time < invoked_time
        {
            return Err(time_backwards(event.line, time, invoked_time, line));
        }
        if let Some(invoked_time) = invocation.time_nanoseconds
            && self.last_invoked.is_none_or(|(last, _)| last < invoked_time)
        {
            self.last_invoked = Some((invoked_time, invocation.line));
        }
        check_not_before(&event, invocation.time_nanoseconds, invocation.line)?;
        let done = ProcessState::Done {
            invoked: invocation.line,
            completed: event.line,
            time: event.time_nanoseconds.or(invocation.time_nanoseconds),
        };
        self.processes.insert(event.process.clone(), done);
        Ok(operation(invocation, invoked_at, Some((event, position))))
    }
}

fn time_backwards(line: u64, time: i64, before: i64, before_line: u64) -> ReadError {
    let problem = Problem::TimeBackwards { time, before, line: before_line };
    ReadError::new(line, problem)
}

/// Checks that time does not decrease within a process, which reads a single clock.
fn check_not_before(event: &Event, before: Option<i64>, line: u64) -> Result<(), ReadError> {
    match (event.time_nanoseconds, before) {
        (Some(time), Some(before)) if time < before => {
            Err(time_backwards(event.line, time, before, line))
        }
        _ => Ok(()),
    }
}

fn check_same_operation(invocation: &Event, completion: &Event) -> Result<(), ReadError> {
    if let (Some(expected), Some(key)) = (&invocation.key, &completion.key)
        && expected != key
    {
        let (process, line) = (&completion.process, invocation.line);
        let message = format!(
            "process {process} completes key `{key}`, but line {line} invoked `{expected}`"
        );
        return Err(ReadError::event(completion.line, message));
    }
    let (expected, f) = (&invocation.f, &completion.f);
    if expected == f || expected.is_empty() || f.is_empty() {
        return Ok(());
    }
    let problem = Problem::FunctionMismatch {
        process: completion.process.to_string(),
        f: f.to_string(),
        invoked_f: expected.to_string(),
        invoked: invocation.line,
    };
    Err(ReadError::new(completion.line, problem))
}

fn operation(invocation: Event, position: u64, completion: Option<(Event, u64)>) -> Operation {
    let invoked =
        Moment { position, line: invocation.line, time_nanoseconds: invocation.time_nanoseconds };
    let (outcome, completed, output, key) = match completion {
        None => (Outcome::Unknown, None, Value::Nil, None),
        Some((event, position)) => {
            let outcome = match event.kind {
                Kind::Ok => Outcome::Ok,
                Kind::Fail => Outcome::Fail,
                Kind::Info | Kind::Invoke => Outcome::Unknown,
            };
            let moment =
                Moment { position, line: event.line, time_nanoseconds: event.time_nanoseconds };
            (outcome, Some(moment), event.value, event.key)
        }
    };
    Operation {
        process: invocation.process,
        f: invocation.f,
        key: invocation.key.or(key),
        input: invocation.value,
        output,
        invoked,
        completed,
        outcome,
    }
}
