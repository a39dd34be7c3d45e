//! Final checks after all faults are healed: overlays drain, replicas are equal, both stores agree, and
//! every change in the committed history has a cause.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_types::Revision;
use quorate_types::causal::{Actor, Dot, log_dot};
use tokio::time::Instant;

use crate::mixed::ledger::{Ledger, Write, WriteStatus};
use crate::mixed::requests::{Outcome, STALE, is_eventual};
use crate::mixed::world::{SharedCluster, TestCluster};
use crate::requests::{LINEARIZABLE, ONE};

/// Simulated time within which overlays must drain.
pub const EMPTY_WITHIN: Duration = Duration::from_secs(10);
/// Simulated time within which replicas must converge.
pub const EQUAL_WITHIN: Duration = Duration::from_secs(30);

/// A version of a key: its revision, and the live values.
type Version = (u64, BTreeSet<Dot>);

impl TestCluster {
    /// The overlay row count of each running primary, or `None` if one cannot report it yet.
    pub fn overlay_rows(&self) -> Option<Vec<(usize, u64)>> {
        let (range, primaries) = self.range();
        let running = primaries.into_iter().filter_map(|at| Some((at, self.process(at)?)));
        running
            .map(|(at, process)| {
                let report = process.eventual.report(range).ok()?;
                // Until the tree is built, rows are not counted.
                report.hash.map(|_| (at, report.overlay_rows))
            })
            .collect()
    }

    pub fn overlays_are_empty(&self) -> bool {
        let rows = self.overlay_rows();
        rows.is_some_and(|rows| rows.iter().all(|(_, rows)| *rows == 0))
    }

    fn hints(&self) -> u64 {
        self.processes().map(|it| it.eventual.hints().0).sum()
    }

    /// Waits until all primaries have applied the highest index that any has applied now. A snapshot that
    /// lost a chunk in a partition is resent after ten seconds, which must not count as overlay delay.
    pub async fn await_logs(&self, within: Duration) {
        let applied = |at: usize| self.group(at).map_or(0, |group| group.applied().index);
        let deadline = Instant::now() + within;
        self.leader().await;
        let last = self.primaries().into_iter().map(applied).max().unwrap();
        let problem = async || {
            let is_behind = self.primaries().into_iter().any(|at| applied(at) < last);
            is_behind.then(|| format!("a log is behind after {within:?}"))
        };
        self.check_by(deadline, 50, problem).await;
    }

