//! The phase of a replica, and what each phase may serve, acknowledge and lead.
//!
//! In every phase a replica stores entries and votes if its group asks it to, and serves the reads that its leader has
//! confirmed. The phase decides what it may do on its own authority.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_cluster::moves::ReplicaRole;
use quorate_types::invariant;

use crate::consensus::state_machine::AppliedState;
use crate::group::Group;

/// A node or replica that has just started, and those that can reach it, hear of each other within this time.
pub(crate) const DISCOVERY_TIME: Duration = Duration::from_secs(2);

/// Where a replica is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// It has no state that the range has had, but no earlier replica on this node has left newer overlay rows.
    Opening,
    /// It has not applied the entry that added it, so it may trail an earlier replica on this node.
    Joining,
    /// It has a past state of the range, but lacks writes that were committed before it joined.
    Filling,
    /// It has its data, and no change concerns it.
    Serving,
    /// It is moving to another node, or has moved and is handing off its data.
    Leaving,
    /// The catalog lists the successors of a split or merge.
    Ending,
    /// It has applied the split or merge, and only serves its log to the replicas that have not.
    Ended,
}

/// When a replica serves reads and watches that its leader has not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeakReads {
    /// It would report keys as absent that have long existed, or that this node has shown before.
    Never,
    /// Only if it reaches no majority that could fill it.
    LastResort,
    /// At any time.
    Always,
}

/// What a replica may do in its phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permits {
    /// The reads that it serves.
    pub weak_reads: WeakReads,
    /// Whether its node acknowledges eventual writes on top of its committed state. The eventual store outlives a
    /// replica, and a row without the committed values that its clock covers would delete them.
    pub overlay_writes: bool,
    /// Whether, as the leader, it does the range's background work: leases, expiry, compaction.
    pub leads: bool,
    /// Whether, as the leader, it starts a split.
    pub splits: bool,
}

/// All that a phase is derived from.
#[derive(Clone, Copy, Debug)]
struct Facts {
    is_empty: bool,
    /// It has not applied what was committed when it first heard from a leader.
    is_behind: bool,
    has_applied_own_addition: bool,
    /// The range was created with this replica, so even its empty state is a prefix of the log.
    is_initial: bool,
    /// It is a voter of a successor that has applied nothing. A moved one becomes a voter only after a snapshot.
    has_missed_split: bool,
    is_move_source: bool,
    /// Its move has ended. It may have applied its own removal.
    is_outgoing: bool,
    has_successors: bool,
    has_ended: bool,
}

impl Phase {
    fn of(facts: Facts) -> Phase {
        let is_added = facts.has_applied_own_addition;
        let is_filled = !facts.is_empty && !facts.is_behind && is_added;
        match facts {
            Facts { has_ended: true, .. } => Phase::Ended,
            Facts { has_successors: true, .. } if is_filled => Phase::Ending,
            _ if is_filled && (facts.is_move_source || facts.is_outgoing) => Phase::Leaving,
            _ if is_filled => Phase::Serving,
            _ if facts.is_initial || !facts.is_empty && is_added => Phase::Filling,
            _ if is_added || facts.has_missed_split || facts.is_outgoing => Phase::Opening,
            _ => Phase::Joining,
        }
    }

    /// The table of all phases.
    pub fn permits(self) -> Permits {
        use WeakReads::*;
        let (weak_reads, overlay_writes, leads, splits) = match self {
            Phase::Opening => (Never, true, true, false),
            Phase::Joining => (Never, false, true, false),
            Phase::Filling => (LastResort, true, true, false),
            Phase::Serving => (Always, true, true, true),
            Phase::Leaving | Phase::Ending => (Always, true, true, false),
            Phase::Ended => (Always, true, false, false),
        };
        Permits { weak_reads, overlay_writes, leads, splits }
    }

    /// A replica never loses its data or its end. The other facts come from the catalog, and change either way.
    fn may_become(self, next: Phase) -> bool {
        match self {
            Phase::Opening | Phase::Joining | Phase::Filling => true,
            Phase::Serving | Phase::Leaving | Phase::Ending => next >= Phase::Serving,
            Phase::Ended => next == Phase::Ended,
        }
    }
}

/// The successor of a split or merge also starts at index 0, but inherits a closed timestamp with its data.
fn is_empty(at: &AppliedState) -> bool {
    at.index == 0 && at.closed.is_none()
}

impl Group {
    /// The replica's phase now. Do not call it while the catalog or the applied state is borrowed.
    pub fn phase(&self) -> Phase {
        // Held while the facts are read, so that transitions are recorded in order.
        let mut last = self.phase.lock();
        let (range, from, to) = (self.range, *last, Phase::of(self.facts()));
        if from != to {
            invariant!(
                from.may_become(to),
                "a replica of range {range} went from {from:?} to {to:?}"
            );
            tracing::debug!(%range, store = "raft", ?from, ?to, "replica changed its phase");
            *last = to;
        }
        to
    }

