//! Lengthens a replica's timers while an election is in progress, so that the election can finish.
//!
//! A replica handles no message while it stores a vote, and the winner stores two votes before its first heartbeat.
//! From a vote until its term has committed an entry, the election timeout therefore covers the time that the disks
//! need. It also doubles with each failed election (exponential backoff), for delays that nothing measures.
//!
//! The failure of an established leader is detected at the usual pace, because heartbeats wait for no disk. A refused
//! pre-vote starts no term, so a partition causes no backoff.

use quorate_storage::log::Vote;
use quorate_types::probe;

/// Maximum doublings of the timers after failed elections.
const DOUBLINGS_MAX: u32 = 3;

/// One replica's state of the backoff.
#[derive(Debug, Default)]
pub(crate) struct ElectionBackoff {
    /// The replica's latest vote.
    vote: Vote,
    /// Whether that vote made this replica the leader, whose heartbeats must not slow down.
    is_leader: bool,
    /// The number of terms that this replica has seen since the backoff was last reset.
    terms: u32,
    /// The factor by which the minimum election timeout falls short of what the disks need.
    disk_stretch: f64,
}

impl ElectionBackoff {
    /// Records a vote that the replica `member` starts to store.
    pub(crate) fn record_vote(&mut self, vote: Vote, member: u64) {
        if vote.term > self.vote.term || self.terms == 0 {
            self.terms = self.terms.saturating_add(1);
            if self.terms > DOUBLINGS_MAX {
                probe!("election: the backoff reaches its maximum");
            }
        }
        self.is_leader = vote.committed && vote.node == member;
        self.vote = vote;
    }

    /// The vote of the election in progress, if there is one.
    pub(crate) fn pending_vote(&self) -> Option<Vote> {
        (self.terms > 0).then_some(self.vote)
    }

    /// Sets the factor that the disks need.
    pub(crate) fn set_disk_stretch(&mut self, stretch: f64) {
        self.disk_stretch = stretch;
    }

    /// Restores the usual timers for now, and forgets the failed elections: more time would not help.
    pub(crate) fn suspend(&mut self) {
        (self.terms, self.disk_stretch) = (self.terms.min(1), 1.0);
    }

    /// Restores the usual timers, once the election in `term` has succeeded.
    pub(crate) fn reset(&mut self, term: u64) {
        if term == self.vote.term {
            self.terms = 0;
        }
    }

    /// The factor for the replica's timers, at least 1.
    pub(crate) fn stretch(&self) -> f64 {
        match self.terms.checked_sub(1) {
            Some(failures) if !self.is_leader => {
                self.disk_stretch.max(1.0) * f64::from(1_u32 << failures.min(DOUBLINGS_MAX))
            }
            Some(_) | None => 1.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: u64 = 1;

    fn stretch_after(backoff: &mut ElectionBackoff, term: u64, node: u64, committed: bool) -> u32 {
        backoff.record_vote(Vote { term, node, committed }, MEMBER);
        backoff.stretch() as u32
    }

    #[test]
    fn timers_double_with_each_failed_election_until_one_succeeds() {
        let mut backoff = ElectionBackoff::default();
        let stretches = [1, 2, 9, 10, 11].map(|term| stretch_after(&mut backoff, term, 2, false));
        assert_eq!(stretches, [1, 2, 4, 8, 8]);
        backoff.reset(10);
        assert_eq!(stretch_after(&mut backoff, 11, 2, true), 8);
        backoff.reset(11);
        assert_eq!(stretch_after(&mut backoff, 12, 2, false), 1);
    }

    #[test]
    fn slow_disks_stretch_the_timers_of_all_but_the_winner() {
        let mut backoff = ElectionBackoff::default();
        backoff.set_disk_stretch(5.0);
        assert_eq!(backoff.stretch() as u32, 1);
        assert_eq!(stretch_after(&mut backoff, 1, MEMBER, false), 5);
        assert_eq!(stretch_after(&mut backoff, 1, MEMBER, true), 1);
        assert_eq!(stretch_after(&mut backoff, 2, 2, true), 10);
        backoff.suspend();
        assert_eq!(backoff.stretch() as u32, 1);
    }
}
