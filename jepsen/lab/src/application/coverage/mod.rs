//! Plans the runs of a test, so that each access pattern meets each fault that can affect it. Pure code.
//!
//! A `trace` of the run without faults is the `baseline`. It lists the patterns, by key `shape`, operation and level, and
//! groups the keys by scenario. Each fault has `goals`: every pattern that it can affect, in every scenario. During a run,
//! a `tracker` recognizes the requests to hit. Goals are credited afterwards, from what the run has really done.

mod baseline;
mod goals;
mod shape;
#[cfg(test)]
mod tests;
mod tokens;
mod trace;
mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_workloads::Random;

use self::baseline::{Baseline, Ordinals};
use self::goals::Goals;
use super::fault::{FaultKind, Trial};
use super::history::Key;
use super::{RUNS_MAX, TestOptions};

pub(super) use baseline::Pattern;
pub(super) use tracker::{Aim, Targets, Tracked, Tracker};

/// Unless an option sets a limit or requires coverage, no fault gets a further run after this time.
const TIME_LIMIT_DEFAULT: Duration = Duration::from_secs(8 * 60);

/// What one run does.
pub(super) struct RunPlan {
    /// `None` in the first run.
    pub(super) trial: Option<Trial>,
    /// The number of earlier runs with this kind of fault.
    pub(super) repetition: u32,
    /// Depends only on the seed and the earlier runs of this fault, so that `--fault` repeats a run.
    pub(super) random: Random,
}

/// How many access patterns have met their faults.
#[derive(Clone, Debug, Default)]
pub(super) struct Coverage {
    /// The number of patterns that a selected fault can affect.
    pub(super) patterns: usize,
    /// The patterns that have not met all those faults, with the missing ones.
    pub(super) gaps: BTreeMap<Pattern, BTreeSet<FaultKind>>,
    /// The option whose limit has ended the test.
    pub(super) limit: Option<&'static str>,
    /// The selected faults that can affect no pattern.
    pub(super) skipped: Vec<FaultKind>,
}

impl Coverage {
    /// The number of patterns that have met all their faults.
    pub(super) fn covered(&self) -> usize {
        self.patterns - self.gaps.len()
    }
}

/// How a run differs from the one without faults.
#[derive(Default)]
pub(super) struct Divergence {
    /// The keys with other operations, or other numbers of writes.
    pub(super) keys: BTreeSet<Key>,
    pub(super) has_stopped_early: bool,
}

/// Yields the runs of a test.
pub(super) struct Schedule {
    options: TestOptions,
    baseline: Option<Arc<Baseline>>,
    /// Only those of trials that can affect the command.
    goals: BTreeMap<Trial, Goals>,
    patterns: usize,
    /// The trials of the runs so far.
    started: Vec<Trial>,
    limit: Option<&'static str>,
}

impl Schedule {
    pub(super) fn new(options: &TestOptions) -> Self {
        let options = options.clone();
        Self {
            options,
            baseline: None,
            goals: BTreeMap::new(),
            patterns: 0,
            started: Vec::new(),
            limit: None,
        }
    }

    fn is_selected(&self, fault: FaultKind) -> bool {
        self.options.faults.is_empty() || self.options.faults.contains(&fault)
    }

    fn runs_of(&self, trial: Trial) -> usize {
        self.started.iter().filter(|it| **it == trial).count()
    }

    /// The RNG for a trial's next run or, with `is_for_round`, for its next round.
    fn random(&self, trial: Trial, is_for_round: bool) -> Random {
        let purpose =
            (self.runs_of(trial) as u64) << 8 | u64::from(is_for_round) << 7 | trial as u64;
        Random::new(self.options.seed, purpose)
    }

