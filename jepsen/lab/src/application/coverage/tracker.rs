//! Follows one run: traces its requests, and decides which of them the fault should hit. Pure code.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::baseline::{Baseline, Ordinals, Pattern};
use super::trace::{Operation, Trace, Visit};
use crate::application::call::Call;
use crate::application::fault::{FaultKind, Trial};
use crate::application::history::{Exchange, Key};
use crate::application::locks::Locks;
use crate::application::permits::{Demand, Separation};

/// Once faults have added this much time to a run, they hit only the keys that coverage requires.
const EXTRA_TIME_MAX: Duration = Duration::from_secs(60);
/// Once they have added this much, the remaining keys are left to further runs.
const ADDED_TIME_MAX: Duration = Duration::from_secs(180);
/// Long faults are paced by a token bucket of this size, so that no single test spends all its time in them.
const BURST_SECONDS: f64 = 3.0;
/// What a request that meets no fault adds to the bucket.
const REFILL_PER_REQUEST_SECONDS: f64 = 0.1;
/// What a second without faults adds.
const REFILL_RATE: f64 = 0.4;
/// A pause of up to this length after an affected request counts as the client's backoff.
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Why a key is to meet the fault.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Priority {
    /// It represents a scenario that is not covered yet.
    Required,
    /// Tests can send the same requests and still differ, so further keys are hit while time allows.
    Extra,
}

/// How many requests of a pattern are hit, on any key.
#[derive(Clone, Copy)]
pub(super) struct Quota {
    /// The number of requests that pass first.
    pub(super) skipped: usize,
    pub(super) hits: usize,
}

/// What the fault of one run should hit.
pub(in crate::application) struct Targets {
    pub(super) trial: Trial,
    pub(super) baseline: Arc<Baseline>,
    /// By their counterparts in the baseline.
    pub(super) keys: HashMap<usize, Priority>,
    /// The operations for which keys are required.
    pub(super) operations: HashSet<(usize, Operation)>,
    pub(super) patterns: HashMap<Pattern, Quota>,
    /// The number of hits for each pattern on keys that depart from the baseline.
    pub(super) unexpected_hits: usize,
    /// No fault starts after this time in the run.
    pub(super) deadline: Duration,
}

/// What an injector should do about a call.
#[derive(Default)]
pub(in crate::application) struct Aim {
    /// Whether the fault should hit it.
    pub(in crate::application) is_target: bool,
    /// Whether the fault should hit a request for one of its keys, perhaps a later one.
    pub(in crate::application) is_key_target: bool,
    /// Whether coverage requires that.
    pub(in crate::application) is_key_required: bool,
    /// The keys that it counts for.
    pub(in crate::application) keys: Vec<Key>,
    /// What it needs from the cluster.
    pub(in crate::application) demand: Demand,
    /// Whether both sides of a split brain can serve it.
    pub(in crate::application) can_split: bool,
    visits: Vec<Visit>,
}

/// The trace of a run that has ended.
pub(in crate::application) struct Tracked {
    pub(super) trace: Trace,
    /// Whether a target was spared for lack of time.
    pub(super) was_throttled: bool,
}

/// The state of one run. Times count from its start.
#[derive(Default)]
pub(in crate::application) struct Tracker {
    trace: Trace,
    targets: Option<Targets>,
    /// For each key of the trace.
    counterparts: Vec<Option<usize>>,
    ordinals: Ordinals,
    unexpected_hits: HashMap<Pattern, usize>,
    added: Duration,
    /// The tokens that are missing from the bucket.
    debt_seconds: f64,
    /// When the latest request ended, and whether it was affected.
    latest: (Duration, bool),
    was_throttled: bool,
}

impl Tracker {
    /// `targets` is `None` for the run without faults.
    pub(in crate::application) fn new(targets: Option<Targets>) -> Self {
        let mut trace = Trace::default();
        if let Some(targets) = &targets {
            trace.default_levels.clone_from(&targets.baseline.trace.default_levels);
        }
        Self { trace, targets, ..Self::default() }
    }

    /// The time that faults have added to the run.
    pub(in crate::application) fn added_time(&self) -> Duration {
        self.added
    }

    /// Starts no further faults.
    pub(in crate::application) fn stop(&mut self) {
        self.targets = None;
    }

    /// Notes that no replica lags at `now`.
    pub(in crate::application) fn converge(&mut self, now: Duration) {
        self.trace.healed_at.fill(now);
    }

    pub(in crate::application) fn begin(
        &mut self,
        call: &Call,
        locks: &Locks,
        now: Duration,
    ) -> Aim {
        let visits = self.trace.begin(call, locks, now);
        let keys = visits.iter().map(|it| self.trace.keys[it.key].key.clone()).collect();
        let (demand, can_split) = (self.trace.demand(call), self.trace.can_split(call));
        let mut aim = Aim { keys, demand, can_split, ..Aim::default() };
        if let Some(mut targets) = self.targets.take() {
            for key in &self.trace.keys[self.counterparts.len()..] {
                self.counterparts.push(targets.baseline.counterpart(&key.key, &mut self.ordinals));
            }
            let is_in_time = now < targets.deadline;
            for visit in visits.iter().filter(|_| is_in_time) {
                let priority = self.key_priority(&targets, visit);
                aim.is_key_target |= priority.is_some_and(|it| self.has_time(it));
                aim.is_key_required |= priority == Some(Priority::Required);
                let priority = self.priority(&mut targets, visit);
                let is_allowed = priority.is_some_and(|it| self.has_time(it))
                    && (!targets.trial.is_long() || self.has_tokens(now));
                aim.is_target |= is_allowed;
                self.was_throttled |= priority.is_some() && !is_allowed;
            }
            self.targets = Some(targets);
        }
        Aim { visits, ..aim }
    }

