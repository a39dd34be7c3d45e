//! The phase of a replica, and the table of what each phase permits.
//!
//! Not here: when a replica becomes filled or leaves (`anti_entropy::replica_moves`), or ends (`registry::inheritance`).

use quorate_types::{NodeId, invariant};

use super::log_entry::Step;
use super::{Replica, State, SyncHandle};
use crate::dependencies::RangePlacement;
use crate::error::EventualError;

/// What a replica is to its range. A *filled* one has every write that it has acknowledged as a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It has yet to inherit this node's state of its ancestors.
    Opening,
    /// The node is no primary, and keeps only hints.
    StandIn,
    /// A replica is being moved to this node.
    Incoming,
    /// An unfilled primary whose predecessor may still acknowledge writes. If both counted, two disjoint majorities
    /// could acknowledge them.
    Replacing,
    /// An unfilled primary without a predecessor.
    Filling,
    /// A filled primary.
    Serving,
    /// A filled primary of a range that is about to be split or merged.
    Ending,
    /// Filled, but no longer a primary. It may have the only copy of a write.
    Leaving,
    /// A former primary that is not filled, until the catalog records its handoff.
    Left,
    /// Its range has ended or was dropped.
    Ended,
}

/// A replica's part in periodic repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairRole {
    None,
    /// It copies the rows of the primaries.
    Copy,
    /// It compares with all primaries and predecessors, until it is filled.
    Fill,
    /// It compares with the other primaries when that is due.
    Compare,
    /// It hands its rows to the primaries.
    HandOff,
}

/// What a replica may do in a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Permits {
    /// It stores writes as rows, and not as hints.
    pub(crate) stores_rows: bool,
    /// Its acknowledgement counts as a primary's.
    pub(crate) acknowledges: bool,
    /// It serves reads, scans and fences from its rows.
    pub(crate) serves: bool,
    /// It may lead work on the whole range: close dots, drop tombstones and prepare a merge.
    pub(crate) leads: bool,
    pub(crate) repair: RepairRole,
}

impl Phase {
    /// The phase of a replica that has inherited its state and has not ended.
    fn of(node: NodeId, placement: &RangePlacement, is_filled: bool) -> Phase {
        let change = &placement.change;
        let replaces_dead = change.filling == Some(node) && !change.is_growing;
        match (placement.holders.is_primary(node), is_filled) {
            (true, true) if placement.is_ending() => Phase::Ending,
            (true, true) => Phase::Serving,
            (true, false) if replaces_dead || !placement.leaving.is_empty() => Phase::Replacing,
            (true, false) => Phase::Filling,
            // Even an incoming one: it has the rows of an earlier time on this node, and must be filled again.
            (false, true) => Phase::Leaving,
            (false, false) if placement.incoming == Some(node) => Phase::Incoming,
            (false, false) if placement.owes_handoff(node) => Phase::Left,
            (false, false) => Phase::StandIn,
        }
    }

    /// The table of phases. docs/internals/request-paths.md repeats it.
    pub(crate) const fn permits(self) -> Permits {
        let (stores_rows, acknowledges, serves, leads, repair) = match self {
            Phase::Opening | Phase::StandIn | Phase::Ended => {
                (false, false, false, false, RepairRole::None)
            }
            Phase::Incoming => (false, false, false, false, RepairRole::Copy),
            Phase::Replacing => (true, false, false, false, RepairRole::Fill),
            Phase::Filling => (true, true, false, false, RepairRole::Fill),
            Phase::Serving | Phase::Ending => (true, true, true, true, RepairRole::Compare),
            Phase::Leaving | Phase::Left => (false, false, false, false, RepairRole::HandOff),
        };
        Permits { stores_rows, acknowledges, serves, leads, repair }
    }

    /// Whether a different phase may follow. A node can miss catalogs, so only its own steps are ordered.
    const fn may_precede(self, next: Phase) -> bool {
        match (self, next) {
            (Phase::Ended, _) | (_, Phase::Opening) => false,
            // A filled replica stays so until it has handed off its rows.
            (Phase::Serving | Phase::Ending, next) => {
                matches!(next, Phase::Serving | Phase::Ending | Phase::Leaving | Phase::Ended)
            }
            _ => true,
        }
    }
}

impl Replica {
    /// The phase under a placement of its range.
    pub(crate) fn phase(&self, placement: &RangePlacement) -> Phase {
        self.phase_of(&self.state.lock(), Some(placement))
    }

    /// What it may do under a placement of its range.
    pub(crate) fn permits(&self, placement: &RangePlacement) -> Permits {
        self.phase(placement).permits()
    }

    fn phase_of(&self, state: &State, placement: Option<&RangePlacement>) -> Phase {
        match placement.filter(|_| !state.has_ended) {
            _ if !state.has_ended && !self.has_inherited() => Phase::Opening,
            Some(placement) => Phase::of(NodeId(self.actor.disk), placement, state.filled),
            None => Phase::Ended,
        }
    }

