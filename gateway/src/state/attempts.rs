//! The two-phase commit attempts that this gateway coordinates. `strong::txn` runs them, and
//! `background::transactions` recovers the others.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::machine::transactions::Attempt;
use quorate_types::{Revision, Timestamp};

/// How long a home range keeps a decision after the attempt's deadline. It then makes sure that all
/// participants have finished, and discards the decision.
pub(crate) const KEPT: Duration = Duration::from_millis(500);

/// The transaction attempts that this gateway coordinates.
#[derive(Debug, Default)]
pub(crate) struct OwnAttempts {
    /// Attempts in progress. The coordinator runs on the home range's leader, so an attempt that is missing
    /// from the leader's set has no coordinator.
    driven: Mutex<BTreeSet<Attempt>>,
    /// Attempts that all participants have finished, so the home range need not contact them.
    finished: Mutex<BTreeSet<Attempt>>,
}

/// A guard that marks an attempt as in progress until it is dropped.
pub(crate) struct Driven<'a> {
    own: &'a OwnAttempts,
    attempt: Attempt,
}

impl Drop for Driven<'_> {
    fn drop(&mut self) {
        self.own.driven.lock().remove(&self.attempt);
    }
}

impl OwnAttempts {
    pub(crate) fn drive(&self, attempt: Attempt) -> Driven<'_> {
        self.driven.lock().insert(attempt);
        Driven { own: self, attempt }
    }

    pub(crate) fn is_driven(&self, attempt: Attempt) -> bool {
        self.driven.lock().contains(&attempt)
    }

    pub(crate) fn finished(&self, attempt: Attempt) {
        self.finished.lock().insert(attempt);
    }

    pub(crate) fn has_finished(&self, attempt: Attempt) -> bool {
        self.finished.lock().contains(&attempt)
    }

    /// Drops attempts whose deadline passed long ago. The home range's leader then contacts their
    /// participants.
    pub(crate) fn tend(&self, now: Timestamp) {
        let old = Revision(now.saturating_sub(KEPT * 20).0);
        let mut attempts = self.finished.lock();
        while attempts.first().is_some_and(|one| one.until < old) {
            attempts.pop_first();
        }
    }
}