    /// The next run, if there is one. `elapsed` is the time since the start of the test.
    pub(super) fn next_run(&mut self, elapsed: Duration) -> Option<(RunPlan, Option<Targets>)> {
        let Some(baseline) = self.baseline.clone() else {
            return Some((RunPlan { trial: None, repetition: 0, random: Random::new(0, 0) }, None));
        };
        if self.options.runs.is_some() && !self.goals.values().any(Goals::has_work) {
            for trial in Vec::from_iter(self.goals.keys().copied()) {
                let mut random = self.random(trial, true);
                self.goals.get_mut(&trial)?.restart(&baseline, &mut random);
            }
        }
        let waiting = self.goals.iter().filter(|(_, goals)| goals.has_work());
        let (&trial, goals) = waiting.min_by_key(|(trial, _)| self.runs_of(**trial))?;
        let has_default_limit = self.runs_of(trial) > 0
            && self.options.runs.is_none()
            && !self.options.requires_coverage;
        let time_limit =
            self.options.time_limit.or(has_default_limit.then_some(TIME_LIMIT_DEFAULT));
        if self.started.len() >= self.options.runs.unwrap_or(RUNS_MAX) as usize {
            self.limit = Some("--runs");
        } else if time_limit.is_some_and(|limit| elapsed >= limit) {
            self.limit = Some("--time-limit");
        }
        if self.limit.is_some() {
            return None;
        }
        let mut random = self.random(trial, false);
        let deadline = self.options.time_limit.map_or(Duration::MAX, |limit| limit - elapsed);
        let targets = goals.targets(&baseline, &mut random, deadline);
        let repetition =
            self.started.iter().filter(|it| it.fault() == trial.fault()).count() as u32;
        self.started.push(trial);
        Some((RunPlan { trial: Some(trial), repetition, random }, Some(targets)))
    }

    /// Learns from the latest run, whose command has succeeded.
    pub(super) fn complete(&mut self, run: Tracked) {
        let (Some(baseline), Some(&trial)) = (&self.baseline, self.started.last()) else {
            return self.adopt(Baseline::new(Arc::new(run.trace), None));
        };
        if self.started.len() == 1 && !run.trace.keys.is_empty() {
            self.adopt(Baseline::new(baseline.trace.clone(), Some(&run.trace)));
        }
        if let (Some(baseline), Some(goals)) = (&self.baseline, self.goals.get_mut(&trial)) {
            goals.credit(baseline, &run);
        }
    }

    fn adopt(&mut self, baseline: Baseline) {
        let selected = Trial::ALL.into_iter().filter(|trial| self.is_selected(trial.fault()));
        let first_round = |trial| Random::new(self.options.seed, 1 << 7 | trial as u64);
        let goals =
            selected.map(|trial| (trial, Goals::new(trial, &baseline, &mut first_round(trial))));
        self.goals = goals.filter(|(_, goals)| goals.has_work()).collect();
        self.patterns =
            BTreeSet::from_iter(self.goals.values().flat_map(Goals::pending_patterns)).len();
        self.baseline = Some(Arc::new(baseline));
    }

    pub(super) fn divergence(&self, run: &Tracked) -> Divergence {
        let Some(baseline) = &self.baseline else { return Divergence::default() };
        let mut ordinals = Ordinals::default();
        let diverged = run.trace.keys.iter().filter(|key| {
            let counterpart = baseline.counterpart(&key.key, &mut ordinals);
            counterpart.is_some_and(|index| baseline.trace.keys[index].outline() != key.outline())
        });
        let has_stopped_early = run.trace.keys.len() < baseline.trace.keys.len();
        Divergence { keys: diverged.map(|key| key.key.clone()).collect(), has_stopped_early }
    }

    pub(super) fn coverage(&self) -> Coverage {
        let mut gaps = BTreeMap::<_, BTreeSet<_>>::new();
        for (trial, goals) in &self.goals {
            for pattern in goals.unmet_patterns() {
                gaps.entry(pattern.clone()).or_default().insert(trial.fault());
            }
        }
        let is_skipped = |fault: &FaultKind| {
            self.baseline.is_some()
                && self.is_selected(*fault)
                && self.goals.keys().all(|it| it.fault() != *fault)
        };
        let skipped = FaultKind::ALL.into_iter().filter(is_skipped).collect();
        Coverage { patterns: self.patterns, gaps, limit: self.limit, skipped }
    }
}
