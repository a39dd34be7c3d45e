//! Bounded staleness: each read must reflect every write acknowledged at least `bound_ms` before it started.
//!
//! A key's versions are integers that increase in write order; an absent key has version 0. A read is
//! invoked with `{bound_ms}` and returns `{value, version}`. Times come from the history, so the
//! verdict for a history without times is *unknown*.

use super::key;
use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome};
use crate::intern::Interner;
use crate::report::{Finding, Location, Report};

const NANOSECONDS_PER_MILLISECOND: i64 = 1_000_000;

/// Checks bounded staleness.
#[derive(Default)]
pub struct Bounded {
    keys: Interner,
    /// For each key, the time, version and location of each acknowledged write.
    written: FastMap<u32, Vec<(i64, i64, Location)>>,
    reads: Vec<Read>,
    operations: u64,
    untimed: u64,
}

struct Read {
    key: u32,
    version: i64,
    /// The read must see all writes acknowledged before this time, in nanoseconds.
    since: i64,
    bound_ms: i64,
    location: Location,
}

fn int_field(
    operation: &Operation,
    map: &crate::value::Value,
    name: &str,
) -> Result<i64, ModelMismatch> {
    let found = map.field(name).and_then(|value| value.as_int());
    found.ok_or_else(|| {
        ModelMismatch::new(operation, format!("expected a numeric field `{name}` in `{map}`"))
    })
}

impl Checker for Bounded {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let key = self.keys.id(&key(operation)?);
        let is_read = match &*operation.f {
            "read" => true,
            "write" => false,
            _ => return Err(ModelMismatch::unknown_function(operation, "read, write")),
        };
        if operation.outcome != Outcome::Ok {
            return Ok(());
        }
        let version = int_field(operation, &operation.output, "version")?;
        let moment = if is_read { Some(operation.invoked) } else { operation.completed };
        let Some(time) = moment.and_then(|moment| moment.time_nanoseconds) else {
            self.untimed += 1;
            return Ok(());
        };
        if !is_read {
            self.written.entry(key).or_default().push((
                time,
                version,
                Location::from_operation(operation),
            ));
            return Ok(());
        }
        let bound_ms = int_field(operation, &operation.input, "bound_ms")?;
        self.reads.push(Read {
            key,
            version,
            since: time.saturating_sub(bound_ms.saturating_mul(NANOSECONDS_PER_MILLISECOND)),
            bound_ms,
            location: Location::from_operation(operation),
        });
        Ok(())
    }

    fn check(mut self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        if self.untimed > 0 {
            return report.inconclusive("some operations have no timestamp");
        }
        for written in self.written.values_mut() {
            written.sort_unstable_by_key(|(time, version, _)| (*time, *version));
            // Keep only the writes that raised the version.
            written.dedup_by(|(_, later, _), (_, earlier, _)| later <= earlier);
        }
        for read in &self.reads {
            let Some(written) = self.written.get(&read.key) else {
                continue;
            };
            let before = written.partition_point(|(at, ..)| *at < read.since);
            let Some((at, version, write)) = before.checked_sub(1).map(|last| written[last]) else {
                continue;
            };
            if read.version < version {
                let key = self.keys.value(read.key);
                let excess_ms = read.since.saturating_sub(at) / NANOSECONDS_PER_MILLISECOND;
                let age_ms = read.bound_ms.saturating_add(excess_ms);
                let summary = format!(
                    "a read of key {key} ({}) returned version {}, but version {version} was \
                     acknowledged at least {age_ms} ms earlier; the requested bound is {} ms",
                    read.location, read.version, read.bound_ms
                );
                report.invalid(
                    Finding::new("past-its-bound", summary).citing([write, read.location]),
                );
            }
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::history::operations;
    use crate::{Model, Options, Verdict, check};

    fn verdict(read_at_ms: u64, version: i64) -> Verdict {
        let line = |ms: u64, kind: &str, f: &str, value: &str| {
            let time = ms * 1_000_000;
            format!(
                r#"{{"process":{},"time":{time},"type":"{kind}","f":"{f}","key":1,"value":{value}}}"#,
                u8::from(f == "read")
            )
        };
        let lines = [
            line(0, "invoke", "write", "1"),
            line(10, "ok", "write", r#"{"value":1,"version":1}"#),
            line(20, "invoke", "write", "2"),
            line(30, "ok", "write", r#"{"value":2,"version":2}"#),
            line(read_at_ms, "invoke", "read", r#"{"bound_ms":500}"#),
            line(
                read_at_ms + 1,
                "ok",
                "read",
                &format!(r#"{{"value":{version},"version":{version}}}"#),
            ),
        ];
        let text = lines.join("\n") + "\n";
        let read = operations(text.as_bytes(), Path::new("history.jsonl"));
        let mut budget = crate::Budget::new(&|| false, 1 << 20);
        let report = check(read, Model::Bounded, &Options::default(), &mut budget);
        report.expect("a history").verdict
    }

    #[test]
    fn reads_must_see_writes_older_than_the_bound() {
        assert_eq!(verdict(529, 1), Verdict::Valid);
        assert_eq!(verdict(529, 0), Verdict::Invalid);
        assert_eq!(verdict(531, 1), Verdict::Invalid);
        assert_eq!(verdict(531, 2), Verdict::Valid);
        assert_eq!(verdict(509, 0), Verdict::Valid);
    }
}
