//! A black-box checker of how consistency levels combine. It knows requests, responses, receipts and
//! times, and when the test harness injected faults. It does not know dots, replicas or ranges.
//!
//! `guarantee` decides which writes a call must see. `values` applies that to each key, `watches`
//! checks watches, and `service` checks failures. These rules prove violations; `execution` proves that the
//! reads of a key also agree with each other. `quorate-levels` has the workload.

mod call;
mod execution;
mod guarantee;
mod service;
#[cfg(test)]
mod tests;
mod values;
mod watches;

use std::collections::BTreeMap;

use serde_json::Value as Json;

pub use call::{Call, Change, Failure, Feed, Health, Level, Period, Read, Replaces, Write};
pub use guarantee::{Guarantee, Violation};

use crate::budget::{Budget, LimitExceeded};
use crate::checker::{Checker, ModelMismatch};
use crate::history::Operation;
use crate::report::{Finding, Location, Report, Verdict};
use crate::value::Value;
use values::KeyHistory;

fn by_key(calls: &[Call]) -> BTreeMap<&str, KeyHistory<'_>> {
    let mut keys: BTreeMap<&str, KeyHistory<'_>> = BTreeMap::new();
    for call in calls {
        for write in &call.writes {
            keys.entry(&write.key).or_default().writes.push((call, write));
        }
        for read in &call.reads {
            keys.entry(&read.key).or_default().reads.push((call, read));
        }
    }
    keys
}

/// Returns the violations in a history, in the order in which they were exposed.
///
/// # Errors
///
/// The budget's deadline passed. The time grows with the cube of the calls on one key.
pub fn violations<'a>(
    calls: &'a [Call],
    budget: &mut Budget<'_>,
) -> Result<Vec<Violation<'a>>, LimitExceeded> {
    let mut found = Vec::new();
    for call in calls {
        budget.check_deadline()?;
        found.extend(service::check(call, calls));
        found.extend(call.feed.as_ref().and_then(|feed| watches::check(call, feed, calls)));
    }
    for history in by_key(calls).values() {
        budget.check_deadline()?;
        found.extend(history.check());
    }
    found.sort_by_key(|it| it.calls.last().map(|call| call.end_ns));
    Ok(found)
}

/// The checker for history files, in which the value of each event is a [`Call`].
#[derive(Default)]
pub struct Levels {
    calls: Vec<Call>,
    /// By the start time of the call.
    locations: BTreeMap<u64, Location>,
}

impl Checker for Levels {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        let is_pending = operation.completed.is_none();
        let value = if is_pending { &operation.input } else { &operation.output };
        let mut value = to_json(value);
        // Stored histories can have this field, which has no meaning any more.
        if let Some(fields) = value.as_object_mut() {
            fields.remove("before_upgrade");
        }
        let mut call: Call = serde_json::from_value(value)
            .map_err(|error| ModelMismatch::new(operation, error.to_string()))?;
        if is_pending {
            call.period = Period::default();
            call.failure = Some(Failure {
                message: "never completed".to_owned(),
                may_apply: true,
                is_transient: true,
                is_snapshot_expired: false,
            });
        }
        self.locations.insert(call.start_ns, Location::from_operation(operation));
        self.calls.push(call);
        Ok(())
    }

    fn check(self: Box<Self>, budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.calls.len() as u64);
        let found = violations(&self.calls, budget).unwrap_or_else(|limit| {
            report.unknown(limit);
            Vec::new()
        });
        for Violation { guarantee, summary, calls } in found {
            let finding = Finding::new(guarantee.name(), summary)
                .steps(calls.iter().map(ToString::to_string).collect())
                .citing(calls.iter().map(|call| self.locations[&call.start_ns]));
            report.invalid(finding);
        }
        for (key, history) in by_key(&self.calls) {
            if report.verdict != Verdict::Valid {
                break;
            }
            match execution::is_found(&history, budget) {
                Ok(true) => {}
                Ok(false) => {
                    let reason =
                        format!("{key}: no execution was found that explains all reads together");
                    return report.inconclusive(&reason);
                }
                Err(limit) => report.unknown(limit),
            }
        }
        report
    }
}

fn to_json(value: &Value) -> Json {
    match value {
        Value::Nil => Json::Null,
        Value::Bool(flag) => Json::from(*flag),
        Value::Int(number) => Json::from(*number),
        Value::List(items) | Value::Set(items) => items.iter().map(to_json).collect(),
        Value::Map(fields) => {
            fields.iter().map(|(name, value)| (name.label(), to_json(value))).collect()
        }
        Value::Number(_) | Value::Text(_) | Value::Name(_) | Value::Tagged(_) => {
            Json::from(value.label())
        }
    }
}
