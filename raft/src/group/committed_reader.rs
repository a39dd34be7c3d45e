//! Evaluates the versions that a read has found in a replica's table, as the state machine does.

use std::cell::LazyCell;
use std::sync::OnceLock;

use quorate_storage::engine::{EngineError, Version};
use quorate_types::causal::{Dot, Lifetime, Value};
use quorate_types::expiry_clock::SeenExpiries;
use quorate_types::{ConflictPolicy, ExpiryClock, Revision};

use crate::group::Group;
use crate::machine::deadlines::ExpiryDeadlines;
use crate::machine::{VisibleKey, evaluate_key, unexpired_values};

/// Evaluates versions as of one revision. It locks the state machine only for a value whose expiry has passed.
pub struct CommittedReader<'a> {
    group: &'a Group,
    policy: ConflictPolicy,
    at: Revision,
    uses_clock: bool,
    /// The time of the entry whose view it reconstructs.
    entry_time: Option<ExpiryClock>,
    session: Option<&'a SeenExpiries>,
    /// Whether it hides what `session` has seen expired.
    follows_session: bool,
    deadlines: OnceLock<ExpiryDeadlines>,
}

impl Group {
    /// A reader of the state at `at`, which this replica must have applied. A version with a later revision is
    /// evaluated as of that one.
    pub fn reader(&self, policy: ConflictPolicy, at: Revision) -> CommittedReader<'_> {
        self.readers.record();
        CommittedReader {
            group: self,
            policy,
            at,
            uses_clock: false,
            entry_time: None,
            session: None,
            follows_session: false,
            deadlines: OnceLock::new(),
        }
    }

    /// The clock by which to evaluate the version with this revision as of its commit.
    ///
    /// Since cluster version 12 no clock decides: the log drops expired values, and removes the others with entries of
    /// their own. For an earlier version, the commit time is estimated from the revision and the present lead.
    pub fn commit_clock(&self, revision: Revision) -> ExpiryClock {
        if self.shared.machine.lock().dropped_expired_at(revision) {
            return ExpiryClock::BEFORE_ALL;
        }
        ExpiryClock { now: revision.into(), ..self.clock.expiry_clock() }
    }
}

impl<'a> CommittedReader<'a> {
    /// Sets whether it also hides the values that have expired by this node's clock. A replica without a leader
    /// learns of no deadline, but clocks differ, so a linearizable read must not do this.
    #[must_use]
    pub fn with_clock(self, uses_clock: bool) -> Self {
        CommittedReader { uses_clock, ..self }
    }

    /// Also hides the values that had expired for the entry at its revision. That entry's time is estimated from the
    /// revision, so use this only for keys that the entry has changed.
    #[must_use]
    pub fn with_entry_time(self) -> Self {
        let time = ExpiryClock { now: self.at.into(), ..self.group.clock.expiry_clock() };
        let entry_time = self.group.lock_required_options().is_upgraded.then_some(time);
        CommittedReader { entry_time, ..self }
    }

    /// Reports the values that it hides to a session. If it `follows` the session, it also hides those that the session
    /// has seen expired, which a linearizable read must not do.
    #[must_use]
    pub fn in_session(self, session: Option<&'a SeenExpiries>, follows: bool) -> Self {
        CommittedReader { session, follows_session: follows, ..self }
    }

    fn has_expired(&self, written: Revision, lifetime: Lifetime) -> bool {
        let Some(expiry) = lifetime.expiry else { return false };
        let at = self.at.max(written);
        let load = || self.group.shared.machine.lock().deadlines().clone();
        let clock = LazyCell::new(|| self.group.clock.expiry_clock());
        let has_expired = self.uses_clock && clock.has_expired(lifetime)
            || self.entry_time.is_some_and(|time| time.has_expired(lifetime))
            || self.follows_session && self.session.is_some_and(|it| it.covers(*clock, lifetime))
            || expiry.0 <= at.0 && self.deadlines.get_or_init(load).hides(written, lifetime, at);
        if let Some(session) = self.session.filter(|_| has_expired) {
            session.record(*clock, lifetime);
        }
        has_expired
    }

    /// The key as a get shows it; `None`: it does not exist.
    ///
    /// # Errors
    /// [`EngineError`] if the version cannot be decoded.
    pub fn evaluate(
        &self,
        key: &[u8],
        version: Option<Version>,
    ) -> Result<Option<VisibleKey>, EngineError> {
        let Some(version) = version else { return Ok(None) };
        let written = Revision(version.revision);
        evaluate_key(self.policy, key, version, |it| self.has_expired(written, it))
    }

    /// The first value of [`CommittedReader::evaluate`].
    ///
    /// # Errors
    /// As [`CommittedReader::evaluate`].
    pub fn first_value(
        &self,
        key: &[u8],
        version: Option<Version>,
    ) -> Result<Option<Version>, EngineError> {
        Ok(self.evaluate(key, version)?.map(|it| it.version))
    }

    /// All live values that have not expired, sorted by dot.
    ///
    /// # Errors
    /// As [`CommittedReader::evaluate`].
    pub fn values(&self, key: &[u8], version: Version) -> Result<Vec<(Dot, Value)>, EngineError> {
        let written = Revision(version.revision);
        unexpired_values(self.policy, key, version, |it| self.has_expired(written, it))
    }
}
