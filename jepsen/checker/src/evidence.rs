//! Counts what a history has exercised. A store that serves nothing violates no safety model, so the
//! absence of anomalies means little unless reads and writes succeeded.

use crate::history::{Operation, Outcome};
use crate::value::Value;

/// This many reads or writes without a success indicate a store that does not serve them. Fewer may be
/// the subject of a short history, such as a failed write that must stay invisible.
const ATTEMPTS_MIN: u64 = 10;

/// The operations of one kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// How many were invoked.
    pub invoked: u64,
    /// How many completed with `ok`.
    pub succeeded: u64,
}

/// The reads and writes of a history. A transaction can count as both.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Evidence {
    /// Operations that return state.
    pub reads: Attempts,
    /// Operations that change state.
    pub writes: Attempts,
    /// When the last successful read was invoked, if the history has times.
    pub last_read_nanoseconds: Option<i64>,
}

impl Evidence {
    /// Counts an operation of any model.
    pub fn add(&mut self, operation: &Operation) {
        let is_ok = operation.outcome == Outcome::Ok;
        let (reads, writes) = classify(operation);
        for (attempts, applies) in [(&mut self.reads, reads), (&mut self.writes, writes)] {
            attempts.invoked += u64::from(applies);
            attempts.succeeded += u64::from(applies && is_ok);
        }
        if reads && is_ok {
            let invoked = operation.invoked.time_nanoseconds;
            self.last_read_nanoseconds = self.last_read_nanoseconds.max(invoked);
        }
    }

    /// Why the history cannot support the verdict *valid*, or `None` if it can.
    pub fn gap(&self) -> Option<String> {
        if self.reads.succeeded + self.writes.succeeded == 0 {
            return Some("no operation succeeded".to_owned());
        }
        let (name, attempts) = [("writes", self.writes), ("reads", self.reads)]
            .into_iter()
            .find(|(_, attempts)| attempts.succeeded == 0 && attempts.invoked >= ATTEMPTS_MIN)?;
        Some(format!("none of {} {name} succeeded", attempts.invoked))
    }
}

/// Whether an operation reads, and whether it writes.
fn classify(operation: &Operation) -> (bool, bool) {
    match &*operation.f {
        "read" | "get" | "final-read" | "eventual-read" | "events" | "last-events" => (true, false),
        "watch" => (false, false),
        "txn" | "" => {
            let steps = operation.result_or_input().as_list().unwrap_or_default();
            let reads = steps.iter().filter(|step| is_read_step(step)).count();
            (reads > 0, reads < steps.len())
        }
        _ => (false, true),
    }
}

fn is_read_step(step: &Value) -> bool {
    let name = step.as_list().and_then(<[Value]>::first);
    matches!(name.and_then(Value::as_text), Some("r" | "read"))
}
