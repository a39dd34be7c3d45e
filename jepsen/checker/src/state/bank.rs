//! Checks that transfers conserve money: every read of all accounts has the same total, and no balance
//! is negative unless that is allowed.
//!
//! The first read defines the total, so money lost before it is not detected.

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch, read_result};
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Location, Report};
use crate::value::Value;

/// Checks the bank model.
pub struct Bank {
    negative_balances: bool,
    reads: Vec<(u64, Location, Balances)>,
    operations: u64,
}

/// Account names and balances, sorted by name. `None` is a nil balance.
type Balances = Vec<(String, Option<i64>)>;

impl Bank {
    /// Accounts may go below zero if `negative_balances`.
    pub fn new(negative_balances: bool) -> Self {
        Self { negative_balances, reads: Vec::new(), operations: 0 }
    }
}

fn balances(operation: &Operation) -> Result<Balances, ModelMismatch> {
    let output = read_result(operation)?;
    let mismatch = |found: &Value| {
        let found = found.shortened();
        let message = format!("a read must return a map of integer balances, not `{found}`");
        ModelMismatch::new(operation, message)
    };
    let entries = output.as_map().ok_or_else(|| mismatch(output))?;
    let mut balances = Balances::new();
    for (account, balance) in entries {
        let known = match balance {
            Value::Nil => None,
            other => Some(other.as_int().ok_or_else(|| mismatch(balance))?),
        };
        balances.push((account.label(), known));
    }
    balances.sort();
    Ok(balances)
}

/// Compares a read with the first read. Returns the anomaly's name and description, if any.
fn find_anomaly(
    first: &Balances,
    read: &Balances,
    negative: bool,
) -> Option<(&'static str, String)> {
    let names = |balances: &Balances| -> Vec<String> {
        balances.iter().map(|(name, _)| name.clone()).collect()
    };
    let sum = |balances: &Balances| -> i128 {
        let known = balances.iter().filter_map(|(_, balance)| *balance);
        known.map(i128::from).sum()
    };
    if names(first) != names(read) {
        let (first, read) = (names(first).join(" "), names(read).join(" "));
        return Some(("other-accounts", format!("accounts {read}, not {first}")));
    }
    if let Some((name, _)) = read.iter().find(|(_, balance)| balance.is_none()) {
        return Some(("no-balance", format!("account {name} without a balance")));
    }
    let (expected, found) = (sum(first), sum(read));
    if expected != found {
        return Some(("wrong-total", format!("a total of {found}, not {expected}")));
    }
    let below = |(_, balance): &&(String, Option<i64>)| balance.is_some_and(|balance| balance < 0);
    let (name, balance) = read.iter().find(below).filter(|_| !negative)?;
    let balance = balance.unwrap_or_default();
    Some(("negative-balance", format!("{balance} on account {name}")))
}

impl Checker for Bank {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        match (&*operation.f, operation.outcome) {
            ("read", Outcome::Ok) => {
                let location = Location::from_operation(operation);
                let position = operation.invoked.position;
                self.reads.push((position, location, balances(operation)?));
            }
            ("read" | "transfer", _) => {}
            _ => return Err(ModelMismatch::unknown_function(operation, "read, transfer")),
        }
        Ok(())
    }

    fn check(mut self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        self.reads.sort_by_key(|(position, ..)| *position);
        let Some((_, first_location, first)) = self.reads.first() else {
            return report.inconclusive("no balance was ever read");
        };
        for (_, location, read) in &self.reads {
            if let Some((anomaly, message)) = find_anomaly(first, read, self.negative_balances) {
                let summary = format!("a read ({location}) returned {message}");
                report.invalid(Finding::new(anomaly, summary).citing([*first_location, *location]));
            }
        }
        report
    }
}
