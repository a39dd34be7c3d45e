//! What a run can get wrong, and which of it fails the run.

use std::fmt;
use std::time::Duration;

use crate::known_failures::{self, KNOWN_FAILURES};
use crate::workload::Workload;
use crate::world::World;

/// The slowest disks and links that `docs/reference/limits.md` supports.
const SUPPORTED_SYNC_MAX: Duration = Duration::from_millis(100);
const SUPPORTED_BYTES_PER_SECOND_MIN: u64 = 1 << 20;

/// The kind of promise that a violation breaks, most severe first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ViolationKind {
    /// A wrong result or receipt, a broken invariant, a panic or an internal error. No hardware excuses it.
    #[default]
    Safety,
    /// A request that had to be served was not, or the cluster did not recover in time.
    Progress,
    /// An error, an alarm, readiness or `explain` names a state that is not true.
    Diagnosis,
}

impl ViolationKind {
    /// All kinds, in order.
    pub const ALL: [ViolationKind; 3] = [Self::Safety, Self::Progress, Self::Diagnosis];

    /// Its name in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Safety => "safety",
            Self::Progress => "progress",
            Self::Diagnosis => "diagnosis",
        }
    }
}

/// A violation found in a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Violation {
    /// What it breaks.
    pub kind: ViolationKind,
    /// It counts in its kind's rate, but does not fail the run: a delay on unsupported hardware, or a wrong diagnosis
    /// while conditions change.
    pub is_tolerated: bool,
    /// A description of the violation.
    pub text: String,
    /// The affected key, if any, prefixed with its keyspace: `mixed/key-3`.
    pub key: Option<String>,
    /// The calls that demonstrate the violation.
    pub steps: Vec<String>,
}

impl Violation {
    /// A violation concerns a key if its text starts with a keyspace and names one, as in
    /// `maps: lost element 7 in key-3`.
    pub fn new(kind: ViolationKind, text: String) -> Violation {
        let mut words = text.split([' ', '"', ':']);
        let keyspace = words.next().filter(|it| Workload::from_name(it).is_ok());
        let key = keyspace.zip(words.find(|it| it.starts_with("key-")));
        let key = key.map(|(keyspace, key)| format!("{keyspace}/{key}"));
        Violation { kind, key, text, ..Violation::default() }
    }

    /// A violation of [`ViolationKind::Safety`].
    pub fn safety(text: String) -> Violation {
        Violation::new(ViolationKind::Safety, text)
    }

    /// A violation of [`ViolationKind::Progress`].
    pub fn progress(text: String) -> Violation {
        Violation::new(ViolationKind::Progress, text)
    }

    /// Sets [`Violation::is_tolerated`], unless this is a violation of safety.
    #[must_use]
    pub fn tolerated_if(self, is_tolerated: bool) -> Violation {
        Violation { is_tolerated: is_tolerated && self.kind != ViolationKind::Safety, ..self }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind.name(), self.text)
    }
}

impl World {
    pub(crate) fn report(&self, violation: Violation) {
        let is_accepted = self.plan.accepts_known_failures
            && known_failures::find(KNOWN_FAILURES, &violation.text).is_some();
        let label = match (is_accepted, violation.is_tolerated) {
            (true, _) => "KNOWN",
            (false, true) => "TOLERATED",
            (false, false) => "WRONG",
        };
        self.trace.line(|| format!("{label}: {}", violation.text));
        self.violations.lock().push(violation);
    }

    /// Reports a violation of safety.
    pub(crate) fn report_violation(&self, description: String) {
        self.report(Violation::safety(description));
    }

    /// Reports that something which must end on any hardware has not.
    pub(crate) fn report_stall(&self, description: String) {
        self.report(Violation::progress(description));
    }

    /// Reports a missed deadline that is promised only on supported hardware.
    pub(crate) fn report_delay(&self, description: String) {
        let settings = &self.plan.settings;
        let is_unsupported = settings.sync_latency > SUPPORTED_SYNC_MAX
            || (1..SUPPORTED_BYTES_PER_SECOND_MIN).contains(&settings.link_bytes_per_second);
        self.report(Violation::progress(description).tolerated_if(is_unsupported));
    }

    /// The descriptions of all violations so far.
    #[cfg(test)]
    pub(crate) fn violations(&self) -> Vec<String> {
        self.violations.lock().iter().map(|it| it.text.clone()).collect()
    }

    /// Whether there is a violation of safety that no known failure explains. Later checks would only repeat it.
    pub(crate) fn is_unsafe(&self) -> bool {
        self.violations.lock().iter().any(|it| {
            it.kind == ViolationKind::Safety
                && known_failures::find(KNOWN_FAILURES, &it.text).is_none()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Family, Options, Plan};
    use crate::run::Outcome;
    use crate::run_thread::{run_isolated, seeded_runtime};
    use crate::trace::Trace;

    #[test]
    fn only_safety_ends_the_checks_and_only_delays_are_excused_by_hardware() {
        let workloads = vec![Workload::Registers];
        let mut plan =
            Plan::from_seed(0, &Options { family: Family::Calm, workloads, ..Options::default() });
        plan.settings.link_bytes_per_second = SUPPORTED_BYTES_PER_SECOND_MIN - 1;
        let run = async move || {
            let world = World::start(plan, Trace::new(false)).await.unwrap();
            world.report_delay("late".to_owned());
            world.run_steps(std::future::pending()).await;
            assert!(world.can_take_more_faults());
            world.report(Violation::safety("lost".to_owned()).tolerated_if(true));
            assert!(!world.can_take_more_faults());
            let mut outcome = Outcome::default();
            world.violations.lock().drain(..).for_each(|it| outcome.add(it));
            outcome
        };
        let outcome = run_isolated(move || seeded_runtime(1).block_on(run())).unwrap();
        assert_eq!((outcome.problems.len(), outcome.tolerated.len()), (2, 1));
        assert!(outcome.problems[0] == "lost" && outcome.problems[1].starts_with("the run hung"));
    }
}
