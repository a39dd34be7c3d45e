//! A range's expiry deadlines, which hide expired values until they are removed.
//!
//! Each entry that removes expired values carries the leader's clock. If it leaves some of them, that clock becomes
//! a deadline: from the entry's revision on, all values that were stored by then and have expired by it are absent.
//! Deadlines are only added, and a write drops the values that they hide. A value that one request has seen expired
//! therefore never returns, whatever the clocks do, and a read at a revision always has the same result.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::internal as wire;
use quorate_types::causal::Lifetime;
use quorate_types::{ExpiryClock, Revision, Timestamp};

/// Most deadlines of a range. At the revisions of a dropped one, a value is visible until its removal.
const DEADLINES_MAX: usize = 512;
/// A new deadline is at least this far from the last one.
const DEADLINE_STEP_MIN: Duration = Duration::from_millis(100);

/// The deadlines in revision order. No clock is ahead of its revision. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExpiryDeadlines(Arc<Vec<(Revision, ExpiryClock)>>);

/// The clock of a log entry.
pub(crate) fn clock_from_wire(time: wire::ExpiryTime) -> ExpiryClock {
    ExpiryClock { now: Timestamp(time.now), lead: Duration::from_micros(time.lead) }
}

/// A clock as a log entry carries it.
pub(crate) fn clock_to_wire(clock: ExpiryClock) -> wire::ExpiryTime {
    wire::ExpiryTime { now: clock.now.0, lead: clock.lead.as_micros() as u64 }
}

/// Whether every value that has expired by `earlier` has also expired by `later`.
fn is_covered(earlier: ExpiryClock, later: ExpiryClock) -> bool {
    !earlier.has_lead() && earlier.wall() <= later.wall()
}

impl ExpiryDeadlines {
    /// Restores the deadlines of one range, or of two that were merged.
    pub(super) fn restore(stored: Vec<wire::ExpiryDeadline>) -> ExpiryDeadlines {
        let decode = |it: wire::ExpiryDeadline| {
            (Revision(it.revision), clock_from_wire(it.clock.unwrap_or_default()))
        };
        let mut all = Vec::from_iter(stored.into_iter().map(decode));
        all.sort_by_key(|(revision, _)| *revision);
        ExpiryDeadlines(Arc::new(all))
    }

    pub(super) fn to_wire(&self) -> Vec<wire::ExpiryDeadline> {
        let encode = |(revision, clock): &(Revision, ExpiryClock)| wire::ExpiryDeadline {
            revision: revision.0,
            clock: Some(clock_to_wire(*clock)),
        };
        self.0.iter().map(encode).collect()
    }

    /// The revision of the last deadline; zero: there is none.
    pub(crate) fn last_revision(&self) -> Revision {
        self.0.last().map_or(Revision::ZERO, |(revision, _)| *revision)
    }

    /// The time of the last deadline; zero: there is none.
    pub(super) fn last_time(&self) -> Timestamp {
        self.0.last().map_or(Timestamp::ZERO, |(_, clock)| clock.now)
    }

    /// Whether a value of the version with the revision `written` is hidden at the revision `at`.
    pub(crate) fn hides(&self, written: Revision, lifetime: Lifetime, at: Revision) -> bool {
        let Some(expiry) = lifetime.expiry else { return false };
        let known = &self.0[..self.0.partition_point(|(revision, _)| *revision <= at)];
        let first = written.max(Revision(expiry.0));
        let mut relevant = known.iter().rev().take_while(|(revision, _)| *revision >= first);
        relevant.any(|(_, clock)| clock.has_expired(lifetime))
    }

    /// Adds a deadline, unless it is very close to the last one.
    pub(super) fn add(&mut self, revision: Revision, clock: ExpiryClock) {
        let is_close = |(_, last): &(Revision, ExpiryClock)| {
            Duration::from_micros(last.now.0.abs_diff(clock.now.0)) < DEADLINE_STEP_MIN
        };
        if self.0.last().is_some_and(is_close) {
            return;
        }
        let all = Arc::make_mut(&mut self.0);
        all.push((revision, clock));
        while all.len() > DEADLINES_MAX {
            let covered = all.windows(2).position(|pair| is_covered(pair[0].1, pair[1].1));
            all.remove(covered.unwrap_or(0));
        }
    }

    /// Drops the first deadlines, as far as no read at or above `floor` needs them.
    pub(super) fn prune(&mut self, floor: Revision) {
        let is_unused = |pair: &&[(Revision, ExpiryClock)]| {
            pair[1].0 <= floor && is_covered(pair[0].1, pair[1].1)
        };
        let unused = self.0.windows(2).take_while(is_unused).count();
        if unused > 0 {
            Arc::make_mut(&mut self.0).drain(..unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn second(seconds: u64) -> Timestamp {
        Timestamp::from_millis(seconds * 1_000)
    }

    fn hides(deadlines: &ExpiryDeadlines, written: u64, ttl: u64, at: u64) -> bool {
        let lifetime = Lifetime { timestamp: second(written), expiry: Some(second(written + ttl)) };
        deadlines.hides(Revision(second(written).0), lifetime, Revision(second(at).0))
    }

    fn add(deadlines: &mut ExpiryDeadlines, wall: u64, lead: u64) {
        let clock = ExpiryClock::from_wall(second(wall), Duration::from_secs(lead));
        deadlines.add(Revision(clock.now.0), clock);
    }

    #[test]
    fn a_leap_of_revisions_hides_no_older_value() {
        let mut deadlines = ExpiryDeadlines::default();
        add(&mut deadlines, 1_010, 5_000);
        assert!(!hides(&deadlines, 990, 60, 6_010));
        assert!(hides(&deadlines, 990, 10, 6_010));
        assert!(hides(&deadlines, 6_000, 10, 6_010), "written after the leap");
        // The wall clock reaches the value's timestamp, and by itself would show the value again.
        add(&mut deadlines, 6_000, 5_000);
        assert!(hides(&deadlines, 6_000, 10, 11_000));
    }

    #[test]
    fn a_read_at_a_revision_keeps_its_result() {
        let mut deadlines = ExpiryDeadlines::default();
        (100..110).for_each(|wall| add(&mut deadlines, wall, 0));
        deadlines.prune(Revision(second(104).0));
        let deadlines = ExpiryDeadlines::restore(deadlines.to_wire());
        let hidden_at = |ttl| (104..110).find(|at| hides(&deadlines, 90, ttl, *at));
        assert_eq!([1, 14, 17, 30].map(hidden_at), [Some(104), Some(104), Some(107), None]);
        assert_eq!(deadlines.0.len(), 6);
    }
}
