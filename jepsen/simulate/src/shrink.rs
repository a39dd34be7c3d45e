//! Shrinks a failing plan: fewer faults, nodes, clients, keys and workloads, less time, and simpler settings,
//! as long as it fails in the same way.
//!
//! A run stays the same until the first change of its plan takes effect. So the failing run itself is shrunk first,
//! by dropping what follows the violation, and the faults that had no effect. Any other change yields a different run,
//! which may miss the failure. Later rounds therefore try more and more execution seeds (`Plan::execution_seed`).
//!
//! The caller runs the plans and enforces any time limit.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::time::Duration;

use crate::plan::Plan;
use crate::settings::{SETTINGS, Settings};

/// Minimum duration of the workload.
const TIME_MIN: Duration = Duration::from_millis(100);
/// Minimum duration of a fault.
const FAULT_DURATION_MIN: Duration = Duration::from_millis(50);
/// Client pauses to try, longest first, because fewer calls are easier to follow.
const PAUSES_MILLIS: [u64; 4] = [1_000, 400, 150, 60];
/// The number of execution seeds for each candidate, in successive rounds.
const EXECUTION_SEEDS: [u64; 4] = [1, 2, 4, 12];
/// The number of words that classify a failure without a subject.
const CLASS_WORDS: usize = 8;

/// A class of failures: a failure's message without its details.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureClass(String);

impl FailureClass {
    /// Classifies a failure. A finding of the form `check: anomaly …` is identified by these two words, and any other
    /// failure by its first words. Digits are ignored.
    pub fn classify(problem: &str) -> FailureClass {
        let text = problem.replace(|it: char| it.is_ascii_digit(), "");
        let words = Vec::from_iter(text.split_whitespace().take(CLASS_WORDS));
        FailureClass(match words[..] {
            [check, anomaly, ..] if check.ends_with(':') => format!("{check} {anomaly}"),
            _ => words.join(" "),
        })
    }
}

/// Limits the shrinker's effort.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Maximum number of runs.
    pub runs_max: u64,
}

/// The result of shrinking.
#[derive(Clone, Debug)]
pub struct ShrinkResult {
    /// The smallest failing plan found.
    pub plan: Plan,
    /// Number of runs used.
    pub runs: u64,
}

/// Shrinks a plan that failed with `problems`. `run_plan` runs a candidate and returns its failures, or `None` to
/// stop the search. `on_improvement` is called with each smaller plan that fails.
pub fn shrink(
    plan: &Plan,
    problems: &[String],
    budget: Budget,
    run_plan: impl FnMut(&Plan) -> Option<Vec<String>>,
    on_improvement: impl FnMut(&Plan, u64),
) -> ShrinkResult {
    let mut search = Search {
        best: plan.clone(),
        classes: problems.iter().map(|problem| FailureClass::classify(problem)).collect(),
        runs: 0,
        runs_max: budget.runs_max,
        execution_seeds: 1,
        run_plan,
        on_improvement,
    };
    search.drop_the_end();
    for count in EXECUTION_SEEDS {
        search.execution_seeds = count;
        search.all_passes();
    }
    ShrinkResult { plan: search.best, runs: search.runs }
}

struct Search<P, B> {
    best: Plan,
    classes: BTreeSet<FailureClass>,
    runs: u64,
    runs_max: u64,
    /// The number of execution seeds to try for each candidate.
    execution_seeds: u64,
    run_plan: P,
    on_improvement: B,
}