    fn key_priority(&self, targets: &Targets, visit: &Visit) -> Option<Priority> {
        let counterpart = self.counterparts[visit.key];
        let is_open =
            !targets.patterns.is_empty() || counterpart.is_none() && targets.unexpected_hits > 0;
        let chosen = counterpart.and_then(|index| targets.keys.get(&index).copied());
        chosen.or(is_open.then_some(Priority::Extra))
    }

    fn priority(&self, targets: &mut Targets, visit: &Visit) -> Option<Priority> {
        let (trial, usage) = (targets.trial, &self.trace.keys[visit.key].usages[visit.usage]);
        // It would wait for the end of the partition, and later reads would miss nothing.
        if visit.awaits_write && Separation::of(trial).is_some() {
            return None;
        }
        let counterpart = self.counterparts[visit.key];
        let expected =
            counterpart.and_then(|it| targets.baseline.trace.keys[it].usage(&usage.operation));
        let is_expected = expected.is_some_and(|it| it.sensitivity.contains(trial));
        let chosen = counterpart.filter(|_| is_expected).and_then(|it| targets.keys.get(&it));
        if chosen == Some(&Priority::Required) {
            // A race needs the other requests of its key too. A lost response would only keep the next from being lost.
            let is_needed = trial.fault() != FaultKind::LostResponses
                || counterpart
                    .is_some_and(|it| targets.operations.contains(&(it, usage.operation.clone())));
            return (is_needed && usage.hits < trial.required_hits()).then_some(Priority::Required);
        }
        let is_sensitive = visit.sensitivity.contains(trial) || is_expected;
        if !is_sensitive || usage.hits >= trial.extra_hits() {
            return None;
        }
        let pattern = targets.baseline.pattern(usage);
        if let Some(quota) = targets.patterns.get_mut(&pattern) {
            let is_due = quota.skipped == 0 && quota.hits > 0;
            quota.skipped = quota.skipped.saturating_sub(1);
            return is_due.then_some(if trial.is_long() {
                Priority::Required
            } else {
                Priority::Extra
            });
        }
        let hits = self.unexpected_hits.get(&pattern).copied().unwrap_or_default();
        let is_wanted = chosen.is_some() || expected.is_none() && hits < targets.unexpected_hits;
        // Most races need a read, and delays are too slow for every write.
        (is_wanted && (trial != Trial::SlowWrites || visit.follows_read)).then_some(Priority::Extra)
    }

    fn has_time(&self, priority: Priority) -> bool {
        self.added < if priority == Priority::Required { ADDED_TIME_MAX } else { EXTRA_TIME_MAX }
    }

    fn has_tokens(&self, now: Duration) -> bool {
        let idle = now.saturating_sub(self.latest.0);
        self.debt_seconds - idle.as_secs_f64() * REFILL_RATE < BURST_SECONDS
    }

    /// Notes that the fault has affected a call.
    pub(in crate::application) fn hit(&mut self, aim: &Aim) {
        for visit in &aim.visits {
            let usage = &mut self.trace.keys[visit.key].usages[visit.usage];
            usage.hits += 1;
            let Some(targets) = &mut self.targets else { continue };
            let pattern = targets.baseline.pattern(usage);
            if let Some(quota) = targets.patterns.get_mut(&pattern) {
                quota.hits = quota.hits.saturating_sub(1);
            }
            let counterpart =
                self.counterparts[visit.key].map(|it| &targets.baseline.trace.keys[it]);
            if counterpart.is_none_or(|it| it.usage(&usage.operation).is_none()) {
                *self.unexpected_hits.entry(pattern).or_default() += 1;
            }
        }
    }

    /// Notes the result of a call, which its injector has delayed by `delay`.
    pub(in crate::application) fn end(
        &mut self,
        aim: &Aim,
        exchange: &Exchange<'_>,
        delay: Duration,
    ) {
        self.trace.end(&aim.visits, exchange);
        let (is_affected, (latest_end, follows_fault)) =
            (exchange.route.fault.is_some(), self.latest);
        let elapsed = exchange.end.saturating_sub(latest_end);
        let backoff = if follows_fault { BACKOFF_MAX } else { Duration::ZERO };
        let added =
            elapsed.min(if is_affected { exchange.end - exchange.begin + backoff } else { delay });
        let refill = (elapsed - added).as_secs_f64() * REFILL_RATE
            + if is_affected { 0.0 } else { REFILL_PER_REQUEST_SECONDS };
        self.added += added;
        self.debt_seconds = (self.debt_seconds - refill).max(0.0) + added.as_secs_f64();
        self.latest = (exchange.end.max(latest_end), is_affected);
    }

    /// The trace so far. Requests that are still in flight do not change it.
    pub(in crate::application) fn finish(&self, locks: &Locks) -> Tracked {
        let mut trace = self.trace.clone();
        trace.finish(locks);
        Tracked { trace, was_throttled: self.was_throttled }
    }
}
