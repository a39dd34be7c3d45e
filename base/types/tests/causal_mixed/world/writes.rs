//! Client writes: eventual writes, increments, ladders and strong writes. Each is recorded in the oracle when
//! it gets its dot.
//!
//! Their delivery is in `world`.

use std::collections::BTreeSet;

use quorate_types::causal::{
    Delta, Dots, KeyState, Limits, Part, PlannedDelta, Update, WriteContext as PlanSeen, log_dot,
    plan,
};
use quorate_types::{Actor, Author, ConflictPolicy, Dot, Revision};

use super::{CLIENTS, Hint, PRIMARIES, STAND_INS, Simulation, W};
use crate::causal_mixed::config::{PlantedBug, ValueKind};
use crate::causal_mixed::exact::ExactDelta;
use crate::causal_mixed::oracle::Write;
use crate::causal_mixed::primary::expand_issued;
use crate::causal_mixed::table::{ClientContext, Entry, Message, Put};

/// Largest amount of one increment.
const AMOUNT_MAX: usize = 3;

impl Simulation {
    /// An eventual write to W nodes, or a ladder: a strong attempt and its eventual rung.
    pub fn write(&mut self, key: usize) {
        let mut holders: Vec<usize> = (0..PRIMARIES + STAND_INS).collect();
        self.random.shuffle(&mut holders);
        holders.truncate(W);
        if self.config.kind == ValueKind::Counters {
            return self.increment(key, &holders);
        }
        let client = self.random.below(CLIENTS);
        let seen = match self.random.unit() {
            at if at < 0.5 => self.sessions[client][key].clone(),
            at if at < 0.75 && holders[0] < PRIMARIES => self.nodes[holders[0]].seen(key),
            _ => ClientContext::default(),
        };
        let dot = self.next_dot(holders[0]);
        let value = (self.random.unit() >= 0.25).then_some(self.step);
        let message = self.message(key, dot, value, &seen);
        if self.random.unit() < 0.2 {
            self.attempt(&message, &seen, holders[0]);
        }
        self.replicate(&holders, &message);
        if self.config.has(PlantedBug::NewDot) && self.random.unit() < 0.2 {
            let dot = self.next_dot(holders[1]);
            let again = self.message(key, dot, value, &seen);
            self.replicate(&holders[1..], &again);
        }
    }

    /// An increment. Its coordinator folds those of its own amounts that it holds.
    fn increment(&mut self, key: usize, holders: &[usize]) {
        let amount = 1 + self.random.below(AMOUNT_MAX) as u64;
        self.oracle.increments.insert(self.step, amount);
        let message = self.folded(key, holders[0], amount);
        if self.random.unit() < 0.2 {
            let due = self.due();
            let mut attempt = message.clone();
            if self.config.has(PlantedBug::TwoDots) {
                attempt = self.folded(key, holders[0], amount);
            }
            self.proposals.push((due, Entry::Delta(attempt)));
        }
        self.replicate(holders, &message);
        if self.config.has(PlantedBug::NewDot) && self.random.unit() < 0.2 {
            let again = self.folded(key, holders[1], amount);
            self.replicate(&holders[1..], &again);
        }
    }

    fn folded(&mut self, key: usize, at: usize, amount: u64) -> Message {
        let (actor, view) = match at {
            at if at < PRIMARIES => (self.nodes[at].actor(), self.nodes[at].view(key)),
            _ => (self.actor(at), KeyState::default()),
        };
        let planned = self.planned(&view, actor, amount);
        let value = planned.value.as_ref().expect("an amount");
        let value = self.config.kind.decode_value(value);
        let mut counted: BTreeSet<u64> = [self.step].into();
        for (dot, _) in view.live() {
            // The amounts are folded even if a planted bug omits the context.
            let folds = dot.actor == actor || self.config.has(PlantedBug::FoldOthers);
            if folds {
                counted.extend(&self.oracle.writes[dot].counted);
            }
        }
        // The other dots in its context were replaced by other writes.
        let replaced = view.live().map(|(dot, _)| *dot);
        let replaced: Dots = replaced.filter(|dot| planned.context.contains(*dot)).collect();
        let replaced_dots = self.oracle.replaced_dots(key, &replaced);
        let dot = self.next_dot(at);
        let seen = ClientContext {
            exact: expand_issued(&planned.context, &self.issued),
            real: planned.context,
        };
        let write = Write { key, replaced_dots, value: Some(value), counted, expiry: None };
        self.oracle.add(dot, write);
        self.build_message(key, dot, Some(value), &seen)
    }

    /// Plans an increment as a coordinator does, with any planted bug.
    fn planned(&self, view: &KeyState, actor: Actor, amount: u64) -> PlannedDelta {
        let amount = i64::try_from(amount).expect("a small amount");
        let seen = quorate_types::causal::WriteSource {
            seen: PlanSeen::Coordinator,
            actor,
            fold_floor: 0,
            now: quorate_types::Timestamp(0),
            lead: std::time::Duration::ZERO,
        };
        let (policy, limits) = (ConflictPolicy::Counter, Limits::default());
        let mut planned = plan(policy, &limits, view, seen, &Update::Increment(amount))
            .expect("it is within limits")
            .remove(0);
        let folded = view.live().map(|(dot, _)| *dot);
        let folded: Dots = folded.filter(|dot| planned.context.contains(*dot)).collect();
        if self.config.has(PlantedBug::FoldOthers) {
            let kind = self.config.kind;
            let all = view.live().map(|(_, value)| kind.decode_value(&value.payload));
            let sum = amount + i64::try_from(all.sum::<u64>()).expect("small amounts");
            planned.context = view.context().clone();
            planned.value = Some(Part::Amount(sum).encode());
        } else if self.config.has(PlantedBug::FoldWithoutContext) {
            planned.context = Dots::new();
        } else if self.config.has(PlantedBug::FoldForgets) {
            planned.context = folded;
        }
        planned
    }