    /// Waits until all hints are delivered and all overlays are empty.
    pub async fn await_overlays_empty(&self, within: Duration) {
        let started = Instant::now();
        let mut before = (0, None);
        while self.hints() > 0 || !self.overlays_are_empty() {
            let now = (self.hints(), self.overlay_rows());
            if now != before {
                self.note(|| format!("{} hints, rows {:?}", now.0, now.1));
                before = now;
            }
            if started.elapsed() > EQUAL_WITHIN {
                let (hints, rows) = (self.hints(), self.overlay_rows());
                return self
                    .report_violation(format!("{hints} hints and rows {rows:?} never drained"));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let took = started.elapsed();
        if took > within {
            self.report_violation(format!("draining the overlays took {took:?}"));
        }
    }

    /// Waits until the logs have caught up and nothing is tentative.
    pub async fn await_drained(&self) {
        self.await_logs(EQUAL_WITHIN).await;
        self.await_overlays_empty(EMPTY_WITHIN).await;
    }

    /// Describes how the primaries differ, if they do.
    fn difference(&self) -> Option<String> {
        let mut states = Vec::new();
        for at in self.primaries() {
            let Some(group) = self.group(at) else {
                return Some(format!("node {at} has no replica"));
            };
            match group.table().hash() {
                Ok((position, hash)) => states.push((position.index, hash)),
                Err(error) => return Some(format!("node {at}: {error}")),
            }
        }
        let same = states.iter().all(|state| *state == states[0]);
        (!same).then(|| format!("committed states differ: {states:?}"))
    }

    /// The live dots of a key. Checks that both stores of all nodes agree on them.
    async fn agreed_values(&self, key: &str) -> Option<BTreeSet<Dot>> {
        let mut agreed_values: Option<BTreeSet<Dot>> = None;
        let primaries = self.primaries();
        let everywhere = self.all().map(|at| (at, LINEARIZABLE));
        let stale = primaries.iter().map(|at| (*at, STALE));
        let eventual = primaries.iter().map(|at| (*at, ONE));
        for (at, level) in everywhere.chain(stale).chain(eventual) {
            let result = match self.read(at, key, level).await {
                Outcome::Done(result) => result,
                other => {
                    self.report_violation(format!(
                        "{key} cannot be read at {at}, {level}: {other:?}"
                    ));
                    continue;
                }
            };
            if level != LINEARIZABLE && result.node != at {
                self.report_violation(format!("{level} at {at} was served by {}", result.node));
            }
            let committed = !is_eventual(level);
            let problem = self.ledger.lock().check_read(key, &result, committed);
            if let Some(problem) = problem {
                self.report_violation(format!("at the end, {level} at {at}: {problem}"));
            }
            let dots: BTreeSet<Dot> = result.values.into_keys().collect();
            match &agreed_values {
                None => agreed_values = Some(dots),
                Some(agreed_values) if *agreed_values != dots => self.report_violation(format!(
                    "at the end {key} shows {agreed_values:?}, and {level} at {at} {dots:?}"
                )),
                Some(_) => {}
            }
        }
        agreed_values
    }

    /// All committed versions of a key, oldest first.
    pub async fn history(&self, key: &str) -> Vec<Version> {
        let at = self.leader().await;
        let revisions = self.revisions(at, key).await.unwrap();
        let mut versions = Vec::new();
        for revision in revisions {
            let within = Duration::from_secs(2);
            let read = self.read_within(at, key, LINEARIZABLE, revision, within);
            let result = read.await.unwrap();
            if let Some(problem) = self.ledger.lock().check_read(key, &result, true) {
                self.report_violation(format!("in history: {problem}"));
            }
            versions.push((revision, result.values.into_keys().collect()));
        }
        versions
    }
}

/// Waits until overlays are empty and logs are equal.
pub async fn await_converged(world: &SharedCluster) {
    world.await_drained().await;
    let deadline = Instant::now() + EQUAL_WITHIN;
    world.check_by(deadline, 50, async || world.difference()).await;
}

/// Waits for convergence, then checks all keys.
pub async fn check_keys(world: &SharedCluster, keys: &[String]) {
    await_converged(world).await;
    for key in keys {
        let Some(live) = world.agreed_values(key).await else {
            continue;
        };
        let history = world.history(key).await;
        let all_values = world.settings.conflict.is_none();
        let problems = {
            let ledger = world.ledger.lock();
            let mut checker = KeyChecker {
                ledger: &ledger,
                key,
                history: &history,
                live: &live,
                all_values,
                overwritten: BTreeSet::new(),
                problems: Vec::new(),
            };
            checker.run();
            checker.problems
        };
        for problem in problems {
            world.report_violation(format!("{key}: {problem}"));
        }
    }
}

/// The checker for one key.
struct KeyChecker<'a> {
    ledger: &'a Ledger,
    key: &'a str,
    history: &'a [Version],
    live: &'a BTreeSet<Dot>,
    /// Whether reads return all live values.
    all_values: bool,
    /// Committed values that strong writes replaced.
    overwritten: BTreeSet<Dot>,
    problems: Vec<String>,
}

impl KeyChecker<'_> {
    fn run(&mut self) {
        let none = (0, BTreeSet::new());
        let before = std::iter::once(&none).chain(self.history);
        let mut seen_before = BTreeSet::new();
        for (before, after) in before.zip(self.history) {
            self.check_change(before, after, &seen_before);
            seen_before.extend(&after.1);
        }
        self.check_strong_writes();
        self.check_versions();
        self.check_real_time();
        self.check_final_state();
    }

    fn writes(&self) -> impl Iterator<Item = &Write> {
        self.ledger.writes.iter().filter(|w| w.key == self.key)
    }

    /// Whether a write that may have taken effect had seen this one.
    fn may_be_replaced(&self, dot: Dot) -> bool {
        self.overwritten.contains(&dot)
            || self.may_be_overwritten(dot)
            || self
                .writes()
                .any(|write| write.status != WriteStatus::NoEffect && write.replaces.contains(&dot))
    }

    /// Whether a strong write may have replaced it without seeing it, when history shows only one of
    /// several values.
    fn may_be_overwritten(&self, dot: Dot) -> bool {
        let started = self.ledger.write_of(dot).map(|write| write.started);
        let overwrites = |write: &Write| {
            let later = write.ended.is_none_or(|ended| Some(ended) >= started);
            write.strong && write.status != WriteStatus::NoEffect && later
        };
        !self.all_values && self.writes().any(overwrites)
    }

    /// A write that definitely took effect and had seen this one.
    fn replacing_write(&self, dot: Dot) -> Option<&Write> {
        self.writes().find(|write| {
            (write.status == WriteStatus::Acknowledged || write.committed)
                && write.replaces.contains(&dot)
        })
    }

