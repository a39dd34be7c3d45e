//! Runs one checker per key, for histories of many independent objects.
//!
//! Linearizability is a local property, so it can be checked per key (Herlihy and Wing, 1990). The same
//! holds for the other models when each operation touches one key.

use std::rc::Rc;

use crate::budget::Budget;
use crate::checker::{Checker, Misfit};
use crate::hash::QuickMap;
use crate::history::{Operation, Outcome};
use crate::report::Report;
use crate::value::Value;

/// A factory for per-key checkers.
pub type Make = Rc<dyn Fn() -> Box<dyn Checker>>;

/// Checks each key separately.
pub struct Independent {
    make: Make,
    tells_key: bool,
    numbers: QuickMap<Value, usize>,
    keys: Vec<(Value, Box<dyn Checker>)>,
}

impl Independent {
    /// Checks each key with a checker created by `make`. If `tells_key`, operations keep their `key`
    /// field, which some models require.
    pub fn new(make: Make, tells_key: bool) -> Self {
        Self {
            make,
            tells_key,
            numbers: QuickMap::default(),
            keys: Vec::new(),
        }
    }
}

/// Splits an operation on `[key value]` into the key and an operation on the value alone.
fn inner(operation: &Operation) -> Result<(Value, Operation), Misfit> {
    let mut inner = operation.clone();
    if let Some(key) = &inner.key {
        return Ok((key.clone(), inner));
    }
    let wanted = |found: &Value| {
        let found = found.shortened();
        let what = format!("expected [KEY VALUE] or a separate `key` field, found `{found}`");
        Misfit::new(operation, what)
    };
    let asked = operation.asked.as_pair();
    let (key, asked) = asked.ok_or_else(|| wanted(&operation.asked))?;
    let answered = operation.answered.as_pair();
    inner.asked = asked.clone();
    inner.answered = match (answered, operation.outcome) {
        (Some((answered_key, answered)), _) if answered_key == key => answered.clone(),
        (_, Outcome::Fail | Outcome::Unknown) => Value::Nil,
        (None, Outcome::Ok) if operation.answered.is_nil() => Value::Nil,
        (_, Outcome::Ok) => return Err(wanted(&operation.answered)),
    };
    inner.key = Some(key.clone());
    Ok((key.clone(), inner))
}

impl Checker for Independent {
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit> {
        let (key, mut inner) = inner(operation)?;
        inner.key = inner.key.filter(|_| self.tells_key);
        let number = match self.numbers.get(&key) {
            Some(number) => *number,
            None => {
                self.numbers.insert(key.clone(), self.keys.len());
                self.keys.push((key, (self.make)()));
                self.keys.len() - 1
            }
        };
        self.keys[number].1.operation(&inner)
    }

    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(0);
        for (key, checker) in self.keys {
            report.absorb(&key.label(), checker.check(budget));
        }
        report
    }
}

/// Wraps a single-object checker. If operations have a `key`, each key is checked as a separate object.
pub struct PerKey {
    make: Make,
    /// Set by the first operation: whether it has a key, its line, and the checker chosen for it.
    chosen: Option<(bool, u64, Box<dyn Checker>)>,
}

impl PerKey {
    /// Checks the object, or each key, with a checker created by `make`.
    pub fn new(make: Make) -> Self {
        Self { make, chosen: None }
    }
}

impl Checker for PerKey {
    fn operation(&mut self, operation: &Operation) -> Result<(), Misfit> {
        let keyed = operation.key.is_some();
        let (chosen, first, checker) = self.chosen.get_or_insert_with(|| {
            let checker: Box<dyn Checker> = if keyed {
                Box::new(Independent::new(self.make.clone(), false))
            } else {
                (self.make)()
            };
            (keyed, operation.invoked.line, checker)
        });
        if *chosen == keyed {
            return checker.operation(operation);
        }
        let (has, other) = if keyed { ("a", "none") } else { ("no", "one") };
        let what = format!("it has {has} `key`, but the operation on line {first} has {other}");
        Err(Misfit::new(operation, what))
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
