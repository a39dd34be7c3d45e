//! The rebalancer's in-memory state for each replica. None of it is persisted: a new leader recovers the progress from
//! the catalog and the log.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::time::Duration;

use quorate_types::RangeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::group::Group;

/// The state of all local replicas.
#[derive(Default)]
pub(super) struct ProgressTable(Mutex<BTreeMap<RangeId, Arc<Progress>>>);

/// The state of one replica.
#[derive(Default)]
pub(super) struct Progress {
    group: Weak<Group>,
    /// Whether a background step is in progress.
    pub(super) is_busy: AtomicBool,
    pub(super) moving: MoveState,
    pub(super) merging: MergeState,
    pub(super) idleness: IdleTracker,
}

impl ProgressTable {
    /// The state of a replica. A later replica of the same range starts afresh.
    pub(super) fn of(&self, group: &Arc<Group>) -> Arc<Progress> {
        let fresh = || Arc::new(Progress { group: Arc::downgrade(group), ..Progress::default() });
        let mut all = self.0.lock();
        let progress = all.entry(group.range).or_insert_with(fresh);
        if progress.group.as_ptr() != Arc::as_ptr(group) {
            *progress = fresh();
        }
        progress.clone()
    }

    /// Forgets the replicas that were closed.
    pub(super) fn prune(&self) {
        self.0.lock().retain(|_, progress| progress.group.strong_count() > 0);
    }
}

/// A leader's state for its range's move.
#[derive(Default)]
pub(super) struct MoveState {
    /// The move's number, and when its target node was last reachable.
    last_reachable: Mutex<Option<(u32, Instant)>>,
}

impl MoveState {
    /// How long the target node has been unreachable.
    pub(super) fn silence(&self, number: u32, is_heard: bool) -> Duration {
        let mut last_reachable = self.last_reachable.lock();
        match *last_reachable {
            Some((period, at)) if period == number && !is_heard => at.elapsed(),
            _ => {
                *last_reachable = Some((number, Instant::now()));
                Duration::ZERO
            }
        }
    }
}

/// A leader's state for its range's merge.
#[derive(Default)]
pub(super) struct MergeState(Mutex<Option<MergeProgress>>);

#[derive(Clone, Copy)]
pub(super) struct MergeProgress {
    pub(super) number: u64,
    /// When this leader learned of the merge.
    pub(super) since: Instant,
    /// When both ranges were found on the same nodes.
    pub(super) colocated_at: Option<Instant>,
    /// When the ranges became ready for the hold.
    pub(super) ready_at: Option<Instant>,
    /// An upper bound on the index of the `Hold` entry.
    pub(super) held_at: Option<u64>,
}

impl MergeState {
    /// Updates and returns the state of a merge.
    pub(super) fn update(
        &self,
        number: u64,
        change: impl FnOnce(&mut MergeProgress),
    ) -> MergeProgress {
        let mut state = self.0.lock();
        let period = state.filter(|period| period.number == number);
        let mut period = period.unwrap_or(MergeProgress {
            number,
            since: Instant::now(),
            colocated_at: None,
            ready_at: None,
            held_at: None,
        });
        change(&mut period);
        *state = Some(period);
        period
    }
}

/// Maximum log entries per second for a range to count as calm.
const ENTRIES_PER_SECOND_MAX: f64 = 50.0;

/// How long a range has been calm, and its size as measured since then.
#[derive(Debug, Default)]
pub(super) struct IdleTracker(Mutex<Option<IdlePeriod>>);

#[derive(Clone, Copy, Debug)]
struct IdlePeriod {
    idle_since: Instant,
    last_check: Instant,
    applied: u64,
    /// The range's size, measured once it has been calm for long enough.
    bytes: Option<u64>,
}

/// The state of a merge candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CandidateState {
    Busy,
    Unmeasured,
    Measured(u64),
}

impl IdleTracker {
    pub(super) fn check(&self, applied: u64, after: Duration) -> CandidateState {
        let mut since = self.0.lock();
        let now = Instant::now();
        let fresh = IdlePeriod { idle_since: now, last_check: now, applied, bytes: None };
        let period = since.get_or_insert(fresh);
        let entries = applied.saturating_sub(period.applied) as f64;
        if entries > (now - period.last_check).as_secs_f64().max(1.0) * ENTRIES_PER_SECOND_MAX {
            *period = fresh;
        }
        (period.last_check, period.applied) = (now, applied);
        match period.bytes {
            _ if period.idle_since.elapsed() < after => CandidateState::Busy,
            None => CandidateState::Unmeasured,
            Some(bytes) => CandidateState::Measured(bytes),
        }
    }

    /// Restarts the calm period.
    pub(super) fn reset(&self) {
        *self.0.lock() = None;
    }

    pub(super) fn record_size(&self, bytes: u64) {
        if let Some(since) = &mut *self.0.lock() {
            since.bytes = Some(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn range_is_idle_at_a_low_write_rate() {
        let tracker = IdleTracker::default();
        let after = Duration::from_secs(60);
        let mut applied = 0;
        let mut checks = async |times: u32, entries: u64| {
            let mut found = CandidateState::Busy;
            for _ in 0..times {
                tokio::time::sleep(Duration::from_secs(5)).await;
                applied += entries;
                found = tracker.check(applied, after);
            }
            found
        };
        assert_eq!(checks(12, 100).await, CandidateState::Busy);
        assert_eq!(checks(1, 100).await, CandidateState::Unmeasured);
        tracker.record_size(7);
        assert_eq!(checks(1, 100).await, CandidateState::Measured(7));
        assert_eq!(checks(1, 1_000).await, CandidateState::Busy, "writes have resumed");
        assert_eq!(checks(12, 0).await, CandidateState::Unmeasured);
    }
}
