//! The relation of a range's revisions to time: the time of a proposal, and the age of a replica's state.

use std::time::Duration;

use quorate_proto::internal::{Command, command::Operation};
use quorate_types::{ExpiryClock, Revision, Timestamp};
use tokio::time::Instant;

use crate::group::Group;
use crate::machine::deadlines::clock_to_wire;
use crate::machine::footprint::Footprint;

/// How far an entry's time may be above the time that half of the clocks are known to have reached. That time trails
/// equal clocks by the delay of a heartbeat, during which an entry would see values that gets no longer show.
const ENTRY_TIME_MARGIN: Duration = Duration::from_millis(100);

impl Group {
    /// The time of an entry that is proposed now: the leader's, as far as the other clocks confirm it.
    fn entry_time(&self) -> Option<ExpiryClock> {
        let limit = self.clock.conservative_now()?.now.saturating_add(ENTRY_TIME_MARGIN);
        let own = self.clock.expiry_clock();
        Some(ExpiryClock { now: own.now.min(limit), ..own })
    }

    /// How long it takes until the entries that this node proposes find all values expired that expire by `time`.
    pub fn until_entry_time(&self, time: Timestamp) -> Duration {
        self.entry_time().map_or(Duration::ZERO, |now| time.saturating_duration_since(now.wall()))
    }

    /// Sets the fields of a command that come from the leader's clock.
    pub(super) fn set_time(&self, command: &mut Command) {
        let footprint = command.operation.as_ref().map(Footprint::of).unwrap_or_default();
        command.has_own_time =
            footprint.evaluates_keys() && self.lock_required_options().is_upgraded;
        if command.has_own_time {
            command.expiry_clock = self.entry_time().map(clock_to_wire);
        } else if footprint.needs_clock {
            command.expiry_clock = self.clock.conservative_now().map(clock_to_wire);
        }
        match &mut command.operation {
            Some(Operation::Update(update)) => {
                update.lead = self.clock.expiry_clock().lead.as_micros() as u64;
            }
            // A node proposes these right after it starts, possibly with a wrong clock. Any revision will do.
            Some(
                Operation::Options(_) | Operation::CollectBelow(_) | Operation::LeaseCheckpoint(_),
            ) if !self.clock.has_estimate() && !self.closed().is_none() => return,
            Some(_) | None => {}
        }
        // The caller may have set a minimum revision.
        command.proposed = command.proposed.max(self.clock.tick().0);
    }

    /// An upper bound on the age of the state at `revision`, on any node's clock. `None` if a wrong clock
    /// makes it impossible to derive one from a revision.
    pub fn age_bound_at(&self, revision: Revision) -> Option<Duration> {
        Some(self.clock.age_of(revision.into())? + self.clock_uncertainty())
    }

    /// An upper bound on the age of this replica's newest state, if one is known.
    pub fn age_bound(&self) -> Option<Duration> {
        let since_confirmation = || self.confirmed_at.lock().map(|at| at.elapsed());
        self.age_bound_at(self.closed()).or_else(since_confirmation)
    }

    /// Records that this replica has all writes that were acknowledged before `at`.
    pub fn record_confirmation(&self, at: Instant) {
        let mut confirmed_at = self.confirmed_at.lock();
        *confirmed_at = Some(at).max(*confirmed_at);
    }
}
