//! Compares the transaction checkers with an exhaustive search of all serial orders.

use std::collections::BTreeMap;

use quorate_jepsen::history::Outcome;
use quorate_jepsen::value::Value;
use quorate_jepsen::{Budget, Model, Options, Verdict, check};

use crate::brute_force::recording::{Slot, operations, schedule};
use crate::brute_force::rng::SeededRng;

const KEYS: u64 = 3;

/// A transaction step. A read holds all values that the key has had, in order; a register read returns only
/// the last one.
#[derive(Clone, Debug)]
enum Step {
    Read(u64, Vec<i64>),
    Write(u64, i64),
}

type State = BTreeMap<u64, Vec<i64>>;

/// The ordering constraint that the serial order must also satisfy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Any,
    Session,
    Time,
}

fn plan(rng: &mut SeededRng, count: usize) -> Vec<Vec<Step>> {
    let mut next = 0;
    let mut steps = |rng: &mut SeededRng| {
        let key = rng.below(KEYS);
        if rng.percent(50) {
            return Step::Read(key, Vec::new());
        }
        next += 1;
        Step::Write(key, next)
    };
    (0..count)
        .map(|_| (0..1 + rng.below(3)).map(|_| steps(rng)).collect())
        .collect()
}

fn apply(state: &mut State, steps: &[Step]) {
    for step in steps {
        if let Step::Write(key, value) = step {
            state.entry(*key).or_default().push(*value);
        }
    }
}

/// Fills in the read results from a snapshot and the transaction's own earlier writes.
fn fill(state: &State, steps: &mut [Step]) {
    let mut own = state.clone();
    for step in steps {
        match step {
            Step::Read(key, seen) => *seen = own.get(key).cloned().unwrap_or_default(),
            Step::Write(key, value) => own.entry(*key).or_default().push(*value),
        }
    }
}

/// Simulates a store that commits in the order of the effects. Reads use a recent snapshot, usually the
/// latest. Occasionally a single read uses an arbitrary snapshot.
fn simulate(rng: &mut SeededRng, slots: &[Slot], transactions: &mut [Vec<Step>]) {
    let mut order: Vec<usize> = (0..slots.len()).collect();
    order.sort_by_key(|slot| slots[*slot].effect);
    let mut history: Vec<State> = vec![State::new()];
    let stale = rng.percent(50);
    let dirty = rng.percent(10);
    for slot in order {
        let back = if stale { rng.below(3) as usize } else { 0 };
        let at = history.len() - 1 - back.min(history.len() - 1);
        fill(&history[at], &mut transactions[slot]);
        let lost = slots[slot].outcome == Outcome::Unknown && rng.percent(40);
        let gone = slots[slot].outcome == Outcome::Fail && !dirty;
        if !lost && !gone {
            let mut state = history[history.len() - 1].clone();
            apply(&mut state, &transactions[slot]);
            history.push(state);
        }
    }
    if rng.percent(30) {
        corrupt_read(rng, &history, transactions);
    }
}

/// Makes one read return the key's value from another point in time.
fn corrupt_read(rng: &mut SeededRng, history: &[State], transactions: &mut [Vec<Step>]) {
    let transaction = rng.index(transactions);
    let at = rng.index(history);
    let step = rng.index(&transactions[transaction]);
    if let Step::Read(key, seen) = &mut transactions[transaction][step] {
        *seen = history[at].get(key).cloned().unwrap_or_default();
    }
}

struct BruteForce<'a> {
    slots: &'a [Slot],
    transactions: &'a [Vec<Step>],
    lists: bool,
    order: Order,
}

