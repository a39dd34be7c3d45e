//! A lock that one client holds at a time: `acquire`, `release`.

use super::explain;
use super::{Call, Model, State, search};
use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::history::{Operation, Outcome};
use crate::report::{Location, Report};
use crate::value::Value;

/// An operation on a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    Acquire,
    Release,
}

struct Lock;

const FREE: State = 0;
const HELD: State = 1;

impl Model for Lock {
    type Action = Action;

    fn initial(&self) -> State {
        FREE
    }

    fn step(&mut self, state: State, action: Action) -> Option<State> {
        let (required, next) = match action {
            Action::Acquire => (FREE, HELD),
            Action::Release => (HELD, FREE),
        };
        (state == required).then_some(next)
    }

    fn is_read_only(&self, _action: Action) -> bool {
        false
    }
}

/// Checks linearizability of one lock.
#[derive(Default)]
pub struct Mutex {
    calls: Vec<Call<Action>>,
    locations: Vec<Location>,
    operations: u64,
    /// The first operation's argument and line.
    first_input: Option<(Value, u64)>,
}

impl Mutex {
    /// Checks that all operations have the same argument, since different ones may name different locks.
    fn check_same_input(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let input = &operation.input;
        let first = (input.clone(), operation.invoked.line);
        let (first, line) = self.first_input.get_or_insert(first);
        if first == input {
            return Ok(());
        }
        let (input, first) = (input.shortened(), first.shortened());
        let message = format!(
            "its value is `{input}`, but line {line} has `{first}`: if these are lock names, move \
             them to the `key` field; otherwise omit them"
        );
        Err(ModelMismatch::new(operation, message))
    }
}

impl Checker for Mutex {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        self.check_same_input(operation)?;
        let action = match &*operation.f {
            "acquire" => Action::Acquire,
            "release" => Action::Release,
            _ => {
                return Err(ModelMismatch::unknown_function(operation, "acquire, release"));
            }
        };
        if operation.outcome == Outcome::Fail {
            return Ok(());
        }
        self.calls.push(Call {
            action,
            invoked: operation.invoked.position,
            returned: operation.returned(),
            source: self.locations.len() as u32,
        });
        self.locations.push(Location::from_operation(operation));
        Ok(())
    }

    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        let explainer = explain::Explainer {
            calls: &self.calls,
            locations: &self.locations,
            describe: &|action| match action {
                Action::Acquire => "acquire".to_owned(),
                Action::Release => "release".to_owned(),
            },
            state: &|state| match state {
                FREE => "free".to_owned(),
                _ => "held".to_owned(),
            },
        };
        explainer.conclude(search(&mut Lock, &self.calls, budget), &mut report);
        report
    }
}