    /// Checks one step of the history: every removal has a cause, and no added value is an old one.
    fn check_change(&mut self, before: &Version, after: &Version, seen_before: &BTreeSet<Dot>) {
        let revision = after.0;
        let own = log_dot(Revision(revision));
        let is_put = after.1.contains(&own);
        let may_delete = |write: &Write| {
            let here = write.revision == revision || write.status == WriteStatus::Unknown;
            write.strong && write.value.is_none() && here
        };
        let is_delete = after.1.is_empty() && self.writes().any(may_delete);
        if is_put && after.1.len() > 1 {
            self.problems.push(format!("the strong write at {revision} left {:?}", after.1));
        }
        for dot in after.1.difference(&before.1) {
            if seen_before.contains(dot) && self.all_values {
                self.problems.push(format!("{dot} came back into the log at {revision}"));
            }
            if dot.actor == Actor::LOG && *dot != own && self.all_values {
                self.problems.push(format!("{dot} is new to the log at {revision}"));
            }
        }
        let gone: Vec<Dot> = before.1.difference(&after.1).copied().collect();
        if is_put || is_delete {
            self.overwritten.extend(&gone);
        } else if self.all_values {
            for dot in gone {
                if !self.may_be_replaced(dot) {
                    self.problems.push(format!("{dot} left the log at {revision} without a cause"));
                }
            }
        }
    }

    fn version(&self, revision: u64) -> Option<usize> {
        self.history.iter().position(|(at, _)| *at == revision)
    }

    /// Checks that strong writes are at their reported revisions and that their conditions held.
    fn check_strong_writes(&mut self) {
        let mut problems = Vec::new();
        let acknowledged =
            |write: &&Write| write.strong && write.status == WriteStatus::Acknowledged;
        for write in self.writes().filter(acknowledged) {
            let revision = write.revision;
            let Some(index) = self.version(revision) else {
                // Deleting a missing key creates no version.
                if write.value.is_some() || write.expected.is_some() {
                    problems.push(format!("{write:?} is not in the log"));
                }
                continue;
            };
            let left = match write.value {
                Some(_) => BTreeSet::from([log_dot(Revision(revision))]),
                None => BTreeSet::new(),
            };
            if self.history[index].1 != left {
                problems.push(format!("{write:?} left {:?}", self.history[index].1));
            }
            let before = index.checked_sub(1).map(|index| &self.history[index]);
            let condition_held = match (write.expected, before) {
                (None, _) | (Some(0), None) => true,
                (Some(0), Some((_, live))) => live.is_empty(),
                (Some(expected), Some((revision, _))) => expected == *revision,
                (Some(_), None) => false,
            };
            if !condition_held {
                problems.push(format!("{write:?} was applied on top of {before:?}"));
            }
        }
        self.problems.append(&mut problems);
    }

    /// Checks the versions that reads returned against the history.
    fn check_versions(&mut self) {
        for ((key, revision), dots) in &self.ledger.versions {
            if key != self.key {
                continue;
            }
            let index = self.version(*revision);
            if index.is_none_or(|index| self.history[index].1 != *dots) {
                let problem = format!("a read showed {dots:?} at {revision}, not in the history");
                self.problems.push(problem);
            }
        }
    }

    /// An operation that began after another had ended is no earlier in the log.
    fn check_real_time(&mut self) {
        let ours = |point: &&crate::mixed::ledger::StrongOperation| point.key == self.key;
        let points: Vec<_> = self.ledger.strong_operations.iter().filter(ours).collect();
        for later in &points {
            let earlier = points.iter().filter(|point| point.ended < later.started);
            let floor = earlier.filter_map(|point| point.revision).max().unwrap_or(0);
            let is_valid = match later.revision {
                Some(revision) => revision >= floor,
                None => self.was_absent_after(floor),
            };
            if !is_valid {
                let problem = format!("{later:?} comes after revision {floor} was known");
                self.problems.push(problem);
            }
        }
    }

    /// Whether the key was absent at some point after revision `floor`.
    fn was_absent_after(&self, floor: u64) -> bool {
        let next = |index: usize| self.history.get(index).map_or(u64::MAX, |(at, _)| *at);
        let absent = |index: usize| self.history[index].1.is_empty() && next(index + 1) > floor;
        next(0) > floor || (0..self.history.len()).any(absent)
    }

    fn check_final_state(&mut self) {
        let mut problems = Vec::new();
        let mut kept = BTreeSet::new();
        for (dot, number) in &self.ledger.acknowledged_dots {
            let write = &self.ledger.writes[*number];
            if write.key == self.key && !self.may_be_replaced(*dot) {
                kept.insert(*dot);
            }
        }
        let lost: Vec<_> = match self.all_values {
            true => kept.difference(self.live).collect(),
            // Reads return only one of the live values.
            false if self.live.is_empty() => kept.iter().collect(),
            false => Vec::new(),
        };
        for dot in lost {
            let write = self.ledger.write_of(*dot);
            problems.push(format!("{dot} was lost without being replaced: {write:?}"));
        }
        for dot in self.live {
            if let Some(by) = self.replacing_write(*dot) {
                problems.push(format!("{dot} reappeared after being replaced by {by:?}"));
            }
        }
        let last = self.history.last().map(|(_, live)| live.clone());
        if last.unwrap_or_default() != *self.live {
            problems.push(format!("history does not end with {:?}", self.live));
        }
        self.problems.append(&mut problems);
    }
}