impl<P, B> Search<P, B>
where
    P: FnMut(&Plan) -> Option<Vec<String>>,
    B: FnMut(&Plan, u64),
{
    /// Whether a modification of the best plan fails like the original. If so, it becomes the best.
    fn change(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut plan = self.best.clone();
        change(&mut plan);
        plan.normalize();
        if plan == self.best {
            return false;
        }
        for _ in 0..self.execution_seeds {
            let problems = (self.runs < self.runs_max).then(|| (self.run_plan)(&plan));
            let Some(problems) = problems.flatten() else {
                self.runs_max = self.runs;
                return false;
            };
            self.runs += 1;
            if problems.iter().any(|it| self.classes.contains(&FailureClass::classify(it))) {
                (self.on_improvement)(&plan, self.runs);
                self.best = plan;
                return true;
            }
            // One that has not been tried yet.
            plan.execution_seed = self.runs;
        }
        false
    }

    /// Drops the phases and faults after the violation. That makes all further runs cheaper.
    fn drop_the_end(&mut self) {
        self.change(|Plan { settings, .. }| {
            (settings.restarts_nodes, settings.interrupts_idle_cluster, settings.overloads) =
                (false, false, false)
        });
        self.change(|plan| plan.settings.checks_liveness = false);
        self.change(|plan| plan.faults.clear());
        // Bisects the number of faults to keep.
        let mut too_few = 0;
        while self.best.faults.len() > too_few + 1 {
            let kept = too_few.midpoint(self.best.faults.len());
            if !self.change(|plan| plan.faults.truncate(kept)) {
                too_few = kept;
            }
        }
        self.truncate();
    }

    fn all_passes(&mut self) {
        self.fewer_workloads();
        self.fewer_kinds_of_faults();
        self.fewer_faults();
        self.fewer_nodes();
        // Fewer calls make the failure rarer, which would hinder the removal of faults.
        if self.execution_seeds > 2 || self.best.faults.len() <= 2 {
            self.truncate();
            self.fewer_clients();
            self.simplify_settings();
            self.shorter_faults();
        }
    }

    fn fewer_workloads(&mut self) {
        for work in self.best.workloads.clone() {
            if self.best.workloads.len() > 1 && self.change(|plan| plan.workloads = vec![work]) {
                return;
            }
        }
    }

    /// Removes all faults of one kind at a time. Often none has an effect, such as moves without a spare node.
    fn fewer_kinds_of_faults(&mut self) {
        let mut tried = Vec::new();
        for kind in self.best.faults.clone().iter().rev().map(|it| discriminant(&it.fault)) {
            let count =
                self.best.faults.iter().filter(|it| discriminant(&it.fault) == kind).count();
            if count > 1 && !tried.contains(&kind) {
                self.change(|plan| plan.faults.retain(|it| discriminant(&it.fault) != kind));
                tried.push(kind);
            }
        }
    }

    /// Removes chunks of the fault list, largest and latest first (delta debugging: Zeller and Hildebrandt, IEEE TSE 2002).
    fn fewer_faults(&mut self) {
        let mut chunk = self.best.faults.len().div_ceil(2);
        while chunk > 0 {
            for from in (0..self.best.faults.len()).step_by(chunk).rev() {
                let to = (from + chunk).min(self.best.faults.len());
                self.change(|plan| drop(plan.faults.drain(from..to)));
            }
            chunk /= 2;
        }
    }

    fn fewer_nodes(&mut self) {
        let fewer = |nodes: usize| {
            move |plan: &mut Plan| {
                plan.nodes = nodes;
                plan.settings.replication = plan.settings.replication.min(nodes as u32);
            }
        };
        if self.best.nodes > 4 && self.change(fewer(3)) {
            return;
        }
        while self.best.nodes > 3 && self.change(fewer(self.best.nodes - 1)) {}
    }

    fn fewer_clients(&mut self) {
        while self.best.clients > 1 && self.change(|plan| plan.clients /= 2) {}
        while self.best.clients > 1 && self.change(|plan| plan.clients -= 1) {}
    }

    /// Shortens the run by ending it earlier, or by compressing its schedule.
    fn truncate(&mut self) {
        let shorten = |quarters: u32, moves_faults: bool| {
            move |plan: &mut Plan| {
                plan.time = whole_millis(plan.time * quarters / 4).max(TIME_MIN.min(plan.time));
                for fault in plan.faults.iter_mut().filter(|_| moves_faults) {
                    fault.at = whole_millis(fault.at * quarters / 4);
                }
            }
        };
        for (quarters, moves_faults) in [(2, false), (2, true), (3, false)] {
            while self.best.script.is_none()
                && self.best.time > TIME_MIN
                && self.change(shorten(quarters, moves_faults))
            {}
        }
    }

    fn simplify_settings(&mut self) {
        let simplify_all = |plan: &mut Plan| {
            let pause_max = plan.settings.pause_max;
            let simplify = |settings, setting| Settings::with_simplest(&settings, setting);
            plan.settings = SETTINGS.iter().fold(plan.settings.clone(), simplify);
            plan.settings.pause_max = pause_max;
        };
        if !self.change(simplify_all) {
            for setting in SETTINGS.iter().filter(|one| one.name != "pause-millis") {
                self.change(|plan| plan.settings = plan.settings.with_simplest(setting));
            }
        }
        for pause in PAUSES_MILLIS.map(Duration::from_millis) {
            let longer = pause > self.best.settings.pause_max && self.best.script.is_none();
            if longer && self.change(|plan| plan.settings.pause_max = pause) {
                return;
            }
        }
    }

    fn shorter_faults(&mut self) {
        for at in 0..self.best.faults.len() {
            while self.best.faults[at].duration / 2 >= FAULT_DURATION_MIN
                && self.change(|plan| {
                    plan.faults[at].duration = whole_millis(plan.faults[at].duration / 2)
                })
            {}
        }
    }
}

