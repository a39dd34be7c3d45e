//! The steps that other nodes can observe, the log that results from them, and what clients expect to read.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::{
    CommittedState, Dots, KeyState, LadderDeltas, LogWrite, Update, Value,
};
use quorate_types::{Dot, Revision};

use super::Bound;
use super::node::{Input, decode_delta};

const KEY: Bytes = Bytes::from_static(b"k");
/// Revisions start above all timestamps, which the log would otherwise cap.
const FIRST_REVISION: u64 = 100;

/// The path of an attempt. Its delta is replicated in every case.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Route {
    Eventual,
    /// The log commits it, but the coordinator gets no response.
    Ladder,
    /// The log never receives it.
    LostLadder,
    /// A retry finds the first attempt, and replicates a state that reflects it.
    Repetition,
}

/// One attempt of the write at `index`.
#[derive(Clone, PartialEq)]
pub struct Write {
    pub index: usize,
    pub route: Route,
    pub dot: Dot,
    pub is_in_view: bool,
    pub delta: Bytes,
    /// The values that it must replace, apart from those in the log.
    pub replaced: Dots,
}

#[derive(Clone, PartialEq)]
pub enum Event {
    Write(Write),
    Absorb { row: KeyState, base: Dots },
    Repair(Input),
}

#[derive(Clone, Default)]
pub struct History {
    /// Each event, with the number of its node.
    pub events: Vec<(usize, Event)>,
    replaced: Dots,
    log: CommittedState,
    log_values: Vec<(Dot, Value)>,
    /// The number of revisions that the log has used.
    revisions: u64,
}

impl History {
    fn attempts(&self) -> impl Iterator<Item = &Write> {
        self.events.iter().filter_map(|(_, event)| match event {
            Event::Write(write) => Some(write),
            _ => None,
        })
    }

    pub fn first_attempt(&self, index: usize) -> Option<&Write> {
        self.attempts().find(|it| it.index == index)
    }

    pub fn dots_since_first_attempt(&self, index: usize) -> Dots {
        self.attempts().skip_while(|it| it.index != index).map(|it| it.dot).collect()
    }

    /// Whether the bound allows another event that is not an eventual write.
    pub fn allows_extra(&self, bound: &Bound) -> bool {
        let eventual = self.attempts().filter(|it| it.route == Route::Eventual);
        self.events.len() - eventual.count() < bound.extras
    }

    /// The attempts that can come next. Writes begin in order, and each has at most two attempts.
    pub fn next_attempts(&self, bound: &Bound) -> Vec<(usize, Route)> {
        use Route::{Eventual, Ladder, LostLadder, Repetition};
        let begun: BTreeSet<usize> = self.attempts().map(|it| it.index).collect();
        let may_retry = self.attempts().count() - begun.len() < bound.retries;
        let mut next = Vec::new();
        for index in 0..bound.writes.len().min(begun.len() + 1) {
            let earlier = self.attempts().filter(|it| it.index == index).map(|it| it.route);
            let earlier = Vec::from_iter(earlier);
            let routes: &[Route] = match (&earlier[..], bound.is_counter()) {
                ([], true) => &[Eventual, Ladder, LostLadder],
                ([], false) => &[Eventual, Ladder],
                _ if !may_retry => &[],
                // An increment is never planned twice, and the log applies a request once.
                ([_], true) => &[Repetition],
                ([Ladder], false) => &[Eventual, Repetition],
                ([_], false) => &[Eventual, Ladder, Repetition],
                _ => &[],
            };
            next.extend(routes.iter().map(|route| (index, *route)));
        }
        next.retain(|(_, route)| *route == Eventual || self.allows_extra(bound));
        next
    }

    /// The writes that a primary must show once it has received everything.
    pub fn expected(&self) -> Vec<usize> {
        let left = self.attempts().filter(|it| !self.replaced.contains(it.dot));
        let values = left.filter(|it| decode_delta(&it.delta).value.is_some());
        Vec::from_iter(values.map(|it| it.index).collect::<BTreeSet<_>>())
    }

    /// Adds an event. Returns the inputs that it makes possible.
    pub fn push(&mut self, node: usize, event: Event, bound: &Bound) -> Vec<Input> {
        let inputs = match &event {
            Event::Write(write) => {
                self.replaced.union(&write.replaced);
                let commit = (write.route == Route::Ladder).then(|| self.commit(write, bound));
                commit.into_iter().chain([Input::Delta(write.delta.clone())]).collect()
            }
            Event::Absorb { row, base } => {
                let at = Revision(FIRST_REVISION + self.revisions);
                if let Some(values) = self.log.join(at, &KEY, self.log_values.clone(), row) {
                    self.log_values = values;
                }
                self.log.merge(at, base);
                vec![self.end_entry(at)]
            }
            Event::Repair(input) => vec![input.clone()],
        };
        self.events.push((node, event));
        inputs
    }

    fn commit(&mut self, write: &Write, bound: &Bound) -> Input {
        let is_retry = self.first_attempt(write.index).is_some();
        if !is_retry && !bound.is_counter() {
            self.replaced.union(&self.log_values.iter().map(|(dot, _)| *dot).collect());
        }
        let deltas = vec![decode_delta(&write.delta)];
        let entry = LogWrite {
            policy: bound.policy(),
            update: match &bound.writes[write.index] {
                Update::Put(_) => Update::Delete,
                update => update.clone(),
            },
            seen: None,
            expiry: None,
            lead: Duration::ZERO,
            // Only an increment that folds has prerequisites, and a ladder does not fold.
            ladder: Some(LadderDeltas { prerequisites: Vec::new(), deltas, is_retry }),
        };
        let at = Revision(FIRST_REVISION + self.revisions);
        let result = self.log.write(at, &KEY, self.log_values.clone(), entry).expect("it is valid");
        self.log_values = result.live;
        self.end_entry(result.revision)
    }

    fn end_entry(&mut self, at: Revision) -> Input {
        self.revisions = at.0 + 1 - FIRST_REVISION;
        let state = self.log.state(at, &KEY, self.log_values.clone()).encode();
        Input::Commit { index: self.revisions as usize, state }
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|(node, event)| match event {
            Event::Write(Write { index, route, is_in_view, .. }) => {
                let source = if *is_in_view { "view" } else { "hints" };
                write!(f, "\nnode {node}: write {index} from its {source}, {route:?}")
            }
            Event::Absorb { .. } => write!(f, "\nnode {node}: absorption"),
            Event::Repair(_) => write!(f, "\nnode {node}: repair"),
        })
    }
}
