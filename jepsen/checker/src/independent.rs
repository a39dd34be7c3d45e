//! Runs one checker per key, for histories of many independent objects.
//!
//! Linearizability is a local property, so it can be checked per key (Herlihy and Wing, 1990). The same
//! holds for the other models when each operation touches one key.

use std::rc::Rc;

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome};
use crate::report::Report;
use crate::value::Value;

/// A factory for per-key checkers.
pub type CheckerFactory = Rc<dyn Fn() -> Box<dyn Checker>>;

/// Checks each key separately.
pub struct Independent {
    factory: CheckerFactory,
    keeps_key: bool,
    indexes: FastMap<Value, usize>,
    keys: Vec<(Value, Box<dyn Checker>)>,
}

impl Independent {
    /// Checks each key with a checker created by `factory`. If `keeps_key`, operations keep their `key`
    /// field, which some models require.
    pub fn new(factory: CheckerFactory, keeps_key: bool) -> Self {
        Self { factory, keeps_key, indexes: FastMap::default(), keys: Vec::new() }
    }
}

/// Splits an operation on `[key value]` into the key and an operation on the value alone.
fn inner(operation: &Operation) -> Result<(Value, Operation), ModelMismatch> {
    let mut inner = operation.clone();
    if let Some(key) = &inner.key {
        return Ok((key.clone(), inner));
    }
    let mismatch = |value: &Value| {
        let value = value.shortened();
        let message = format!("expected [KEY VALUE] or a separate `key` field, found `{value}`");
        ModelMismatch::new(operation, message)
    };
    let input = operation.input.as_pair();
    let (key, input) = input.ok_or_else(|| mismatch(&operation.input))?;
    let output = operation.output.as_pair();
    inner.input = input.clone();
    inner.output = match (output, operation.outcome) {
        (Some((output_key, output)), _) if output_key == key => output.clone(),
        (_, Outcome::Fail | Outcome::Unknown) => Value::Nil,
        (None, Outcome::Ok) if operation.output.is_nil() => Value::Nil,
        (_, Outcome::Ok) => return Err(mismatch(&operation.output)),
    };
    inner.key = Some(key.clone());
    Ok((key.clone(), inner))
}

impl Checker for Independent {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let (key, mut inner) = inner(operation)?;
        inner.key = inner.key.filter(|_| self.keeps_key);
        let number = match self.indexes.get(&key) {
            Some(number) => *number,
            None => {
                self.indexes.insert(key.clone(), self.keys.len());
                self.keys.push((key, (self.factory)()));
                self.keys.len() - 1
            }
        };
        self.keys[number].1.operation(&inner)
    }

    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(0);
        for (key, checker) in self.keys {
            report.merge(&key.label(), checker.check(budget));
        }
        report
    }
}

/// Wraps a single-object checker. If operations have a `key`, each key is checked as a separate object.
pub struct PerKey {
    factory: CheckerFactory,
    /// Set by the first operation: whether it has a key, its line, and the checker chosen for it.
    chosen: Option<(bool, u64, Box<dyn Checker>)>,
}

impl PerKey {
    /// Checks the object, or each key, with a checker created by `factory`.
    pub fn new(factory: CheckerFactory) -> Self {
        Self { factory, chosen: None }
    }
}

impl Checker for PerKey {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let keyed = operation.key.is_some();
        let (chosen, first, checker) = self.chosen.get_or_insert_with(|| {
            let checker: Box<dyn Checker> = if keyed {
                Box::new(Independent::new(self.factory.clone(), false))
            } else {
                (self.factory)()
            };
            (keyed, operation.invoked.line, checker)
        });
        if *chosen == keyed {
            return checker.operation(operation);
        }
        let (has, other) = if keyed { ("a", "none") } else { ("no", "one") };
        let message = format!("it has {has} `key`, but the operation on line {first} has {other}");
        Err(ModelMismatch::new(operation, message))
    }

    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let Some((keyed, _, checker)) = self.chosen else {
            return Report::valid(0);
        };
        let mut report = checker.check(budget);
        if keyed {
            let remark = "operations have a `key`: each key was checked separately";
            report.remarks.push(remark.to_owned());
        }
        report
    }
}
