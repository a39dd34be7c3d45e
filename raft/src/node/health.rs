//! Alarms based on observed progress: ranges that do not advance although a quorum is available, and
//! background tasks that keep failing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_types::{RangeId, Task};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::leadership::STALLED_AFTER;
use crate::group::{Group, backpressure};
use crate::node::alarms::AlarmSubject;
use crate::node::{Inner, RaftNode};

/// A range, or an engine whose flushes are behind, raises an alarm after this long without progress.
pub(super) const ALARM_AFTER: Duration = Duration::from_secs(10);
/// Maximum number of ranges in each list of a heartbeat.
pub(super) const REPORTED_RANGES_MAX: usize = 256;
/// A task that has failed on every attempt for this long raises an alarm.
const TASK_ALARM_AFTER: Duration = Duration::from_secs(15);
/// A failure is forgotten after this long without another attempt, for example after the range moved.
const TASK_FORGOTTEN_AFTER: Duration = Duration::from_secs(30);

/// The background tasks whose latest attempt failed.
#[derive(Debug, Default)]
pub(crate) struct TaskFailures(Mutex<BTreeMap<(Task, RangeId), Failure>>);

#[derive(Debug)]
struct Failure {
    first: Instant,
    latest: Instant,
    error: String,
}

impl TaskFailures {
    fn record(&self, task: Task, range: RangeId, error: Option<String>) {
        let mut failures = self.0.lock();
        let earlier = failures.remove(&(task, range));
        if let Some(error) = error {
            let latest = Instant::now();
            let first = earlier.map_or(latest, |earlier| earlier.first);
            let failure = Failure { first, latest, error };
            failures.insert((task, range), failure);
        }
    }

    /// Describes the first task that keeps failing, and counts the others.
    fn alarm(&self) -> Option<String> {
        let mut failures = self.0.lock();
        failures.retain(|_, failure| failure.latest.elapsed() < TASK_FORGOTTEN_AFTER);
        let mut persistent = failures
            .iter()
            .filter(|(_, failure)| failure.latest - failure.first >= TASK_ALARM_AFTER);
        let ((task, range), failure) = persistent.next()?;
        let others = and_others(persistent.count());
        let scope = match task {
            Task::Link(_) => String::new(),
            _ => format!(" in range {range}"),
        };
        Some(format!("{task} keeps failing{scope}{others}: {}", failure.error))
    }
}

fn and_others(count: usize) -> String {
    match count {
        0 => String::new(),
        count => format!(" (and {count} more)"),
    }
}

/// Describes a stalled range. `memory_percent` is the node's memory usage for unflushed writes.
fn stall_alarm(range: RangeId, others: usize, memory_percent: u32) -> String {
    let cause = if backpressure::is_behind(memory_percent) {
        "; this node's flushes have fallen behind: reduce the write load, or use a faster disk"
    } else {
        ""
    };
    let others = and_others(others);
    format!("range {range}{others} makes no progress although a majority is reachable{cause}")
}

impl Inner {
    /// Runs the liveness checks on the `active` groups, and updates the alarms of this module.
    pub(crate) fn check_health(&self, active: &[Arc<Group>]) {
        for group in active {
            group.check_quorum(|node| self.peers.is_connected_to(node));
            group.check_transfer();
            let lacks_quorum = |leader| match self.peers.relayed_route(leader) {
                Some(route) => !group.is_quorum(|voter| !route.disconnected.contains(&voter.0)),
                None => !self.peers.keeps_quorum(group, leader),
            };
            // A replica that receives a snapshot applies nothing, so only its leader knows whether the range commits.
            let is_catching_up = |leader| {
                self.is_receiving_snapshot(leader, group.range, STALLED_AFTER)
                    && !self.peers.is_stalled_at(leader, group.range)
            };
            let leader = group.leader();
            group.check_progress(
                leader.is_some_and(lacks_quorum),
                leader.is_some_and(is_catching_up),
            );
        }
        let reported = active.iter().filter(|group| {
            group.is_stalled() && group.is_quorum(|node| self.peers.is_connected_to(node))
        });
        let reported = reported.take(REPORTED_RANGES_MAX).map(|it| it.range.0);
        self.peers.set_stalled_ranges(reported.collect());
        // Unreachable nodes and stalled disks are already reported as such.
        let mut stalled = active.iter().filter(|group| {
            let has_quorum = || {
                !self.peers.is_disk_slow(self.node)
                    && group.is_quorum(|node| self.peers.is_healthy(node))
            };
            group.stalled_with_quorum_for(has_quorum) >= ALARM_AFTER
        });
        let stalled = stalled
            .next()
            .map(|first| stall_alarm(first.range, stalled.count(), first.backlog.memory_percent()));
        self.alarms.set(AlarmSubject::RangeStalled, stalled);
        self.alarms.set(AlarmSubject::TaskFailing, self.task_failures.alarm());
    }

    /// See [`RaftNode::record_task`].
    pub(crate) fn record_task(&self, task: Task, range: RangeId, error: Option<String>) {
        if let Some(error) = &error {
            tracing::debug!(%range, %error, "{task} failed");
        }
        let lacks_quorum = || {
            let group = self.groups.get(range);
            group.is_some_and(|group| !group.is_quorum(|node| self.peers.is_healthy(node)))
        };
        let error = error.filter(|_| !lacks_quorum());
        self.task_failures.record(task, range, error);
    }
}

impl RaftNode {
    /// Records one attempt of a background task in `range`; `error` is `None` on success.
    ///
    /// A task that fails on every attempt for 15 s raises the `task-failing` alarm. Failures while the
    /// range has no majority are expected and do not count.
    pub fn record_task(&self, task: Task, range: RangeId, error: Option<String>) {
        self.inner.record_task(task, range, error);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_is_attributed_to_flushes_only_if_they_are_behind() {
        assert!(stall_alarm(RangeId(2), 0, 90).contains("flushes have fallen behind"));
        assert!(stall_alarm(RangeId(2), 0, 10).ends_with("a majority is reachable"));
    }

    async fn fail_for(failures: &TaskFailures, seconds: u32) {
        for _ in 0..seconds {
            failures.record(Task::Absorption, RangeId(2), Some("too large".to_owned()));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_uninterrupted_failures_raise_an_alarm() {
        let failures = TaskFailures::default();
        fail_for(&failures, 10).await;
        failures.record(Task::Absorption, RangeId(2), None);
        fail_for(&failures, 10).await;
        assert_eq!(failures.alarm(), None);
        fail_for(&failures, 6).await;
        let alarm = "absorption keeps failing in range 2: too large";
        assert_eq!(failures.alarm().as_deref(), Some(alarm));
        tokio::time::sleep(TASK_FORGOTTEN_AFTER).await;
        assert_eq!(failures.alarm(), None);
    }
}
