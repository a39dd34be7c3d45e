//! Random schedules: when each process invokes and completes an operation, and when it takes effect.

use quorate_jepsen::history::{Event, Kind, Name, Operation, Outcome, Pairing, Process};
use quorate_jepsen::value::Value;

use crate::brute_force::rng::SeededRng;

/// One operation of a schedule.
#[derive(Clone, Debug)]
pub struct Slot {
    /// The process that runs the operation.
    pub process: i64,
    /// Position of the invocation.
    pub invoked: u64,
    /// Position of the completion; `None` if the operation never completes.
    pub completed: Option<u64>,
    /// When it takes effect, if it does: a point between those positions.
    pub effect: u64,
    /// How it ended.
    pub outcome: Outcome,
}

impl Slot {
    /// The latest position at which the operation can take effect.
    pub fn returned(&self) -> u64 {
        match (self.outcome, self.completed) {
            (Outcome::Ok, Some(position)) => position,
            _ => u64::MAX,
        }
    }
}

/// Generates a schedule of `count` operations by up to three concurrent clients.
pub fn schedule(rng: &mut SeededRng, count: usize) -> Vec<Slot> {
    let mut slots: Vec<Slot> = Vec::new();
    let mut open: Vec<usize> = Vec::new();
    let (mut position, mut next_process) = (0, 3);
    let mut free: Vec<i64> = vec![0, 1, 2];
    while slots.len() < count || !open.is_empty() {
        let may_invoke = slots.len() < count && !free.is_empty();
        if may_invoke && (open.is_empty() || rng.percent(55)) {
            let process = free.swap_remove(rng.index(&free));
            open.push(slots.len());
            slots.push(Slot {
                process,
                invoked: position,
                completed: None,
                effect: 0,
                outcome: Outcome::Unknown,
            });
        } else {
            let slot = &mut slots[open.swap_remove(rng.index(&open))];
            slot.outcome = match rng.below(100) {
                0..8 => Outcome::Fail,
                8..22 => Outcome::Unknown,
                _ => Outcome::Ok,
            };
            // After an unknown outcome, the client continues under a new ID. It may never log a completion.
            match slot.outcome {
                Outcome::Unknown => {
                    free.push(next_process);
                    next_process += 1;
                    slot.completed = rng.percent(60).then_some(position);
                    slot.effect = slot.invoked + rng.below(12);
                }
                Outcome::Ok | Outcome::Fail => {
                    free.push(slot.process);
                    slot.completed = Some(position);
                    slot.effect = slot.invoked + rng.below(position - slot.invoked);
                }
            }
        }
        position += 1;
    }
    slots
}

/// Builds a schedule's operations from each slot's function, input and output.
pub fn operations(slots: &[Slot], calls: &[(&str, Value, Value)]) -> Vec<Operation> {
    let mut events = Vec::new();
    for (slot, (f, input, output)) in slots.iter().zip(calls) {
        events.push((slot.invoked, slot, *f, Kind::Invoke, input.clone()));
        if let Some(position) = slot.completed {
            let (kind, value) = match slot.outcome {
                Outcome::Ok => (Kind::Ok, output.clone()),
                Outcome::Fail => (Kind::Fail, input.clone()),
                Outcome::Unknown => (Kind::Info, input.clone()),
            };
            events.push((position, slot, *f, kind, value));
        }
    }
    events.sort_by_key(|(position, ..)| *position);
    let mut pairing = Pairing::default();
    let mut operations = Vec::new();
    for (line, (_, slot, f, kind, value)) in events.into_iter().enumerate() {
        let event = Event {
            line: line as u64 + 1,
            index: Some(line as i64),
            time_nanoseconds: None,
            process: Process::Client(slot.process),
            kind,
            f: Name::from(f),
            key: None,
            value,
        };
        operations.extend(pairing.event(event).expect("a schedule is a valid history"));
    }
    operations.extend(pairing.finish());
    operations
}
