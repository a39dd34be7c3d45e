//! One node's state of the key, and its steps. Values are kept encoded, as on disk, so that states can be hashed.
//!
//! The causal rules are the real ones. The choice of a fold floor and of what a retry keeps mirrors the `eventual` crate
//! (`replica::fold_floors`, `coordinator::folds`, `retries::late_writes`), and must change with it.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{
    Attempt, Clock, Delta, Dots, JoinOutcome, KeyState, Limits, Record, WriteContext, WriteSource,
    WriteTag, accept, join_key, overlay, plan, settle,
};
use quorate_types::{Actor, Dot, Timestamp};

use super::history::{Event, History, Route, Write};
use super::{Bound, PlantedBug};

/// A floor that falls to the last counter at the next write. Passed to [`plan`], it forbids folds.
const UNSET: u64 = u64::MAX;

/// A step that other nodes do not observe. Once it is possible, a node can take it at any time and any number of times.
#[derive(Clone, PartialEq, Eq, Hash)]
pub enum Input {
    /// A primary accepts the delta. A stand-in stores it as a hint, or deletes the hint if it has it.
    Delta(Bytes),
    /// A primary applies the log up to the entry at `index`, after which the key has this state.
    Commit { index: usize, state: Bytes },
    /// A primary repairs with a peer that had this view and base, and had applied the log up to `index`.
    Repair { index: usize, view: Bytes, base: Dots },
    /// A primary drops its row if the log has absorbed it.
    Trim,
    /// The node learns of the move.
    Move,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub struct Node {
    disk: u64,
    /// `None` on a stand-in.
    replica: Option<Replica>,
    will_change_role: bool,
    hints: BTreeSet<Bytes>,
    /// The last counter that it has issued.
    last: u64,
    view_floor: u64,
    hints_floor: u64,
    /// The amounts of its ladders that its replica of the log does not know yet.
    undecided: Dots,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Replica {
    clock: Dots,
    row: Option<Bytes>,
    applied_index: usize,
    committed: Option<Bytes>,
}

impl Node {
    /// Nodes 1 to 3 are the primaries. The move takes the replica of node 1 to node 4.
    pub fn new(disk: u64, bound: &Bound) -> Self {
        Self {
            disk,
            replica: (disk != 4).then(Replica::default),
            will_change_role: matches!(disk, 1 | 4),
            hints_floor: if bound.has(PlantedBug::FormerPrimaryFolds) { 0 } else { UNSET },
            ..Self::default()
        }
    }

    pub const fn is_primary(&self) -> bool {
        self.replica.is_some()
    }

    const fn actor(&self) -> Actor {
        Actor { disk: self.disk, start: 1 }
    }

    /// What it reads, and plans writes from: a primary's view, or a stand-in's hints.
    pub fn state(&self) -> KeyState {
        self.replica.as_ref().map(Replica::view).unwrap_or_else(|| {
            let mut state = KeyState::default();
            state.join_deltas(&Vec::from_iter(self.hints.iter().map(decode_delta)));
            state
        })
    }

    pub fn receive(&mut self, input: &Input, bound: &Bound) {
        match (input, &mut self.replica) {
            (Input::Move, replica) if self.will_change_role => {
                *replica = replica.is_none().then(Replica::default);
                self.will_change_role = false;
                self.hints.clear();
            }
            (Input::Delta(delta), None) => {
                if self.hints.insert(delta.clone()) {
                    return;
                }
                self.hints.remove(delta);
                let dot = decode_delta(delta).dot;
                if dot.actor == self.actor() && !bound.has(PlantedBug::DeletedHintIgnored) {
                    self.hints_floor = self.hints_floor.max(dot.counter);
                }
            }
            (Input::Delta(delta), Some(replica)) => {
                replica.join(|clock, row| accept(clock, row, &decode_delta(delta)));
            }
            (Input::Commit { index, state }, Some(replica)) if *index > replica.applied_index => {
                (replica.applied_index, replica.committed) = (*index, Some(state.clone()));
                let decided = self.undecided.intersection(replica.committed().context());
                self.undecided = self.undecided.without(&decided);
                let last_decided = decided.actors().map(|(_, counters)| counters.top());
                self.hints_floor = last_decided.fold(self.hints_floor, u64::max);
            }
            (Input::Repair { index, view, base }, Some(replica)) => {
                replica.join(|clock, row| join_key(clock, row, &decode_state(view)));
                if replica.applied_index >= *index {
                    replica.merge_base(base);
                }
            }
            (Input::Trim, Some(replica)) => {
                let (base, committed) = (replica.clock().base(), replica.committed());
                if replica.row().is_some_and(|row| overlay::is_absorbed(&row, &base, &committed)) {
                    replica.row = None;
                }
            }
            _ => {}
        }
    }

    /// The ways to send its row to others: to the log, and to the other primaries.
    pub fn exchanges(&self) -> Option<[Event; 2]> {
        let replica = self.replica.as_ref()?;
        let (row, clock) = (replica.row()?, replica.clock());
        let (index, view) = (replica.applied_index, replica.view().encode());
        Some([
            Event::Absorb { row: row.state(&clock), base: clock.base() },
            Event::Repair(Input::Repair { index, view, base: clock.base() }),
        ])
    }

    /// Coordinates an attempt of the write at `index`, if it can take that route.
    pub fn coordinate(
        &mut self,
        index: usize,
        route: Route,
        history: &History,
        bound: &Bound,
    ) -> Option<Event> {
        let (view, dot) = (self.state(), Dot::new(self.actor(), self.last + 1));
        let (delta, replaced) = match route {
            Route::Repetition if !view.context().contains(history.first_attempt(index)?.dot) => {
                return None;
            }
            Route::Repetition => {
                (Delta { basis: Some(Box::new(view)), ..Delta::no_op(dot) }, Dots::new())
            }
            Route::Ladder | Route::LostLadder if bound.is_counter() && !self.is_primary() => {
                return None;
            }
            _ => self.plan(index, route, &view, history, bound),
        };
        let delta = delta.encode();
        self.last += 1;
        self.receive(&Input::Delta(delta.clone()), bound);
        let is_in_view = self.is_primary();
        Some(Event::Write(Write { index, route, dot, is_in_view, delta, replaced }))
    }

    /// Plans a delta with the next dot. Also returns the values that the client expects it to replace.
    fn plan(
        &mut self,
        index: usize,
        route: Route,
        view: &KeyState,
        history: &History,
        bound: &Bound,
    ) -> (Delta, Dots) {
        let (actor, now) = (self.actor(), Timestamp(index as u64 + 1));
        let dot = Dot::new(actor, self.last + 1);
        let (floor, other_floor, keeps_other) = if self.is_primary() {
            (&mut self.view_floor, &mut self.hints_floor, PlantedBug::FormerPrimaryFolds)
        } else {
            (&mut self.hints_floor, &mut self.view_floor, PlantedBug::NewPrimaryFolds)
        };
        *floor = self.last.min(*floor);
        let fold_floor = if route == Route::Eventual { *floor } else { UNSET };

        let live: Dots = view.live().map(|(dot, _)| *dot).collect();
        let later = live.intersection(&history.dots_since_first_attempt(index));
        let first = history.first_attempt(index).map(|it| it.dot);
        let kept = if bound.has(PlantedBug::RetryReplacesLater) {
            &Dots::from_iter(first)
        } else {
            &later
        };
        let seen = view.context().without(kept);
        let seen = WriteContext::Client(&seen);
        let source = WriteSource { seen, actor, fold_floor, now, lead: Duration::ZERO };
        let decided = view.live().filter(|(dot, _)| !self.undecided.contains(*dot)).cloned();
        let view = KeyState::new(decided, view.context().without(&self.undecided));
        let planned = plan(bound.policy(), &Limits::default(), &view, source, &bound.writes[index]);
        let planned = planned.expect("it is valid").pop().expect("it has one delta");

        if planned.folds && !bound.has(keeps_other) {
            *other_floor = UNSET;
        }
        if bound.is_counter() && route != Route::Eventual && !bound.has(PlantedBug::LadderFolded) {
            self.undecided.insert(dot);
        }
        let attempt = Some(Attempt {
            tag: WriteTag::new(now.0),
            delay_ms: first.is_some().into(),
            read_at: quorate_types::Revision::ZERO,
        });
        let replaced = if bound.is_counter() { Dots::new() } else { live.without(&later) };
        (Delta { attempt, ..planned.delta(dot, now, None) }, replaced)
    }
}

impl Replica {
    fn clock(&self) -> Clock {
        Clock::from_dots(self.clock.clone())
    }

    fn row(&self) -> Option<Record> {
        self.row.as_ref().map(|row| Record::decode(row).expect("it was encoded"))
    }

    fn committed(&self) -> KeyState {
        self.committed.as_ref().map(decode_state).unwrap_or_default()
    }

    fn view(&self) -> KeyState {
        overlay::view(&self.clock(), self.row().as_ref(), self.committed())
    }

    fn join(&mut self, join: impl FnOnce(&mut Clock, &Record) -> JoinOutcome) {
        let (mut clock, committed) = (self.clock(), self.committed());
        let seed = || (committed.live().len() > 0).then(|| overlay::seed(&clock, &committed));
        let row = self.row().or_else(seed).unwrap_or_default();
        let outcome = join(&mut clock, &row);
        if outcome.has_changes() {
            self.row = Some(outcome.record.unwrap_or(row).encode());
            self.clock = clock.dots().clone();
        }
    }

    fn merge_base(&mut self, base: &Dots) {
        let mut clock = self.clock();
        clock.merge_base(base);
        if let Some(settled) = self.row().and_then(|row| settle(&clock, &row)) {
            self.row = Some(settled.encode());
        }
        self.clock = clock.dots().clone();
    }
}

pub fn decode_delta(delta: &Bytes) -> Delta {
    Delta::decode(delta).expect("it was encoded")
}

fn decode_state(state: &Bytes) -> KeyState {
    KeyState::decode(state).expect("it was encoded")
}