    /// Returns the phase under the current placement, if the range has one. Asserts and traces a transition.
    pub(crate) fn record_phase(&self, placement: Option<&RangePlacement>) -> Phase {
        self.record_phase_locked(&mut self.state.lock(), placement)
    }

    pub(super) fn record_phase_locked(
        &self,
        state: &mut State,
        placement: Option<&RangePlacement>,
    ) -> Phase {
        let (range, to) = (self.range, self.phase_of(state, placement));
        // The caller's placement may be outdated, so a missing one is no final transition.
        let is_certain = placement.is_some() || state.has_ended;
        let from = if is_certain { std::mem::replace(&mut state.recorded_phase, to) } else { to };
        if from != to {
            invariant!(
                from.may_precede(to),
                "a replica has one phase: {to:?} must not follow {from:?}"
            );
            tracing::debug!(%range, store = "eventual", ?from, ?to, "replica changed its phase");
        }
        to
    }

    /// Clears the filled flag of a replica that has handed off its rows under `placement`.
    pub(crate) fn leave(&self, placement: &RangePlacement) -> Result<SyncHandle, EventualError> {
        let state = &mut *self.state.lock();
        self.check_not_ended(state)?;
        self.record_phase_locked(state, Some(placement));
        let synced = self.commit(state, &Step::Left)?;
        self.record_phase_locked(state, Some(placement));
        Ok(synced)
    }
}

#[cfg(test)]
mod tests {
    use quorate_types::{ConflictPolicy, KeyInterval, RangeId};

    use super::Phase::{
        Ended, Ending, Filling, Incoming, Leaving, Left, Opening, Replacing, Serving, StandIn,
    };
    use super::*;
    use crate::dependencies::QuorumChange;
    use crate::quorum::Holders;
    use crate::replica::transfer::tests::replicas;

    fn placed_on(primaries: &[u64]) -> RangePlacement {
        let primaries: Vec<_> = primaries.iter().copied().map(NodeId).collect();
        RangePlacement {
            keys: KeyInterval::new(Default::default(), Default::default()),
            holders: Holders {
                local: primaries.len(),
                primaries,
                stand_ins: Vec::new(),
                regions: Default::default(),
            },
            initial_primaries: Vec::new(),
            incoming: None,
            leaving: Vec::new(),
            change: QuorumChange::default(),
            policy: ConflictPolicy::Siblings,
            has_log: false,
            ancestors: Vec::new(),
            successors: Vec::new(),
            merge: None,
        }
    }

    #[test]
    fn each_placement_gives_a_phase_without_and_with_the_filled_flag() {
        let (me, other) = (NodeId(1), NodeId(4));
        let (primary, elsewhere) = (placed_on(&[1, 2, 3]), placed_on(&[2, 3, 4]));
        let added =
            |is_growing| QuorumChange { filling: Some(me), is_growing, ..QuorumChange::default() };
        let absent = QuorumChange { absent: vec![me], ..QuorumChange::default() };
        let cases = [
            (primary.clone(), [Filling, Serving]),
            (RangePlacement { successors: vec![RangeId(9)], ..primary.clone() }, [Filling, Ending]),
            (RangePlacement { leaving: vec![other], ..primary.clone() }, [Replacing, Serving]),
            (RangePlacement { change: added(false), ..primary.clone() }, [Replacing, Serving]),
            (RangePlacement { change: added(true), ..primary }, [Filling, Serving]),
            (elsewhere.clone(), [StandIn, Leaving]),
            (RangePlacement { incoming: Some(me), ..elsewhere.clone() }, [Incoming, Leaving]),
            (RangePlacement { leaving: vec![me], ..elsewhere.clone() }, [Left, Leaving]),
            (RangePlacement { change: absent, ..elsewhere }, [Left, Leaving]),
        ];
        for (placement, phases) in cases {
            assert_eq!(
                [false, true].map(|it| Phase::of(me, &placement, it)),
                phases,
                "{placement:?}"
            );
        }
        assert!(Filling.permits().acknowledges && !Replacing.permits().acknowledges);
    }

    #[tokio::test]
    async fn a_moved_replica_leaves_and_ends() {
        let ((replica, _), moved) = (replicas(false), placed_on(&[2]));
        assert_eq!(replica.record_phase(Some(&placed_on(&[1]))), Opening);
        replica.set_inherited();
        assert_eq!(replica.record_phase(Some(&placed_on(&[1]))), Serving);
        replica.leave(&moved).unwrap();
        assert_eq!(replica.phase(&moved), StandIn);
        replica.end();
        assert_eq!(replica.phase(&moved), Ended);
    }

    #[tokio::test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "Filling must not follow Serving")]
    async fn a_primary_must_not_leave() {
        let (replica, _) = replicas(false);
        replica.set_inherited();
        let _ = replica.leave(&placed_on(&[1]));
    }
}
