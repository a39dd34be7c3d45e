//! Checks keys that use both stores. Strong operations see a single copy, which absorbs each eventual
//! write as a separate operation at some time after its invocation, or never.
//!
//! The copy holds the live values. A strong `write` replaces all of them with one value, and a strong
//! `read` returns all of them. An `eventual-write` `{value, context}` removes the values in its context
//! and adds its own. Contexts are transitive: seeing a value implies seeing the values that it
//! replaced. A `causal-write` has the same effect, but is a strong operation. The siblings checker verifies that an `eventual-read` returns only written values, and
//! none together with a value that replaced it.

use super::{Siblings, context, key, parse_write, read_values};
use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::hash::{FastMap, FastSet};
use crate::history::{Name, Operation, Outcome};
use crate::intern::Interner;
use crate::linear::{Call, Model, NEVER_RETURNED, SearchResult, State, search};
use crate::report::{Finding, Location, Report};
use crate::value::Value;

/// An operation on the strong copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    /// Returns exactly this set of values.
    Read(State),
    /// Replaces all values with this one.
    Write(u32),
    /// Absorbs the eventual write with this index.
    Absorb(u32),
}

/// The model of the strong copy. Each state is an interned set of values.
struct StrongCopy {
    sets: Vec<Vec<u32>>,
    ids: FastMap<Vec<u32>, State>,
    /// For each eventual write, its value (`None` for a delete) and the values that it replaces.
    eventual: Vec<(Option<u32>, Vec<u32>)>,
    /// Values that some eventual write replaces.
    replaceable: FastSet<u32>,
}

impl Default for StrongCopy {
    fn default() -> Self {
        Self {
            sets: vec![Vec::new()],
            ids: std::iter::once((Vec::new(), 0)).collect(),
            eventual: Vec::new(),
            replaceable: FastSet::default(),
        }
    }
}

impl StrongCopy {
    fn id(&mut self, set: Vec<u32>) -> State {
        if let Some(id) = self.ids.get(&set) {
            return *id;
        }
        let id = self.sets.len() as State;
        self.sets.push(set.clone());
        self.ids.insert(set, id);
        id
    }
}

impl Model for StrongCopy {
    type Action = Action;

    fn initial(&self) -> State {
        0
    }

    fn step(&mut self, state: State, action: Action) -> Option<State> {
        match action {
            Action::Read(seen) => (seen == state).then_some(state),
            Action::Write(value) => Some(self.id(vec![value])),
            Action::Absorb(number) => {
                let (value, replaces) = &self.eventual[number as usize];
                let mut set = self.sets[state as usize].clone();
                set.retain(|value| !replaces.contains(value));
                set.extend(value);
                set.sort_unstable();
                set.dedup();
                Some(self.id(set))
            }
        }
    }

    fn is_read_only(&self, action: Action) -> bool {
        matches!(action, Action::Read(_))
    }

    fn overwrites(&self, action: Action) -> bool {
        matches!(action, Action::Write(_))
    }

    /// Any value missing from a read must be one that some eventual write can replace.
    fn can_reach(&self, state: State, action: Action) -> bool {
        let Action::Read(seen) = action else {
            return true;
        };
        let seen = &self.sets[seen as usize];
        let mut values = self.sets[state as usize].iter();
        values.all(|value| seen.contains(value) || self.replaceable.contains(value))
    }
}

/// The history of one key.
#[derive(Default)]
struct Key {
    values: Interner,
    copy: StrongCopy,
    /// Per value, the context that it was written with.
    contexts: FastMap<u32, Vec<u32>>,
    calls: Vec<Call<Action>>,
    locations: Vec<Location>,
}

/// Checks strong and eventual operations together, one key at a time.
#[derive(Default)]
pub struct Mixed {
    keys: FastMap<Value, Key>,
    names: Vec<Value>,
    siblings: Siblings,
    operations: u64,
}

impl Checker for Mixed {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let name = key(operation)?;
        if !self.keys.contains_key(&name) {
            self.names.push(name.clone());
        }
        self.eventual(operation)?;
        self.keys.entry(name).or_default().operation(operation)
    }

    fn check(mut self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Box::new(std::mem::take(&mut self.siblings)).check(budget);
        report.operations = self.operations;
        // Final reads are not required here, because a strong write may have replaced anything.
        report.remarks.clear();
        for name in &self.names {
            if let Some(key) = self.keys.get_mut(name) {
                report.merge(&name.label(), key.check(budget));
            }
        }
        report
    }
}

impl Mixed {
    /// Forwards all writes and eventual reads to the siblings checker.
    fn eventual(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let name = match &*operation.f {
            "eventual-read" => "read",
            "eventual-write" | "causal-write" | "write" => "write",
            "eventual-delete" => "delete",
            "read" => return Ok(()),
            _ => {
                let known =
                    "read, write, causal-write, eventual-read, eventual-write, eventual-delete";
                return Err(ModelMismatch::unknown_function(operation, known));
            }
        };
        let mut forwarded = operation.clone();
        forwarded.f = Name::from(name);
        self.siblings.operation(&forwarded)
    }
}

