//! Shrinks a failing plan: fewer faults, nodes, clients, keys and workloads, less time, and simpler settings,
//! as long as it fails in the same way. Faults are reduced by delta debugging (Zeller and Hildebrandt, IEEE
//! TSE 2002), and the rest one at a time.
//!
//! A smaller plan executes differently and may miss the failure. Each candidate is therefore tried with
//! several execution seeds (`Plan::execution_seed`), more for smaller plans, and keeps the one that fails. A small
//! plan runs ten times as fast as a large one, so very small ones are tried first: three nodes, one key, and
//! one or two faults.
//!
//! The caller runs the plans and enforces any time limit.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::faults::ScheduledFault;
use crate::plan::Plan;
use crate::settings::{SETTINGS, Settings};
use crate::workload::Workload;

/// Minimum duration of the workload.
const TIME_MIN: Duration = Duration::from_millis(100);
/// Minimum duration of a fault.
const FAULT_DURATION_MIN: Duration = Duration::from_millis(50);
/// Client pauses to try, longest first, because fewer calls are easier to follow.
const PAUSES_MILLIS: [u64; 4] = [1_000, 400, 150, 60];
/// Minimum and maximum number of execution seeds tried per plan.
const EXECUTION_SEEDS: (u64, u64) = (2, 32);
/// Number of execution seeds tried for each of the initial, very small plans.
const TINY_EXECUTION_SEEDS: u64 = 6;
/// Upper limits for a very small plan: clients, their pause, and the workload's duration.
const TINY_CLIENTS_MAX: usize = 4;
const TINY_PAUSE_MAX: Duration = Duration::from_millis(60);
const TINY_TIME_MAX: Duration = Duration::from_secs(4);
/// The interval at which a very small plan's faults start, and their maximum duration.
const TINY_FAULT_INTERVAL: Duration = Duration::from_millis(300);
const TINY_FAULT_DURATION_MAX: Duration = Duration::from_millis(2_500);
/// Budget per plan across its execution seeds, in client-seconds (clients times simulated seconds).
const CLIENT_SECONDS_MAX: u64 = 40;

/// A class of failures: a failure's message without its details.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FailureClass(String);

impl FailureClass {
    /// Classifies a failure. A checker's finding is identified by its workload and anomaly, and any other
    /// failure by its message without digits.
    pub fn classify(problem: &str) -> FailureClass {
        let names = Workload::ALL.map(Workload::name);
        let checked = names.iter().chain(&["liveness", "receipt"]).find_map(|name| {
            let rest = problem.strip_prefix(name)?.strip_prefix(": ")?;
            let anomaly = rest.split([' ', ':']).next()?;
            Some(format!("{name}: {anomaly}"))
        });
        let words = || problem.chars().filter(|letter| !letter.is_ascii_digit());
        FailureClass(checked.unwrap_or_else(|| words().collect()))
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
        is_over: false,
        run_plan,
        on_improvement,
    };
    search.very_small();
    loop {
        let before = search.best.clone();
        search.all_passes();
        if search.best == before || search.is_over() {
            return ShrinkResult { plan: search.best, runs: search.runs };
        }
    }
}

struct Search<P, B> {
    best: Plan,
    classes: BTreeSet<FailureClass>,
    runs: u64,
    runs_max: u64,
    is_over: bool,
    run_plan: P,
    on_improvement: B,
}

/// The number of execution seeds to try for a plan.
fn seed_count(plan: &Plan) -> u64 {
    let client_millis = (plan.time.as_millis() as u64 + 500) * plan.clients as u64;
    (CLIENT_SECONDS_MAX * 1_000 / client_millis.max(1)).clamp(EXECUTION_SEEDS.0, EXECUTION_SEEDS.1)
}

