//! Checks a counter with `add` and `read`. Each read must be between the sum definitely added before it
//! started and the sum possibly added before it returned. This checks bounds, not linearizability.

use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch, read_result, write_value};
use crate::history::{Operation, Outcome};
use crate::report::{Finding, Location, Report};
use crate::value::Value;

/// Checks that counter reads are within bounds.
#[derive(Default)]
pub struct Counter {
    adds: Vec<Add>,
    reads: Vec<Read>,
    operations: u64,
}

struct Add {
    amount: i64,
    invoked: u64,
    returned: u64,
    location: Location,
}

struct Read {
    invoked: u64,
    returned: u64,
    value: i64,
    location: Location,
}

impl Checker for Counter {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let parse_integer = |value: &Value| {
            let found = value.shortened();
            let message = || format!("expected an integer of up to 63 bits, found `{found}`");
            value.as_int().ok_or_else(|| ModelMismatch::new(operation, message()))
        };
        match (&*operation.f, operation.outcome) {
            ("add" | "read", Outcome::Fail) | ("read", Outcome::Unknown) => {}
            ("add", Outcome::Ok | Outcome::Unknown) => self.adds.push(Add {
                amount: parse_integer(write_value(operation)?)?,
                invoked: operation.invoked.position,
                returned: operation.returned(),
                location: Location::from_operation(operation),
            }),
            ("read", Outcome::Ok) => self.reads.push(Read {
                invoked: operation.invoked.position,
                returned: operation.returned(),
                value: match read_result(operation)? {
                    // The counter does not exist yet.
                    Value::Nil => 0,
                    value => parse_integer(value)?,
                },
                location: Location::from_operation(operation),
            }),
            _ => return Err(ModelMismatch::unknown_function(operation, "add, read")),
        }
        Ok(())
    }

    fn check(mut self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        self.adds.sort_by_key(|add| add.returned);
        let increments = || self.adds.iter().filter(|add| add.amount > 0);
        let decrements = || self.adds.iter().filter(|add| add.amount < 0);
        let increments_invoked = PrefixSums::new(increments().map(|add| (add.invoked, add.amount)));
        let increments_completed =
            PrefixSums::new(increments().map(|add| (add.returned, add.amount)));
        let decrements_invoked = PrefixSums::new(decrements().map(|add| (add.invoked, add.amount)));
        let decrements_completed =
            PrefixSums::new(decrements().map(|add| (add.returned, add.amount)));
        for read in &self.reads {
            let min = increments_completed.before(read.invoked)
                + decrements_invoked.before(read.returned);
            let max = increments_invoked.before(read.returned)
                + decrements_completed.before(read.invoked);
            let value = i128::from(read.value);
            if value < min || value > max {
                let before = self.adds.partition_point(|add| add.returned < read.invoked);
                let last_add = self.adds[..before].last().map(|add| add.location);
                let summary = format!(
                    "a read ({}) returned {value}, but the possible range is {min} to {max}",
                    read.location
                );
                report.invalid(
                    Finding::new("out-of-bounds", summary)
                        .citing(last_add.into_iter().chain([read.location])),
                );
            }
        }
        report
    }
}

/// Prefix sums of amounts by position.
struct PrefixSums(Vec<(u64, i128)>);

impl PrefixSums {
    fn new(amounts: impl Iterator<Item = (u64, i64)>) -> Self {
        let mut sums: Vec<(u64, i128)> =
            amounts.map(|(position, amount)| (position, i128::from(amount))).collect();
        sums.sort_unstable();
        let mut sum = 0;
        for (_, amount) in &mut sums {
            sum += *amount;
            *amount = sum;
        }
        Self(sums)
    }

    fn before(&self, position: u64) -> i128 {
        let count = self.0.partition_point(|(at, _)| *at < position);
        count.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}