    fn facts(&self) -> Facts {
        let (at, view) = (self.applied(), self.catalog.borrow().clone());
        let range = view.range(self.range).map(|(_, range)| range);
        let role = view.replica_role(self.range, self.node);
        Facts {
            is_empty: is_empty(&at),
            is_behind: at.index < self.fill_index.load(Ordering::Relaxed),
            has_applied_own_addition: self.has_applied_own_addition(),
            is_initial: range.is_some_and(|it| it.initial_replica_ids.contains(&self.id)),
            has_missed_split: at.index == 0
                && role == Some(ReplicaRole::Voter)
                && range.is_some_and(|it| !it.lineage.ancestors.is_empty()),
            is_move_source: view.moves(self.range).current.is_some_and(|it| it.from == self.node.0),
            is_outgoing: role == Some(ReplicaRole::Outgoing),
            has_successors: range.is_some_and(|it| !it.lineage.successors.is_empty()),
            has_ended: at.has_ended,
        }
    }

    /// Whether this replica lacks writes that were committed before it joined its group.
    pub fn is_filling(&self) -> bool {
        self.phase().permits().weak_reads != WeakReads::Always
    }

    /// Whether it may serve a read that its leader has not confirmed.
    pub fn serves_weak_reads(&self, reaches_majority: impl FnOnce() -> bool) -> bool {
        match self.phase().permits().weak_reads {
            WeakReads::Never => false,
            WeakReads::LastResort => {
                self.opened_at.elapsed() >= DISCOVERY_TIME && !reaches_majority()
            }
            WeakReads::Always => true,
        }
    }

    /// Whether it is the leader, and does its range's background work.
    pub fn is_active_leader(&self) -> bool {
        self.is_leader() && self.phase().permits().leads
    }

    /// Records the commit index of an append, before its entries are applied. This covers replicas that no
    /// log entry adds, such as one whose node was down when the range was created.
    pub(crate) fn record_leader_commit(&self, index: u64) {
        let _phase = self.phase.lock();
        if is_empty(&self.applied()) {
            self.fill_index.fetch_max(index, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every combination of facts.
    fn all_facts() -> impl Iterator<Item = Facts> {
        (0..1 << 9).map(|bits: u32| {
            let bit = |at: u32| bits & (1 << at) != 0;
            Facts {
                is_empty: bit(0),
                is_behind: bit(1),
                has_applied_own_addition: bit(2),
                is_initial: bit(3),
                has_missed_split: bit(4),
                is_move_source: bit(5),
                is_outgoing: bit(6),
                has_successors: bit(7),
                has_ended: bit(8),
            }
        })
    }

    #[test]
    fn replica_that_lacks_data_serves_at_most_a_past_state_of_its_range() {
        for facts in all_facts().filter(|it| !it.has_ended) {
            let reads = Phase::of(facts).permits().weak_reads;
            if facts.is_empty || facts.is_behind || !facts.has_applied_own_addition {
                assert_ne!(reads, WeakReads::Always, "{facts:?}");
            }
            if !facts.is_initial && (facts.is_empty || !facts.has_applied_own_addition) {
                assert_eq!(reads, WeakReads::Never, "{facts:?}");
            }
        }
    }

    #[test]
    fn returning_replica_takes_no_overlay_rows_before_its_addition() {
        let is_returning = |it: &Facts| {
            !(it.has_applied_own_addition
                || it.is_initial
                || it.has_ended
                || it.has_missed_split
                || it.is_outgoing)
        };
        for facts in all_facts() {
            let permits = Phase::of(facts).permits();
            assert_eq!(permits.overlay_writes, !is_returning(&facts), "{facts:?}");
        }
    }

    #[test]
    fn progress_of_the_log_and_any_catalog_make_a_valid_transition() {
        let follows = |old: &Facts, new: &Facts| {
            new.is_empty <= old.is_empty
                && new.is_behind <= (old.is_behind || old.is_empty)
                && new.has_applied_own_addition >= old.has_applied_own_addition
                && new.has_ended >= old.has_ended
        };
        for old in all_facts() {
            for new in all_facts().filter(|new| follows(&old, new)) {
                assert!(Phase::of(old).may_become(Phase::of(new)), "{old:?} to {new:?}");
            }
        }
        assert!(!Phase::Serving.may_become(Phase::Filling));
        assert!(!Phase::Ended.may_become(Phase::Serving));
    }
}
