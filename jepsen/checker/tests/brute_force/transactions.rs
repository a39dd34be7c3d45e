//! Compares the transaction checkers with an exhaustive search of all commit orders, for every model.

use std::collections::BTreeMap;

use quorate_jepsen::history::Outcome;
use quorate_jepsen::value::Value;
use quorate_jepsen::{Budget, Model, Options, check};

use crate::brute_force::isolation::{Definition, MODELS};
use crate::brute_force::recording::{Slot, operations, schedule};
use crate::brute_force::rng::SeededRng;
use crate::brute_force::{Agreement, FULL_HISTORIES, QUICK_HISTORIES, seeds};

/// The initial value of every key in some histories.
const PRELOADED: i64 = 100;

/// A transaction step. A read holds all values that the key has had, in order; a register read returns only
/// the last one.
#[derive(Clone, Debug)]
pub enum Step {
    Read(u64, Vec<i64>),
    Write(u64, i64),
}

type State = BTreeMap<u64, Vec<i64>>;

fn plan(rng: &mut SeededRng, count: usize) -> Vec<Vec<Step>> {
    let mut next = 0;
    let keys = 2 + rng.below(2);
    let mut steps = |rng: &mut SeededRng| {
        let key = rng.below(keys);
        if rng.percent(50) {
            return Step::Read(key, Vec::new());
        }
        next += 1;
        Step::Write(key, next)
    };
    (0..count).map(|_| (0..1 + rng.below(4)).map(|_| steps(rng)).collect()).collect()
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
    while rng.percent(55) {
        corrupt_read(rng, &history, transactions);
    }
}

/// Makes one read return the key's value from another point in time, sometimes with its elements changed.
fn corrupt_read(rng: &mut SeededRng, history: &[State], transactions: &mut [Vec<Step>]) {
    let transaction = rng.index(transactions);
    let at = rng.index(history);
    let step = rng.index(&transactions[transaction]);
    if let Step::Read(key, seen) = &mut transactions[transaction][step] {
        *seen = history[at].get(key).cloned().unwrap_or_default();
        if !seen.is_empty() {
            let (one, other) = (rng.index(seen), rng.index(seen));
            match rng.below(10) {
                0 => seen.swap(one, other),
                1 => seen.truncate(one),
                2 => seen.push(seen[one]),
                3 => {
                    seen.remove(one);
                }
                _ => {}
            }
        }
    }
}

fn values(steps: &[Step], lists: bool, with_results: bool, initial: Option<i64>) -> Value {
    let parts: Vec<Value> = steps
        .iter()
        .map(|step| match step {
            Step::Write(key, value) => {
                let name = if lists { "append" } else { "w" };
                Value::list([Value::text(name), Value::Int(*key as i64), Value::Int(*value)])
            }
            Step::Read(key, seen) => {
                let mut ints = initial.iter().chain(seen).copied().map(Value::Int);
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

fn compare_with_brute_force(seed: u64, model: Model, agreements: &mut [Agreement]) {
    let lists = model == Model::ListAppend;
    let mut rng = SeededRng::new(seed);
    let initial = rng.percent(20).then_some(PRELOADED);
    let count = 2 + rng.below(5) as usize;
    let slots = schedule(&mut rng, count);
    let mut transactions = plan(&mut rng, count);
    simulate(&mut rng, &slots, &mut transactions);
    let records: Vec<(&str, Value, Value)> = transactions
        .iter()
        .map(|steps| {
            ("txn", values(steps, lists, false, initial), values(steps, lists, true, initial))
        })
        .collect();
    let operations = operations(&slots, &records);
    for ((name, isolation, order), agreement) in MODELS.into_iter().zip(agreements) {
        let options = Options { consistency: Some(name.to_owned()), ..Options::default() };
        let stream = operations.iter().cloned().map(Ok);
        let report = check(stream, model, &options, &mut Budget::unbounded())
            .expect("a valid transaction history");
        let definition =
            Definition { slots: &slots, transactions: &transactions, lists, isolation, order };
        agreement.record(seed, &report, definition.holds(&[]), || {
            format!("{initial:?}\n{slots:?}\n{transactions:?}")
        });
    }
}

fn all_agree(histories: u64) {
    let agreements = [Model::ListAppend, Model::RwRegister].map(|model| {
        let mut agreements = MODELS.map(|(name, ..)| Agreement::new(model.name(), name));
        seeds(histories).for_each(|seed| compare_with_brute_force(seed, model, &mut agreements));
        agreements
    });
    Agreement::assert_all(agreements.as_flattened());
}

#[test]
fn transactions_agree_with_all_commit_orders() {
    all_agree(QUICK_HISTORIES);
}

#[test]
#[ignore = "slow"]
fn transactions_agree_on_many_histories() {
    all_agree(FULL_HISTORIES);
}
