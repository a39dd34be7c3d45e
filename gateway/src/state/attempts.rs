//! The two-phase commit attempts that this gateway coordinates. `strong::txn` runs them, and
//! `background::transactions` recovers the others.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_raft::machine::transactions::Attempt;
use quorate_types::{Revision, Timestamp};
use tracing_mutex::parkinglot::Mutex;

/// How long a home range keeps a decision after the attempt's deadline. It then makes sure that all
/// participants have finished, and discards the decision.
pub(crate) const DECISION_RETENTION: Duration = Duration::from_millis(500);

/// The transaction attempts that this gateway coordinates.
#[derive(Debug, Default)]
pub(crate) struct CoordinatedAttempts {
    /// Attempts in progress. The coordinator runs on the home range's leader, so an attempt that is missing
    /// from the leader's set has no coordinator.
    in_progress: Mutex<BTreeSet<Attempt>>,
    /// Attempts that all participants have finished, so the home range need not contact them.
    finished: Mutex<BTreeSet<Attempt>>,
}

/// A guard that marks an attempt as in progress until it is dropped.
pub(crate) struct AttemptGuard<'a> {
    attempts: &'a CoordinatedAttempts,
    attempt: Attempt,
}

impl Drop for AttemptGuard<'_> {
    fn drop(&mut self) {
        self.attempts.in_progress.lock().remove(&self.attempt);
    }
}

impl CoordinatedAttempts {
    pub(crate) fn begin(&self, attempt: Attempt) -> AttemptGuard<'_> {
        self.in_progress.lock().insert(attempt);
        AttemptGuard { attempts: self, attempt }
    }

    pub(crate) fn is_in_progress(&self, attempt: Attempt) -> bool {
        self.in_progress.lock().contains(&attempt)
    }

    pub(crate) fn finished(&self, attempt: Attempt) {
        self.finished.lock().insert(attempt);
    }

    pub(crate) fn has_finished(&self, attempt: Attempt) -> bool {
        self.finished.lock().contains(&attempt)
    }

    /// Drops attempts whose deadline passed long ago. The home range's leader then contacts their
    /// participants.
    pub(crate) fn prune(&self, now: Timestamp) {
        let old = Revision(now.saturating_sub(DECISION_RETENTION * 20).0);
        let mut attempts = self.finished.lock();
        while attempts.first().is_some_and(|one| one.until < old) {
            attempts.pop_first();
        }
    }
}
