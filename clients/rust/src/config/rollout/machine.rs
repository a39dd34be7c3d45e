//! The state machine of a rollout. No I/O.
//!
//! A report outlives its process until the lease expires, so its presence does not prove health. Each stage
//! therefore ends with a check, in which instances echo a new round number. The next stage selects only
//! instances that did, which leaves out those that are partitioned.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{Rollout, RolloutState};
use crate::config::InstanceReport;

/// Maximum time that a check waits for instances that are not selected yet.
const CANDIDATE_TIMEOUT: Duration = Duration::from_secs(15);

/// An instance that takes part in a rollout.
#[derive(Clone, Debug)]
pub(super) struct Member {
    pub report: InstanceReport,
    /// Equal for instances that use the same changed keys. One of them is a canary only for its own cohort.
    pub cohort: u32,
}

pub(super) type Members = BTreeMap<String, Member>;

/// The timers of one phase of a rollout. Replacing an instance does not start a new phase.
#[derive(Debug, Default)]
pub(super) struct Timers {
    phase: (u64, u64, RolloutState),
    responded: BTreeSet<String>,
    /// The time since the last progress.
    waited: Duration,
    /// The time for which this driver has observed the phase.
    observed: Duration,
    /// The time for which the new version has been seen running.
    baked: Duration,
}

impl Timers {
    /// The timers of a driver that takes over, and does not count earlier responses as progress.
    pub(super) fn resumed(rollout: &Rollout, members: &Members, waited: Duration) -> Timers {
        let mut timers = Timers::default();
        timers.observe(rollout, members, Duration::ZERO);
        Timers { waited, ..timers }
    }

    pub(super) fn has_new_response(&self) -> bool {
        self.waited.is_zero() && !self.responded.is_empty()
    }

    /// Accounts for the time since the previous observation.
    pub(super) fn observe(&mut self, rollout: &Rollout, members: &Members, mut elapsed: Duration) {
        let phase = (rollout.id, rollout.round, rollout.state);
        if self.phase != phase {
            (*self, elapsed) = (Timers { phase, ..Timers::default() }, Duration::ZERO);
        }
        self.observed += elapsed;
        let view = View::new(rollout, members);
        let responded: BTreeSet<String> = view.witnesses().map(|(name, _)| name.clone()).collect();
        let is_baking = rollout.state == RolloutState::Baking && !responded.is_empty();
        if is_baking {
            self.baked += elapsed;
        }
        // Instances take turns to restart, so each response extends the timeout.
        if !responded.is_subset(&self.responded) || is_baking && view.lagging().is_none() {
            self.waited = Duration::ZERO;
        } else {
            self.waited += elapsed;
        }
        self.responded.retain(|name| members.contains_key(name));
        self.responded.extend(responded);
    }
}

/// A record together with the current reports.
struct View<'a> {
    rollout: &'a Rollout,
    members: &'a Members,
    /// If no instance was healthy, the rollout may be their repair, and proceeds with unhealthy ones.
    has_healthy: bool,
}

impl<'a> View<'a> {
    fn new(rollout: &'a Rollout, members: &'a Members) -> Self {
        let has_healthy =
            members.iter().any(|(name, it)| it.report.healthy && !rollout.exempt.contains(name))
                || rollout.selected.len() > rollout.exempt.len();
        View { rollout, members, has_healthy }
    }

    fn selected(&self) -> impl Iterator<Item = (&'a String, &'a Member)> {
        self.rollout.selected.iter().filter_map(|name| self.members.get_key_value(name))
    }

    fn has_responded(&self, member: &Member) -> bool {
        (member.report.rollout, member.report.round) == (self.rollout.id, self.rollout.round)
    }

    /// Whether a selected instance can show that the new version works.
    fn counts(&self, name: &String) -> bool {
        !self.has_healthy || !self.rollout.exempt.contains(name)
    }

    /// The instances that count, and run the new version.
    fn witnesses(&self) -> impl Iterator<Item = (&'a String, &'a Member)> {
        self.selected()
            .filter(|(name, it)| self.counts(name) && self.has_responded(it) && it.report.healthy)
    }