impl BruteForce<'_> {
    fn reads_match(&self, state: &State, slot: usize) -> bool {
        if self.slots[slot].outcome != Outcome::Ok {
            return true;
        }
        let mut filled = self.transactions[slot].clone();
        fill(state, &mut filled);
        filled
            .iter()
            .zip(&self.transactions[slot])
            .all(|pair| match pair {
                (Step::Read(_, expected), Step::Read(_, seen)) if self.lists => expected == seen,
                (Step::Read(_, expected), Step::Read(_, seen)) => expected.last() == seen.last(),
                _ => true,
            })
    }

    fn precedes(&self, one: usize, other: usize) -> bool {
        let (one, other) = (&self.slots[one], &self.slots[other]);
        match self.order {
            Order::Any => false,
            Order::Session => one.process == other.process && one.invoked < other.invoked,
            Order::Time => one.returned() < other.invoked,
        }
    }

    fn has_order(&self, done: &mut Vec<bool>, state: &State) -> bool {
        let slots = 0..self.slots.len();
        let open =
            |done: &[bool], slot: usize| !done[slot] && self.slots[slot].outcome != Outcome::Fail;
        let is_required = |slot: usize| self.slots[slot].outcome == Outcome::Ok;
        if slots
            .clone()
            .all(|slot| !open(done, slot) || !is_required(slot))
        {
            return true;
        }
        slots.clone().any(|slot| {
            let blocked = slots.clone().any(|other| {
                other != slot
                    && open(done, other)
                    && is_required(other)
                    && self.precedes(other, slot)
            });
            if !open(done, slot) || blocked || !self.reads_match(state, slot) {
                return false;
            }
            let mut next = state.clone();
            apply(&mut next, &self.transactions[slot]);
            done[slot] = true;
            let found = self.has_order(done, &next);
            done[slot] = false;
            found
        })
    }
}

fn values(steps: &[Step], lists: bool, with_results: bool) -> Value {
    let parts: Vec<Value> = steps
        .iter()
        .map(|step| match step {
            Step::Write(key, value) => {
                let name = if lists { "append" } else { "w" };
                Value::list([
                    Value::text(name),
                    Value::Int(*key as i64),
                    Value::Int(*value),
                ])
            }
            Step::Read(key, seen) => {
                let mut ints = seen.iter().copied().map(Value::Int);
                let value = match (with_results, lists) {
                    (false, _) => Value::Nil,
                    (true, true) => Value::list(ints.collect::<Vec<_>>()),
                    (true, false) => ints.next_back().unwrap_or_default(),
                };
                Value::list([Value::text("r"), Value::Int(*key as i64), value])
            }
        })
        .collect();
    Value::list(parts)
}

fn compare_with_brute_force(seed: u64, lists: bool) -> bool {
    let mut rng = SeededRng::new(seed);
    let count = 2 + rng.below(5) as usize;
    let slots = schedule(&mut rng, count);
    let mut transactions = plan(&mut rng, count);
    simulate(&mut rng, &slots, &mut transactions);
    let records: Vec<(&str, Value, Value)> = transactions
        .iter()
        .map(|steps| {
            (
                "txn",
                values(steps, lists, false),
                values(steps, lists, true),
            )
        })
        .collect();
    let operations = operations(&slots, &records);
    let model = if lists {
        Model::ListAppend
    } else {
        Model::RwRegister
    };
    let mut valid = true;
    for (order, name) in [
        (Order::Any, "serializable"),
        (Order::Session, "strong-session-serializable"),
        (Order::Time, "strict-serializable"),
    ] {
        let options = Options {
            consistency: Some(name.to_owned()),
            ..Options::default()
        };
        let stream = operations.clone().into_iter().map(Ok);
        let report = check(stream, model, &options, &mut Budget::unbounded())
            .expect("a valid transaction history");
        let search = BruteForce {
            slots: &slots,
            transactions: &transactions,
            lists,
            order,
        };
        let expected = search.has_order(&mut vec![false; count], &State::new());
        assert_eq!(
            report.verdict == Verdict::Valid,
            expected,
            "seed {seed}, {model}, {name}\n{slots:#?}\n{transactions:#?}\n{}",
            report.to_text(name)
        );
        assert_ne!(report.verdict, Verdict::Unknown, "seed {seed}");
        valid &= expected;
    }
    valid
}

fn all_agree(lists: bool) {
    let seeds = crate::brute_force::seeds();
    let count = seeds.end - seeds.start;
    let valid = seeds
        .filter(|seed| compare_with_brute_force(*seed, lists))
        .count() as u64;
    assert!(
        count < 100 || (valid > count / 10 && valid < count * 9 / 10),
        "{valid} of {count}"
    );
}

#[test]
fn lists_agree_with_all_serial_orders() {
    all_agree(true);
}

#[test]
fn transactions_of_registers_agree_with_all_serial_orders() {
    all_agree(false);
}