/// Truncates to whole milliseconds, the resolution of times on the command line.
fn whole_millis(time: Duration) -> Duration {
    Duration::from_millis(time.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Options;

    const MANY: Budget = Budget { runs_max: 10_000 };

    fn large() -> Plan {
        let plan = (0..).map(|seed| Plan::from_seed(seed, &Options::default()));
        let mut large =
            plan.filter(|plan| plan.faults.len() > 10 && plan.nodes > 4 && plan.clients > 8);
        large.next().unwrap()
    }

    fn failures(fails: bool) -> Option<Vec<String>> {
        let problem = "mixed: lost 3: 17 is gone".to_owned();
        Some(fails.then_some(problem).into_iter().collect())
    }

    #[test]
    fn plan_shrinks_to_the_required_faults() {
        let plan = large();
        let (one, other) = (plan.faults[3].fault, plan.faults[7].fault);
        let fails = |plan: &Plan| {
            let is_there = |fault| plan.faults.iter().any(|planned| planned.fault == fault);
            failures(is_there(one) && is_there(other))
        };
        let problems = fails(&plan).unwrap();
        let small = shrink(&plan, &problems, MANY, fails, |_, _| ()).plan;
        let left: Vec<_> = small.faults.iter().map(|planned| planned.fault).collect();
        assert_eq!(left, [one, other]);
        assert_eq!((small.nodes, small.clients, small.workloads.len()), (3, 1, 1));
        assert_eq!(small.settings.keys, 1);
        assert!(small.time < Duration::from_millis(500), "{:?}", small.time);
    }

    #[test]
    fn shrinking_tries_other_execution_seeds() {
        let plan = large();
        // Smaller plans fail with one execution seed in ten, and the original seed is not among those.
        let fails = |tried: &Plan| failures(*tried == plan || tried.execution_seed % 10 == 2);
        let problems = fails(&plan).unwrap();
        let small = shrink(&plan, &problems, MANY, fails, |_, _| ()).plan;
        assert_eq!((small.execution_seed % 10, small.nodes, small.clients), (2, 3, 1));
        assert!(small.faults.is_empty());
    }

    #[test]
    fn late_faults_are_dropped_from_a_run_that_no_other_seed_repeats() {
        let plan = large();
        let fails = |tried: &Plan| {
            failures(
                tried.execution_seed == plan.seed && tried.faults.starts_with(&plan.faults[..3]),
            )
        };
        let budget = Budget { runs_max: 10 };
        let small = shrink(&plan, &fails(&plan).unwrap(), budget, fails, |_, _| ()).plan;
        assert_eq!(small.faults, plan.faults[..3]);
    }

    #[test]
    fn different_failure_is_not_accepted() {
        let plan = large();
        let problems = failures(true).unwrap();
        let other = |_: &Plan| Some(vec!["siblings: lost 3: 17 is gone".to_owned()]);
        let small = shrink(&plan, &problems, MANY, other, |_, _| ()).plan;
        assert_eq!(small, plan);
    }

    #[test]
    fn failure_class_ignores_numbers() {
        let class = FailureClass::classify;
        assert_eq!(class("mixed: lost 3: of 4"), class("mixed: lost 12: of 7"));
        assert_ne!(class("mixed: lost 3: of 4"), class("mixed: stale 3: of 4"));
        assert_ne!(class("mixed: lost 3: of 4"), class("siblings: lost 3: of 4"));
        assert_eq!(class("node 3 keeps 2 hints"), class("node 12 keeps 1 hints"));
    }

    #[test]
    fn run_budget_is_respected() {
        let (plan, mut tried) = (large(), 0);
        let count = |_: &Plan| {
            tried += 1;
            failures(true)
        };
        let budget = Budget { runs_max: 5 };
        let runs = shrink(&plan, &failures(true).unwrap(), budget, count, |_, _| ()).runs;
        assert_eq!((runs, tried), (5, 5));
    }

    #[test]
    fn nothing_is_tried_once_time_is_up() {
        let (plan, mut tried) = (large(), 0);
        let stop = |_: &Plan| {
            tried += 1;
            None
        };
        let small = shrink(&plan, &failures(true).unwrap(), MANY, stop, |_, _| ()).plan;
        assert_eq!((small, tried), (plan, 1));
    }
}
