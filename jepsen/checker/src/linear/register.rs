//! A register with read, write, delete and compare-and-set. A read of nil saw no value: nothing
//! had been written yet, or it had been deleted.

use super::explain;
use super::reduce::reduce;
use super::{Call, Model, SearchResult, State, UniqueResult, search, unique};
use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch, read_result, write_value};
use crate::hash::FastSet;
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Location, Report};
use crate::value::Value;

/// An operation on a register. Values are interned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// Read this value.
    Read(State),
    /// Wrote this value.
    Write(State),
    /// Found the first value and replaced it with the second.
    Cas(State, State),
}

/// The sequential model of a register.
pub(super) struct Register;

/// The ID of nil, the initial value.
const INITIAL: State = 0;

impl Model for Register {
    type Action = Action;

    fn initial(&self) -> State {
        INITIAL
    }

    fn step(&mut self, state: State, action: Action) -> Option<State> {
        match action {
            Action::Read(seen) => (seen == state).then_some(state),
            Action::Write(value) => Some(value),
            Action::Cas(seen, value) => (seen == state).then_some(value),
        }
    }

    fn is_read_only(&self, action: Action) -> bool {
        match action {
            Action::Read(_) => true,
            Action::Write(_) => false,
            Action::Cas(seen, value) => seen == value,
        }
    }
}

/// The expected and new values of a compare-and-set.
fn cas_arguments(operation: &Operation) -> Result<(&Value, &Value), ModelMismatch> {
    let input = match operation.output {
        // The completion only reports success, so use the invocation's values.
        Value::Bool(true) => &operation.input,
        _ => write_value(operation)?,
    };
    let mismatch = |message: &str| {
        ModelMismatch::new(operation, format!("{message}, not `{}`", input.shortened()))
    };
    let (seen, value) = input.as_pair().ok_or_else(|| mismatch("`cas` takes [OLD NEW]"))?;
    if !seen.is_nil() && seen.as_list().is_none() && value.as_pair().is_some() {
        let message =
            "`cas` takes [OLD NEW] of the same type (for [KEY [OLD NEW]], use --independent)";
        return Err(mismatch(message));
    }
    Ok((seen, value))
}

/// Checks linearizability of one register.
pub struct CasRegister {
    values: Interner,
    calls: Vec<Call<Action>>,
    locations: Vec<Location>,
    operations: u64,
}

impl Default for CasRegister {
    fn default() -> Self {
        let mut values = Interner::default();
        let initial = values.id(&Value::Nil);
        debug_assert_eq!(initial, INITIAL, "nil is the first value");
        Self { values, calls: Vec::new(), locations: Vec::new(), operations: 0 }
    }
}

impl CasRegister {
    /// Converts an operation to an action. Returns `None` for a read without a result.
    fn action(&mut self, operation: &Operation) -> Result<Option<Action>, ModelMismatch> {
        Ok(match &*operation.f {
            "read" if operation.outcome == Outcome::Ok => {
                Some(Action::Read(self.values.id(read_result(operation)?)))
            }
            "read" => None,
            "write" => Some(Action::Write(self.values.id(write_value(operation)?))),
            "delete" => Some(Action::Write(INITIAL)),
            "cas" => {
                let (seen, value) = cas_arguments(operation)?;
                let (seen, value) = (self.values.id(seen), self.values.id(value));
                Some(Action::Cas(seen, value))
            }
            _ => {
                return Err(ModelMismatch::unknown_function(operation, "read, write, delete, cas"));
            }
        })
    }

    fn describe(&self, action: Action) -> String {
        let value = |state| self.values.value(state);
        match action {
            Action::Read(seen) => format!("read {}", value(seen)),
            Action::Write(INITIAL) => "delete".to_owned(),
            Action::Write(written) => format!("write {}", value(written)),
            Action::Cas(seen, written) => format!("cas {} → {}", value(seen), value(written)),
        }
    }

    /// Drops indeterminate writes whose value was never observed: they can be treated as never happening.
    fn drop_unobserved(&mut self) {
        let mut observed: FastSet<State> = FastSet::default();
        for call in &self.calls {
            match call.action {
                Action::Read(seen) | Action::Cas(seen, _) => observed.insert(seen),
                Action::Write(_) => false,
            };
        }
        self.calls.retain(|call| {
            let put = match call.action {
                Action::Read(_) => return true,
                Action::Write(value) | Action::Cas(_, value) => value,
            };
            call.returned != super::NEVER_RETURNED || observed.contains(&put)
        });
    }
}

impl Checker for CasRegister {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let action = self.action(operation)?;
        let Some(action) = action.filter(|_| operation.outcome != Outcome::Fail) else {
            return Ok(());
        };
        let call = Call {
            action,
            invoked: operation.invoked.position,
            returned: operation.returned(),
            source: self.locations.len() as u32,
        };
        self.calls.push(call);
        self.locations.push(Location::from_operation(operation));
        Ok(())
    }

    fn check(mut self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        self.drop_unobserved();
        let calls = std::mem::take(&mut self.calls);
        let explainer = explain::Explainer {
            calls: &calls,
            locations: &self.locations,
            describe: &|action| self.describe(action),
            state: &|state| match state {
                INITIAL => "nil (no value)".to_owned(),
                written => self.values.value(written).to_string(),
            },
        };
        match unique(&calls, INITIAL) {
            UniqueResult::NotApplicable => match search(&mut Register, &calls, budget) {
                SearchResult::Invalid(stuck) => {
                    let has_time = budget.check_deadline().is_ok();
                    let proof = has_time.then(|| reduce(&calls, stuck.call)).flatten();
                    report.invalid(explainer.stuck(&stuck, proof));
                }
                result => explainer.conclude(result, &mut report),
            },
            UniqueResult::Valid => {}
            conflict => report.invalid(explainer.explain_conflict(&conflict)),
        }
        report
    }
}
