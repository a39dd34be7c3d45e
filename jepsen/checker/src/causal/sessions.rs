//! Checks the four session guarantees for each process and key, using the versions that the store returns.
//!
//! Reads and writes return `{value, version}`. A key's versions are integers that increase in write
//! order, such as revisions; an absent key has version 0. (Terry et al., "Session Guarantees for Weakly
//! Consistent Replicated Data", 1994.)

use std::collections::BTreeMap;

use super::key;
use crate::budget::Budget;
use crate::checker::{Checker, ModelMismatch};
use crate::hash::FastMap;
use crate::history::{Operation, Outcome, Process};
use crate::intern::Interner;
use crate::report::{Finding, Location, Report};

/// Checks session guarantees. Each process is one session.
#[derive(Default)]
pub struct Sessions {
    keys: Interner,
    /// Each process's operations, keyed by invocation position.
    sessions: BTreeMap<Process, BTreeMap<u64, Access>>,
    operations: u64,
}

#[derive(Clone, Copy)]
struct Access {
    key: u32,
    is_read: bool,
    version: i64,
    location: Location,
}

/// The highest versions of a key that a session has read and written.
#[derive(Clone, Copy, Default)]
struct SeenVersions {
    read: Option<(i64, Location)>,
    written: Option<(i64, Location)>,
}

impl Checker for Sessions {
    fn operation(&mut self, operation: &Operation) -> Result<(), ModelMismatch> {
        self.operations += 1;
        let is_read = match &*operation.f {
            "read" => true,
            "write" => false,
            _ => return Err(ModelMismatch::unknown_function(operation, "read, write")),
        };
        let key = self.keys.id(&key(operation)?);
        if operation.process == Process::Unnamed {
            let message = "missing `process`, which identifies the session";
            return Err(ModelMismatch::new(operation, message));
        }
        if operation.outcome != Outcome::Ok {
            return Ok(());
        }
        let output = &operation.output;
        let version = match output.field("version") {
            Some(version) => version.as_int(),
            None => (is_read && output.is_nil()).then_some(0),
        };
        let version = version.ok_or_else(|| {
            let message = format!("expected a result {{value, version}}, found `{output}`");
            ModelMismatch::new(operation, message)
        })?;
        let act = Access { key, is_read, version, location: Location::from_operation(operation) };
        let session = self.sessions.entry(operation.process.clone()).or_default();
        session.insert(operation.invoked.position, act);
        Ok(())
    }

    fn check(self: Box<Self>, _budget: &mut Budget<'_>) -> Report {
        let mut report = Report::valid(self.operations);
        for session in self.sessions.values() {
            let mut known: FastMap<u32, SeenVersions> = FastMap::default();
            for act in session.values() {
                self.act(known.entry(act.key).or_default(), act, &mut report);
            }
        }
        report
    }
}

impl Sessions {
    fn act(&self, known: &mut SeenVersions, act: &Access, report: &mut Report) {
        let rules = if act.is_read {
            [("read-your-writes", known.written), ("monotonic-reads", known.read)]
        } else {
            [("monotonic-writes", known.written), ("writes-follow-reads", known.read)]
        };
        for (name, before) in rules {
            let Some((version, location)) = before else {
                continue;
            };
            // A write creates a new version, so it must be strictly greater than the known one.
            let violated = act.version < version || (!act.is_read && act.version == version);
            if violated {
                let key = self.keys.value(act.key);
                let kind = if act.is_read { "read" } else { "write" };
                let summary = format!(
                    "a {kind} of key {key} ({}) returned version {}, but its session had already \
                     seen version {version} ({location})",
                    act.location, act.version
                );
                report.invalid(Finding::new(name, summary).citing([location, act.location]));
            }
        }
        let known = if act.is_read { &mut known.read } else { &mut known.written };
        if known.is_none_or(|(version, _)| version < act.version) {
            *known = Some((act.version, act.location));
        }
    }
}