    /// The actor of a node. Stand-ins are numbered after the primaries.
    fn actor(&self, at: usize) -> Actor {
        match at {
            at if at < PRIMARIES => self.nodes[at].actor(),
            at => {
                let stand_in = &self.stand_ins[at - PRIMARIES];
                Actor { disk: stand_in.disk_id, start: stand_in.incarnation }
            }
        }
    }

    fn next_dot(&mut self, at: usize) -> Dot {
        let unused = self.config.closes && self.random.unit() < 0.1;
        let count = if unused { 2 } else { 1 };
        let mut dot = log_dot(Revision::ZERO);
        for _ in 0..count {
            dot = match at {
                at if at < PRIMARIES => self.nodes[at].next_dot(),
                at => {
                    let stand_in = &mut self.stand_ins[at - PRIMARIES];
                    stand_in.counter += 1;
                    let counter = stand_in.counter;
                    Dot::new(self.actor(at), counter)
                }
            };
        }
        self.issued.insert(dot.actor, dot.counter);
        dot
    }

    fn message(
        &mut self,
        key: usize,
        dot: Dot,
        value: Option<u64>,
        seen: &ClientContext,
    ) -> Message {
        let write = Write {
            key,
            replaced_dots: self.oracle.replaced_dots(key, &seen.real),
            value,
            counted: BTreeSet::new(),
            expiry: value.and_then(|value| self.config.kind.expiry_of(value)),
        };
        self.oracle.add(dot, write);
        self.build_message(key, dot, value, seen)
    }

    fn build_message(
        &self,
        key: usize,
        dot: Dot,
        value: Option<u64>,
        seen: &ClientContext,
    ) -> Message {
        let mut exact = seen.exact.clone();
        if value.is_none() {
            exact.insert(dot);
        }
        let kind = self.config.kind;
        let delta = Delta {
            dot,
            context: self.as_written(&seen.real),
            value: value.map(|value| kind.payload(value)),
            timestamp: kind.timestamp_of(value.unwrap_or(self.step)),
            expiry: value.and_then(|value| kind.expiry_of(value)),
            author: Author::NONE,
            basis: None,
            attempt: None,
        };
        Message { key, exact: ExactDelta { dot, context: exact, value }, real: delta }
    }

    /// Proposes the strong attempt of a ladder, which commits soon, late or never.
    fn attempt(&mut self, message: &Message, seen: &ClientContext, at: usize) {
        let due = self.due();
        let entry = if self.config.has(PlantedBug::BlindLadder) {
            self.requests += 1;
            Entry::Put(Put {
                key: message.key,
                value: message.exact.value,
                seen: seen.clone(),
                request: self.requests,
            })
        } else if self.config.has(PlantedBug::TwoDots) {
            let dot = self.next_dot(at);
            Entry::Delta(self.message(message.key, dot, message.exact.value, seen))
        } else {
            Entry::Delta(message.clone())
        };
        self.proposals.push((due, entry));
    }

    /// The log length at which an attempt commits.
    fn due(&mut self) -> usize {
        match self.random.unit() {
            at if at < 0.4 => self.log.len(),
            _ => self.log.len() + self.random.below(40),
        }
    }

    fn replicate(&mut self, holders: &[usize], message: &Message) {
        for at in holders {
            match *at {
                at if at < PRIMARIES => self.nodes[at].accept(message),
                _ => self.hints.push(Hint { message: message.clone(), held_by: BTreeSet::new() }),
            }
        }
        for at in (0..PRIMARIES).filter(|at| !holders.contains(at)) {
            if self.random.unit() < self.delivery_probability {
                self.network.push((self.nodes[at].disk_id, message.clone()));
            }
        }
    }

    /// A strong write, or a delete for a counter. Its entry carries the client's context from both stores. It
    /// is sometimes retried, as if its response had been lost.
    pub fn strong_put(&mut self, key: usize) -> Result<(), String> {
        let is_delete = match self.config.kind {
            ValueKind::Counters => true,
            ValueKind::Values | ValueKind::Timed => self.random.unit() < 0.2,
        };
        if self.config.kind == ValueKind::Counters && self.random.unit() < 0.7 {
            // Keep deletes rare, or few amounts would ever be folded.
            return Ok(());
        }
        let client = self.random.below(CLIENTS);
        let seen = match self.random.unit() {
            at if at < 0.7 => self.sessions[client][key].clone(),
            _ => ClientContext::default(),
        };
        self.requests += 1;
        let entry = Entry::Put(Put {
            key,
            value: (!is_delete).then_some(self.step),
            seen,
            request: self.requests,
        });
        if self.random.unit() < 0.3 {
            let due = self.log.len() + 1 + self.random.below(20);
            self.proposals.push((due, entry.clone()));
        }
        self.commit(entry)
    }
}