impl<P, B> Search<P, B>
where
    P: FnMut(&Plan) -> Option<Vec<String>>,
    B: FnMut(&Plan, u64),
{
    fn is_over(&self) -> bool {
        self.is_over || self.runs >= self.runs_max
    }

    /// Whether the candidate fails like the original with some execution seed. If so, it becomes the best.
    fn attempt(&mut self, candidate: Plan) -> bool {
        let seed_count = seed_count(&candidate);
        candidate != self.best && self.attempt_seeds(candidate, seed_count)
    }

    fn attempt_seeds(&mut self, candidate: Plan, seed_count: u64) -> bool {
        let old = candidate.execution_seed;
        let others = (1..).filter(|execution_seed| *execution_seed != old);
        let tried = std::iter::once(old).chain(others);
        for execution_seed in tried.take(seed_count as usize) {
            if self.is_over() {
                return false;
            }
            let plan = Plan { execution_seed, ..candidate.clone() };
            let Some(problems) = (self.run_plan)(&plan) else {
                self.is_over = true;
                return false;
            };
            self.runs += 1;
            let same = |problem: &String| self.classes.contains(&FailureClass::classify(problem));
            if problems.iter().any(same) {
                (self.on_improvement)(&plan, self.runs);
                self.best = plan;
                return true;
            }
        }
        false
    }

    /// Tries a modification of the best plan.
    fn change(&mut self, change: impl FnOnce(&mut Plan)) -> bool {
        let mut candidate = self.best.clone();
        change(&mut candidate);
        self.attempt(candidate)
    }

    fn all_passes(&mut self) {
        self.fewer_workloads();
        self.fewer_faults();
        self.fewer_nodes();
        self.fewer_clients();
        self.less_time();
        self.simplify_settings();
        self.shorter_faults();
    }

    /// Tries very small plans with zero, one or two faults.
    fn very_small(&mut self) {
        let mut sets: Vec<Vec<ScheduledFault>> = vec![Vec::new()];
        let kinds = longest_of_each_kind(&self.best.faults);
        sets.extend(kinds.iter().map(|one| vec![*one]));
        for (at, one) in kinds.iter().enumerate() {
            sets.extend(kinds[..at].iter().map(|other| vec![*other, *one]));
        }
        let named = |work: &Workload| {
            let mut classes = self.classes.iter();
            classes.any(|class| class.0.starts_with(&format!("{}: ", work.name())))
        };
        let some: Vec<Workload> = self.best.workloads.iter().copied().filter(named).collect();
        let work = if some.is_empty() { self.best.workloads.clone() } else { some };
        sets.retain(|faults| faults.len() < self.best.faults.len() || self.best.faults.is_empty());
        // Stand-ins exist only if there are more nodes than replicas.
        let nodes = [3, 4].into_iter().filter(|nodes| *nodes <= self.best.nodes);
        for nodes in nodes.collect::<Vec<_>>() {
            for (faults, work) in sets.iter().flat_map(|set| work.iter().map(move |one| (set, one)))
            {
                let candidate = Plan { nodes, ..very_small(&self.best, *work, faults) };
                if self.attempt_seeds(candidate, TINY_EXECUTION_SEEDS) {
                    return;
                }
            }
        }
    }

    fn fewer_workloads(&mut self) {
        for work in self.best.workloads.clone() {
            if self.best.workloads.len() > 1 && self.change(|plan| plan.workloads = vec![work]) {
                return;
            }
        }
    }

    /// Removes chunks of the fault list, largest first.
    fn fewer_faults(&mut self) {
        let mut chunk = self.best.faults.len();
        while chunk > 0 {
            let mut from = 0;
            while from < self.best.faults.len() {
                let to = (from + chunk).min(self.best.faults.len());
                let taken = self.change(|plan| drop(plan.faults.drain(from..to)));
                from += if taken { 0 } else { chunk };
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

    /// Shortens the run by truncating it or by compressing its schedule.
    fn less_time(&mut self) {
        while self.best.time / 2 >= TIME_MIN && self.change(|plan| truncate(plan, plan.time / 2)) {}
        while self.best.time / 2 >= TIME_MIN && self.change(compress_schedule) {}
        while self.best.time * 3 / 4 >= TIME_MIN
            && self.change(|plan| truncate(plan, plan.time * 3 / 4))
        {}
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
            let longer = pause > self.best.settings.pause_max;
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

fn longest_of_each_kind(faults: &[ScheduledFault]) -> Vec<ScheduledFault> {
    let mut kinds: Vec<ScheduledFault> = Vec::new();
    for fault in faults {
        let kind = std::mem::discriminant(&fault.fault);
        let mut known = kinds.iter_mut();
        match known.find(|one| std::mem::discriminant(&one.fault) == kind) {
            Some(one) if one.duration < fault.duration => *one = *fault,
            Some(_) => {}
            None => kinds.push(*fault),
        }
    }
    kinds
}

fn very_small(plan: &Plan, work: Workload, faults: &[ScheduledFault]) -> Plan {
    let simplify = |settings, setting| Settings::with_simplest(&settings, setting);
    let mut faults = faults.to_vec();
    let mut at = TINY_FAULT_INTERVAL;
    for fault in &mut faults {
        fault.at = at;
        fault.duration = whole_millis(fault.duration.min(TINY_FAULT_DURATION_MAX));
        at += TINY_FAULT_INTERVAL;
    }
    let last = faults.iter().map(|fault| fault.at + fault.duration).max();
    let time = last.unwrap_or_default() + 2 * TINY_FAULT_INTERVAL;
    Plan {
        nodes: 3,
        clients: plan.clients.min(TINY_CLIENTS_MAX),
        time: time.min(plan.time).min(TINY_TIME_MAX),
        workloads: vec![work],
        faults,
        settings: Settings {
            pause_max: plan.settings.pause_max.min(TINY_PAUSE_MAX),
            ..SETTINGS.iter().fold(plan.settings.clone(), simplify)
        },
        ..plan.clone()
    }
}

/// Truncates to whole milliseconds, the resolution of times on the command line.
fn whole_millis(time: Duration) -> Duration {
    Duration::from_millis(time.as_millis() as u64)
}

fn truncate(plan: &mut Plan, time: Duration) {
    let time = whole_millis(time);
    plan.time = time;
    plan.faults.retain(|fault| fault.at < time);
}

/// Halves the run's duration and the start time of each fault.
fn compress_schedule(plan: &mut Plan) {
    plan.time = whole_millis(plan.time / 2);
    for fault in &mut plan.faults {
        fault.at = whole_millis(fault.at / 2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Options;

    const MANY: Budget = Budget { runs_max: 10_000 };

    fn large() -> Plan {
        let plan = (0..).map(|seed| Plan::from_seed(seed, &Options::default()));
        let mut large = plan.filter(|plan| {
            let kinds = plan.workloads.len();
            plan.faults.len() > 10 && plan.nodes > 4 && plan.clients > 8 && kinds > 1
        });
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
        assert_eq!((small.execution_seed, small.nodes, small.clients), (2, 3, 1));
        assert!(small.faults.is_empty());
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