    fn lagging(&self) -> Option<&'a String> {
        let found = self
            .selected()
            .find(|(name, it)| !self.rollout.exempt.contains(*name) && !self.has_responded(it));
        found.map(|(name, _)| name)
    }

    /// The instances that can be selected, best first: healthy ones, from each cohort in turn.
    fn candidates(&self) -> Vec<(&'a String, &'a Member)> {
        let selected: BTreeSet<_> = self.rollout.selected.iter().collect();
        let mut taken = BTreeMap::<(bool, u32), usize>::new();
        for (_, member) in self.selected() {
            *taken.entry((member.report.healthy, member.cohort)).or_default() += 1;
        }
        let mut ranked = BTreeMap::new();
        for (name, member) in self.members {
            let Member { report, cohort } = member;
            if !report.stopped && report.round == self.rollout.round && !selected.contains(name) {
                let turn = taken.entry((report.healthy, *cohort)).or_default();
                ranked.insert(
                    (!report.healthy, *turn, self.rollout.tested.contains(cohort), name),
                    (name, member),
                );
                *turn += 1;
            }
        }
        ranked.into_values().collect()
    }

    fn with_selected(&self, added: &[(&String, &Member)]) -> Rollout {
        let mut next = self.rollout.clone();
        for (name, member) in added {
            next.selected.push(String::clone(name));
            if !next.tested.contains(&member.cohort) {
                next.canaries.entry(member.cohort).or_insert_with(|| String::clone(name));
            }
            next.exempt.extend((!member.report.healthy).then(|| String::clone(name)));
        }
        next
    }

    /// Replaces instances that have shut down. Until the stage bakes, it replaces only the last one: in a fleet
    /// that is replaced continuously, it would otherwise always wait for some instance.
    fn refilled(&self) -> Rollout {
        let (rollout, mut candidates) = (self.rollout, self.candidates());
        let stage = rollout.stages.get(rollout.stage.wrapping_sub(1));
        let stage = stage.filter(|_| rollout.state == RolloutState::Baking);
        let size = stage.map_or(0, |it| it.size(rollout.selected.len() + candidates.len()));
        let is_empty = !rollout.selected.iter().any(|name| self.counts(name));
        candidates.retain(|(_, it)| {
            (it.report.healthy || !self.has_healthy)
                && (is_empty || rollout.tested.contains(&it.cohort))
        });
        candidates.truncate(size.saturating_sub(rollout.selected.len()).max(is_empty.into()));
        self.with_selected(&candidates)
    }

    /// Starts the next stage that adds an instance, or completes the rollout if there is none. `None`: wait.
    fn next_stage(&self, timers: &Timers) -> Option<Rollout> {
        let (rollout, mut added) = (self.rollout, self.candidates());
        let alive = rollout.selected.len() + added.len();
        let present = self.members.values().filter(|it| !it.report.stopped).count();
        let may_wait = timers.observed < CANDIDATE_TIMEOUT
            && timers.waited < Duration::from_millis(rollout.stage_timeout_ms);
        if rollout.stage < rollout.stages.len() && (alive == 0 || alive < present && may_wait) {
            return None;
        }
        let mut sizes =
            rollout.stages.iter().map(|stage| stage.size(alive)).zip(1..).skip(rollout.stage);
        let next = sizes.find(|(size, _)| *size > rollout.selected.len());
        // A cohort that earlier stages have missed gets a canary first, as part of the current stage.
        let mut tested = rollout.tested.clone();
        let mut canaries = added.clone();
        canaries.retain(|(_, it)| it.report.healthy && tested.insert(it.cohort));
        let count = next.map_or(added.len(), |(size, _)| size - rollout.selected.len());
        let stage = if rollout.stage > 0
            && !canaries.is_empty()
            && (canaries.len() < count || next.is_none())
        {
            added = canaries;
            rollout.stage
        } else if let Some((_, stage)) = next {
            added.truncate(count);
            stage
        } else {
            return Some(rollout.completed());
        };
        Some(Rollout { state: RolloutState::Updating, stage, ..self.with_selected(&added) })
    }
}

