//! A key-value store of strings with `get`, `put` and `append`, as used in distributed systems courses.
//! An absent key reads as the empty string.

use super::explain;
use super::{Call, Model, SearchResult, State, search};
use crate::budget::{Budget, LimitExceeded};
use crate::checker::{Checker, ModelMismatch, read_result, write_value};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome};
use crate::report::{Location, Report, Verdict};
use crate::value::Value;

/// An operation on one key. Strings are interned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    Get(State),
    Put(State),
    Append(State),
}

/// The step limit for each key in the first round.
const INITIAL_STEPS: u64 = 100_000;
/// The factor by which the step limit grows in each later round.
const STEPS_GROWTH: u64 = 8;
/// The ID of the initial, empty string.
const EMPTY: State = 0;

/// Interned strings, with a cache of concatenations.
struct Strings {
    ids: FastMap<Box<str>, State>,
    strings: Vec<Box<str>>,
    appended: FastMap<(State, State), State>,
}

impl Default for Strings {
    fn default() -> Self {
        let mut strings =
            Self { ids: FastMap::default(), strings: Vec::new(), appended: FastMap::default() };
        let empty = strings.id("");
        debug_assert_eq!(empty, EMPTY, "the empty string is interned first");
        strings
    }
}

impl Strings {
    fn id(&mut self, string: &str) -> State {
        if let Some(id) = self.ids.get(string) {
            return *id;
        }
        let id = self.strings.len() as State;
        self.strings.push(string.into());
        self.ids.insert(string.into(), id);
        id
    }
}

impl Model for Strings {
    type Action = Action;

    fn initial(&self) -> State {
        EMPTY
    }

    fn step(&mut self, state: State, action: Action) -> Option<State> {
        match action {
            Action::Get(seen) => (seen == state).then_some(state),
            Action::Put(string) => Some(string),
            Action::Append(string) => {
                if let Some(concatenated) = self.appended.get(&(state, string)) {
                    return Some(*concatenated);
                }
                let parts = [state, string].map(|id| &*self.strings[id as usize]);
                let concatenated = self.id(&parts.concat());
                self.appended.insert((state, string), concatenated);
                Some(concatenated)
            }
        }
    }

    fn is_read_only(&self, action: Action) -> bool {
        matches!(action, Action::Get(_))
    }

    fn overwrites(&self, action: Action) -> bool {
        matches!(action, Action::Put(_))
    }

    fn can_reach(&self, state: State, action: Action) -> bool {
        match action {
            Action::Put(_) | Action::Append(_) => true,
            Action::Get(seen) => {
                let [seen, state] = [seen, state].map(|id| &*self.strings[id as usize]);
                seen.starts_with(state)
            }
        }
    }
}

/// Checks linearizability for all keys.
#[derive(Default)]
pub struct AppendKv {
    strings: Strings,
    keys: Vec<(Value, Vec<Call<Action>>)>,
    ids: FastMap<Value, usize>,
    locations: Vec<Location>,
    operations: u64,
}

impl AppendKv {
    fn string(&mut self, operation: &Operation, value: &Value) -> Result<State, ModelMismatch> {
        match value {
            Value::Nil => Ok(EMPTY),
            Value::Text(text) => Ok(self.strings.id(text)),
            Value::Bool(_)
            | Value::Int(_)
            | Value::Number(_)
            | Value::Name(_)
            | Value::List(_)
            | Value::Set(_)
            | Value::Map(_)
            | Value::Tagged(_) => {
                let message = format!("values must be strings, not `{}`", value.shortened());
                Err(ModelMismatch::new(operation, message))
            }
        }
    }

    fn action(&mut self, operation: &Operation) -> Result<Option<Action>, ModelMismatch> {
        Ok(match &*operation.f {
            "get" if operation.outcome == Outcome::Ok => {
                Some(Action::Get(self.string(operation, read_result(operation)?)?))
            }
            "get" => None,
            "put" => Some(Action::Put(self.string(operation, write_value(operation)?)?)),
            "append" => Some(Action::Append(self.string(operation, write_value(operation)?)?)),
            _ => {
                return Err(ModelMismatch::unknown_function(operation, "get, put, append"));
            }
        })
    }

    fn key(&mut self, operation: &Operation) -> Result<usize, ModelMismatch> {
        let Some(key) = &operation.key else {
            return Err(ModelMismatch::new(operation, "missing `key`"));
        };
        if let Some(number) = self.ids.get(key) {
            return Ok(*number);
        }
        self.ids.insert(key.clone(), self.keys.len());
        self.keys.push((key.clone(), Vec::new()));
        Ok(self.keys.len() - 1)
    }
}

impl Checker for AppendKv {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let key = self.key(operation)?;
        let action = self.action(operation)?;
        let Some(action) = action.filter(|_| operation.outcome != Outcome::Fail) else {
            return Ok(());
        };
        self.keys[key].1.push(Call {
            action,
            invoked: operation.invoked.position,
            returned: operation.returned(),
            source: self.locations.len() as u32,
        });
        self.locations.push(Location::from_operation(operation));
        Ok(())
    }

    /// The hardest key of an invalid history can take a thousand times as long as the others, and one
    /// invalid key decides the verdict. So all keys are searched with a small step limit, which then
    /// grows for the undecided ones.
    fn check(mut self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        let keys = std::mem::take(&mut self.keys);
        let mut undecided: Vec<&(Value, Vec<Call<Action>>)> = keys.iter().collect();
        let mut steps = INITIAL_STEPS;
        while !undecided.is_empty() && report.verdict != Verdict::Invalid {
            undecided.retain(|(key, calls)| {
                budget.set_step_limit(steps);
                match search(&mut self.strings, calls, budget) {
                    SearchResult::Unknown(LimitExceeded::Steps) => true,
                    decided => {
                        report.merge(&key.label(), self.explain(calls, decided));
                        false
                    }
                }
            });
            steps = steps.saturating_mul(STEPS_GROWTH);
        }
        budget.set_step_limit(u64::MAX);
        if !undecided.is_empty() {
            let count = undecided.len();
            let remark =
                format!("{count} more keys were left undecided: one key is already invalid");
            report.remarks.push(remark);
        }
        report
    }
}

impl AppendKv {
    fn explain(&self, calls: &[Call<Action>], decided: SearchResult) -> Report {
        let mut part = Report::valid(0);
        let string = |id: State| format!("{:?}", self.strings.strings[id as usize]);
        let explainer = explain::Explainer {
            calls,
            locations: &self.locations,
            describe: &|action| match action {
                Action::Get(seen) => format!("get {}", string(seen)),
                Action::Put(put) => format!("put {}", string(put)),
                Action::Append(end) => format!("append {}", string(end)),
            },
            state: &string,
        };
        explainer.conclude(decided, &mut part);
        part
    }
}