impl Key {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let ids = |values: &mut Interner, list: &[Value]| {
            let mut ids: Vec<u32> = list.iter().map(|value| values.id(value)).collect();
            ids.sort_unstable();
            ids.dedup();
            ids
        };
        let (action, returned) = match (&*operation.f, operation.outcome) {
            (_, Outcome::Fail) | ("eventual-read", _) | ("read", Outcome::Unknown) => return Ok(()),
            ("read", Outcome::Ok) => {
                let set = ids(&mut self.values, read_values(operation)?);
                (Action::Read(self.copy.id(set)), operation.returned())
            }
            ("write", _) => {
                let (value, context) = parse_write(operation)?;
                let value = self.values.id(&value);
                self.contexts.insert(value, ids(&mut self.values, &context));
                (Action::Write(value), operation.returned())
            }
            ("eventual-write" | "causal-write" | "eventual-delete", _) => {
                let (value, context) = match &*operation.f {
                    "eventual-write" | "causal-write" => {
                        let (value, context) = parse_write(operation)?;
                        (Some(self.values.id(&value)), context)
                    }
                    _ => (None, context(operation)?),
                };
                let replaces = ids(&mut self.values, &context);
                if let Some(value) = value {
                    self.contexts.insert(value, replaces.clone());
                }

                self.copy.eventual.push((value, replaces));
                let number = self.copy.eventual.len() as u32 - 1;
                let is_strong = &*operation.f == "causal-write";
                (
                    Action::Absorb(number),
                    if is_strong { operation.returned() } else { NEVER_RETURNED },
                )
            }
            _ => unreachable!("other functions were refused before"),
        };
        self.calls.push(Call {
            action,
            invoked: operation.invoked.position,
            returned,
            source: self.locations.len() as u32,
        });
        self.locations.push(Location::from_operation(operation));
        Ok(())
    }

    /// Extends each eventual write's context to its transitive closure. This is needed because an
    /// intermediate write may never be absorbed, or may be dropped from the search.
    fn close_contexts(&mut self) {
        for (_, replaces) in &mut self.copy.eventual {
            let mut reached: FastSet<u32> = replaces.iter().copied().collect();
            let mut stack = std::mem::take(replaces);
            while let Some(value) = stack.pop() {
                let before = self.contexts.get(&value).into_iter().flatten();
                stack.extend(before.copied().filter(|value| reached.insert(*value)));
            }
            *replaces = reached.into_iter().collect();
            replaces.sort_unstable();
            self.copy.replaceable.extend(replaces.iter());
        }
    }

    /// Drops writes that no operation observed. An eventual write is dropped if no strong read shows
    /// its value or any value that it replaces. A strong write with an unknown outcome is dropped if
    /// its value appears in no strong read and in no eventual write's context.
    fn drop_unobserved(&mut self) {
        let mut seen: FastSet<u32> = FastSet::default();
        for call in &self.calls {
            if let Action::Read(set) = call.action {
                seen.extend(&self.copy.sets[set as usize]);
            }
        }
        let (eventual, replaceable) = (&self.copy.eventual, &self.copy.replaceable);
        self.calls.retain(|call| match call.action {
            Action::Read(_) => true,
            Action::Write(value) => {
                let known = call.returned != NEVER_RETURNED;
                known || seen.contains(&value) || replaceable.contains(&value)
            }
            Action::Absorb(number) => {
                let (value, replaces) = &eventual[number as usize];
                let shown = value.is_none_or(|value| seen.contains(&value));
                call.returned != NEVER_RETURNED
                    || shown
                    || replaces.iter().any(|value| seen.contains(value))
            }
        });
    }

    fn check(&mut self, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(0);
        self.close_contexts();
        self.drop_unobserved();
        match search(&mut self.copy, &self.calls, budget) {
            SearchResult::Valid => {}
            SearchResult::Unknown(limit) => report.unknown(limit),
            SearchResult::Invalid(stuck) => {
                let format_state = |state: &State| {
                    let values = self.copy.sets[*state as usize].iter();
                    let values = values.map(|id| self.values.value(*id).to_string());
                    format!("[{}]", values.collect::<Vec<_>>().join(" "))
                };
                let call = &self.calls[stuck.call as usize];
                let description = match &call.action {
                    Action::Read(set) => format!("strong read {}", format_state(set)),
                    Action::Write(_) => "strong write".to_owned(),
                    Action::Absorb(_) => "eventual write".to_owned(),
                };
                let states: Vec<String> = stuck.states.iter().map(format_state).collect();
                let location = self.locations[call.source as usize];
                let summary = format!(
                    "{description} ({location}) cannot be linearized; possible values before it, with any \
                     eventual writes absorbed: {}",
                    states.join(", ")
                );
                report.invalid(Finding::new("nonlinearizable", summary).citing([location]));
            }
        }
        report
    }
}
