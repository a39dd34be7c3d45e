//! What one variant of a fault has yet to hit. Pure code.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_workloads::Random;

use super::baseline::{Baseline, Ordinals, Pattern};
use super::tracker::{Priority, Quota, Targets, Tracked};
use crate::application::fault::Trial;

/// After this many runs in a row without progress, the remaining goals are out of reach.
const FRUITLESS_RUNS_MAX: u32 = 2;
/// Maximum number of hits in a run on a pattern whose scenario cannot be predicted.
const SEARCH_HITS_MAX: usize = 1024;

/// A pattern in one scenario. An outage hits everything that is in flight, so its goals have none.
type Goal = (Pattern, Option<usize>);

/// The progress of one trial.
pub(super) struct Goals {
    trial: Trial,
    /// The goals that no run has met.
    unmet: BTreeSet<Goal>,
    /// The goals that this round has not met, with their numbers of requests in the baseline.
    pending: BTreeMap<Goal, usize>,
    /// The keys of the baseline that this round should hit too.
    extra_keys: BTreeSet<usize>,
    hit_patterns: BTreeSet<Pattern>,
    runs_in_round: u32,
    fruitless_runs: u32,
    was_throttled: bool,
}

impl Goals {
    pub(super) fn new(trial: Trial, baseline: &Baseline, random: &mut Random) -> Self {
        let mut pending = BTreeMap::<Goal, usize>::new();
        let mut scenarios = BTreeSet::new();
        for (key, scenario) in baseline.trace.keys.iter().zip(&baseline.key_scenarios) {
            for usage in key.usages.iter().filter(|it| it.sensitivity.contains(trial)) {
                let scenario = (!trial.is_outage()).then_some(*scenario);
                *pending.entry((baseline.pattern(usage), scenario)).or_default() += usage.requests;
                scenarios.extend(scenario);
            }
        }
        let mut sample = |scenario: usize| {
            random
                .shuffled(baseline.scenario_keys[scenario].clone())
                .into_iter()
                .take(trial.extra_keys())
        };
        Self {
            trial,
            unmet: pending.keys().cloned().collect(),
            pending,
            extra_keys: scenarios.into_iter().flat_map(&mut sample).collect(),
            hit_patterns: BTreeSet::new(),
            runs_in_round: 0,
            fruitless_runs: 0,
            was_throttled: false,
        }
    }

    /// Begins another round, with other keys. What was met stays met.
    pub(super) fn restart(&mut self, baseline: &Baseline, random: &mut Random) {
        *self = Self {
            unmet: std::mem::take(&mut self.unmet),
            ..Self::new(self.trial, baseline, random)
        };
    }

    /// Whether another run can achieve something.
    pub(super) fn has_work(&self) -> bool {
        self.fruitless_runs < FRUITLESS_RUNS_MAX
            && !(self.pending.is_empty() && self.extra_keys.is_empty())
    }

    pub(super) fn pending_patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.pending.keys().map(|(pattern, _)| pattern)
    }

    pub(super) fn unmet_patterns(&self) -> impl Iterator<Item = &Pattern> {
        self.unmet.iter().map(|(pattern, _)| pattern)
    }

    /// Chooses what the next run should hit.
    pub(super) fn targets(
        &self,
        baseline: &Arc<Baseline>,
        random: &mut Random,
        deadline: Duration,
    ) -> Targets {
        let (trial, is_first) = (self.trial, self.runs_in_round == 0);
        let mut keys =
            HashMap::from_iter(self.extra_keys.iter().map(|key| (*key, Priority::Extra)));
        let (mut chosen, mut operations) = (BTreeMap::new(), HashSet::new());
        for (pattern, scenario) in self.pending.keys() {
            let Some(scenario) = *scenario else { continue };
            let key = *chosen
                .entry(scenario)
                .or_insert_with(|| *random.pick(&baseline.scenario_keys[scenario]));
            keys.insert(key, Priority::Required);
            operations.insert((key, pattern.operation.clone()));
        }
        // A run that had the time has missed these goals, so the tests may have changed their order.
        let is_searching = !is_first && !self.was_throttled;
        let mut patterns = HashMap::new();
        for ((pattern, scenario), requests) in &self.pending {
            let quota = match scenario {
                None if is_searching => Quota { skipped: 0, hits: 1 },
                None => Quota { skipped: random.below(requests / 2 + 1), hits: 1 },
                Some(_) if !is_searching => continue,
                Some(_) => {
                    Quota { skipped: 0, hits: if trial.is_long() { 1 } else { SEARCH_HITS_MAX } }
                }
            };
            patterns.insert(pattern.clone(), quota);
        }
        let unexpected_hits = match trial {
            // Only the baseline shows whether a key is a lock.
            Trial::StalledHolder => 0,
            _ if is_first => trial.extra_keys().max(1),
            _ => 0,
        };
        Targets {
            trial,
            baseline: baseline.clone(),
            keys,
            operations,
            patterns,
            unexpected_hits,
            deadline,
        }
    }

    /// Credits what a run has hit.
    pub(super) fn credit(&mut self, baseline: &Baseline, run: &Tracked) {
        if self.runs_in_round + 1 < self.trial.runs_min() {
            self.runs_in_round += 1;
            return;
        }
        let work = self.pending.len() + self.extra_keys.len();
        let (mut played, mut seen, mut sensitive) =
            (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        let mut ordinals = Ordinals::default();
        for key in &run.trace.keys {
            let counterpart = baseline.counterpart(&key.key, &mut ordinals);
            let scenarios = baseline.scenarios_of(key, counterpart);
            for usage in &key.usages {
                let pattern = baseline.pattern(usage);
                if usage.hits > 0 {
                    for scenario in scenarios.iter().copied().map(Some).chain([None]) {
                        self.meet(&(pattern.clone(), scenario));
                    }
                    if let Some(index) = counterpart {
                        self.extra_keys.remove(&index);
                    }
                    self.hit_patterns.insert(pattern.clone());
                }
                sensitive.extend(usage.sensitivity.contains(self.trial).then(|| pattern.clone()));
                seen.insert(pattern);
            }
            played.extend(scenarios);
        }
        if !run.was_throttled {
            self.extra_keys.clear();
        }
        let is_fruitless = self.pending.len() + self.extra_keys.len() == work;
        self.fruitless_runs = if is_fruitless { self.fruitless_runs + 1 } else { 0 };
        (self.runs_in_round, self.was_throttled) = (self.runs_in_round + 1, run.was_throttled);
        if self.fruitless_runs < FRUITLESS_RUNS_MAX {
            return;
        }
        // Timing has made the baseline look different from other runs. A long fault cannot search for a scenario.
        let is_artifact = |(pattern, scenario): &&Goal| {
            let is_lost = self.trial.is_long() || scenario.is_some_and(|it| !played.contains(&it));
            seen.contains(pattern) && !sensitive.contains(pattern)
                || self.hit_patterns.contains(pattern) && is_lost
        };
        for goal in Vec::from_iter(self.pending.keys().filter(is_artifact).cloned()) {
            self.meet(&goal);
        }
    }

    fn meet(&mut self, goal: &Goal) {
        self.pending.remove(goal);
        self.unmet.remove(goal);
    }
}