/// Returns the next record of a running rollout, which is equal to it if there is nothing to do but wait.
pub(super) fn advance(rollout: &Rollout, members: &Members, timers: &Timers) -> Rollout {
    for name in rollout.selected.iter().filter(|name| !rollout.exempt.contains(*name)) {
        match members.get(name).map(|it| &it.report) {
            None => return rollout.rolled_back(format!("instance {name} disappeared")),
            Some(report) if report.rollout == rollout.id && !report.healthy => {
                return rollout.rolled_back(format!("instance {name} failed: {}", report.detail));
            }
            Some(_) => {}
        }
    }
    let mut current = rollout.clone();
    let is_running = |name: &String| members.get(name).is_some_and(|it| !it.report.stopped);
    current.selected.retain(is_running);
    current.exempt.retain(is_running);
    let witnesses: BTreeMap<_, _> = View::new(rollout, members).witnesses().collect();
    current.tested.extend(witnesses.values().map(|it| it.cohort));
    current.canaries.retain(|cohort, name| {
        current.tested.extend(witnesses.get(&*name).map(|_| *cohort));
        is_running(name) && !current.tested.contains(cohort)
    });
    let view = View::new(&current, members);
    let is_failing =
        |(_, it): (&String, &Member)| it.report.rollout == current.id && !it.report.healthy;
    if !view.has_healthy
        && view.selected().all(is_failing)
        && let Some((name, it)) = view.selected().next()
    {
        return current.rolled_back(format!(
            "no instance works with either version; instance {name} failed: {}",
            it.report.detail
        ));
    }
    let lagging = view.lagging();
    let next = match current.state {
        RolloutState::Checking if lagging.is_none() => view.next_stage(timers),
        RolloutState::Updating if lagging.is_none() && view.witnesses().next().is_some() => {
            Some(Rollout { state: RolloutState::Baking, ..current.clone() })
        }
        RolloutState::Baking if timers.baked >= Duration::from_millis(current.bake_ms) => {
            Some(Rollout {
                state: RolloutState::Checking,
                round: current.round.wrapping_add(1),
                ..current.clone()
            })
        }
        _ => None,
    };
    let timeout = Duration::from_millis(current.stage_timeout_ms);
    match next {
        Some(next) => next,
        None if timers.waited >= timeout => current.rolled_back(match lagging {
            Some(name) => format!("instance {name} did not respond within {timeout:?}"),
            None => format!("no instance responded within {timeout:?}"),
        }),
        None if current.state == RolloutState::Checking => current.clone(),
        None => view.refilled(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a rollout on instances named `00`, `01` and so on, in ticks of one second. `fault` gets the tick and
    /// an instance's number, may change it, and returns whether it reports. Returns the size of each stage, and
    /// the outcome.
    fn run(count: u64, fault: impl Fn(&Rollout, u64, u64, &mut Member) -> bool) -> String {
        let stages = ["1", "10%", "100%"].map(|stage| stage.parse().unwrap()).to_vec();
        let mut rollout = Rollout {
            id: 7,
            round: 1,
            step: 2,
            stages,
            bake_ms: 5000,
            stage_timeout_ms: 60_000,
            ..Rollout::default()
        };
        let (mut sizes, mut timers, mut baked) = (Vec::new(), Timers::default(), 0);
        for tick in 0..1000 {
            let member = |index| {
                let name = format!("{index:02}");
                let id = u64::from(rollout.selected.contains(&name)) * rollout.id;
                let report = InstanceReport {
                    rollout: id,
                    round: rollout.round,
                    healthy: true,
                    ..InstanceReport::default()
                };
                let mut member = Member { report, cohort: 0 };
                fault(&rollout, tick, index, &mut member).then_some((name, member))
            };
            let members = (0..count).filter_map(member).collect();
            timers.observe(&rollout, &members, Duration::from_secs(1));
            let next = advance(&rollout, &members, &timers);
            match (rollout.state, next.state) {
                (RolloutState::Checking, RolloutState::Updating) => sizes.push(next.selected.len()),
                (RolloutState::Baking, RolloutState::Baking) => baked += 1,
                (RolloutState::Baking, RolloutState::Checking) => {
                    assert!(std::mem::take(&mut baked) >= 5)
                }
                _ => {}
            }
            if !next.is_running() {
                assert!(next.selected.is_empty());
                return format!("{sizes:?} {next}");
            }
            rollout = next;
        }
        panic!("no timeout in {rollout:?}");
    }

    /// Runs with 50 instances, and a fault in the first.
    fn with_first(fault: impl Fn(&mut InstanceReport)) -> String {
        run(50, |_, _, index, it| {
            if index == 0 {
                fault(&mut it.report);
            }
            true
        })
    }

    #[test]
    fn stages_grow_and_skip_silent_instances() {
        assert_eq!(with_first(|_| ()), "[1, 5, 50] completed as step 2");
        assert_eq!(run(3, |_, _, _, _| true), "[1, 3] completed as step 2");
        assert_eq!(with_first(|it| it.round = 0), "[1, 5, 49] completed as step 2");
        assert_eq!(
            run(0, |_, _, _, _| true),
            "[] rolled back in stage 0 of 3: no instance responded within 60s"
        );
    }

    #[test]
    fn only_new_failures_of_updated_instances_roll_back() {
        assert_eq!(with_first(|it| it.healthy = false), "[1, 5, 50] completed as step 2");
        assert_eq!(
            with_first(|it| (it.healthy, it.rollout) = (false, 0)),
            "[1, 5, 50] completed as step 2"
        );
        assert_eq!(
            with_first(|it| (it.healthy, it.stopped) = (it.rollout == 0, it.rollout != 0)),
            "[1] rolled back in stage 1 of 3: instance 00 failed: "
        );
        let without = |gone| run(50, |rollout, _, index, _| rollout.stage < 2 || index != gone);
        assert_eq!(without(0), "[1, 5] rolled back in stage 2 of 3: instance 00 disappeared");
        assert_eq!(without(49), "[1, 5, 49] completed as step 2");
    }

    #[test]
    fn a_rollout_can_repair_a_fleet() {
        let broken = run(3, |_, _, _, it| {
            it.report.healthy = false;
            true
        });
        assert!(broken.starts_with("[1] rolled back in stage 1"), "{broken}");
        let outcome = run(3, |_, _, _, it| {
            it.report.healthy = it.report.rollout != 0;
            true
        });
        assert_eq!(outcome, "[1, 3] completed as step 2");
    }

    #[test]
    fn the_last_report_of_a_dead_instance_does_not_pass_a_stage() {
        assert_eq!(
            with_first(|it| it.round = 1),
            "[1] rolled back in stage 1 of 3: instance 00 did not respond within 60s"
        );
    }

    #[test]
    fn replacing_instances_neither_fails_a_stage_nor_passes_it() {
        for (responds, expected) in [(true, "completed as step 2"), (false, "within 60s")] {
            // Each lives for less than the bake time.
            let outcome = run(99, |_, tick, index, it| {
                it.report.stopped = index < tick / 3 * 3;
                it.report.rollout *= u64::from(responds);
                index < tick / 3 * 3 + 3
            });
            assert!(outcome.ends_with(expected), "{outcome}");
        }
    }

    #[test]
    fn each_response_extends_the_timeout() {
        let outcome = run(9, |_, tick, index, it| {
            it.report.rollout *= u64::from(tick > 40 * index);
            true
        });
        assert_eq!(outcome, "[1, 9] completed as step 2");
    }

    #[test]
    fn each_cohort_has_a_canary() {
        let moving = run(9, |_, _, _, it| {
            it.cohort = u32::from(it.report.rollout != 0);
            true
        });
        assert_eq!(moving, "[1, 9] completed as step 2");
        let outcome = run(9, |_, _, index, it| {
            it.cohort = u32::from(index > 3);
            it.report.healthy = it.cohort == 0 || it.report.rollout == 0;
            true
        });
        assert_eq!(outcome, "[1, 2] rolled back in stage 1 of 3: instance 04 failed: ");
    }
}
