//! Compares the register checker with an exhaustive search of all linearizations.

use quorate_jepsen::history::Outcome;
use quorate_jepsen::value::Value;
use quorate_jepsen::{Budget, Model, Options, Verdict, check};

use crate::brute_force::recording::{Slot, operations, schedule};
use crate::brute_force::rng::SeededRng;

/// A register call. A read holds the value that it returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Call {
    Read(Option<i64>),
    Write(i64),
    Cas(i64, i64),
}

fn step(state: Option<i64>, call: Call) -> Option<Option<i64>> {
    match call {
        Call::Read(seen) => (seen == state).then_some(state),
        Call::Write(value) => Some(Some(value)),
        Call::Cas(old, new) => (state == Some(old)).then_some(Some(new)),
    }
}

/// Generates calls with the results of a correct register, except for an occasional wrong read.
fn simulate(rng: &mut SeededRng, slots: &mut [Slot], unique: bool) -> Vec<Call> {
    let values = 3;
    let mut calls: Vec<Call> = (0..slots.len())
        .map(|number| match rng.below(if unique { 2 } else { 3 }) {
            0 => Call::Read(None),
            1 if unique => Call::Write(number as i64 + 10),
            1 => Call::Write(rng.below(values) as i64),
            _ => Call::Cas(rng.below(values) as i64, rng.below(values) as i64),
        })
        .collect();
    let mut order: Vec<usize> = (0..slots.len()).collect();
    order.sort_by_key(|slot| slots[*slot].effect);
    let mut state = None;
    for slot in order {
        let lost = slots[slot].outcome == Outcome::Unknown && rng.percent(40);
        if slots[slot].outcome == Outcome::Fail || lost {
            continue;
        }
        if let Call::Read(seen) = &mut calls[slot] {
            *seen = match rng.below(100) {
                0..15 if unique => Some(10 + rng.below(7) as i64),
                0..15 => Some(rng.below(values) as i64),
                15..18 => None,
                _ => state,
            };
        }
        match step(state, calls[slot]) {
            Some(next) => state = next,
            // A client that gets no response does not learn that the call failed.
            None if matches!(calls[slot], Call::Cas(..)) && slots[slot].completed.is_some() => {
                slots[slot].outcome = Outcome::Fail;
            }
            None => {}
        }
    }
    calls
}

/// Tries all orders.
fn is_linearizable(
    slots: &[Slot],
    calls: &[Call],
    done: &mut Vec<bool>,
    state: Option<i64>,
) -> bool {
    let open = |done: &[bool], slot: usize| !done[slot] && slots[slot].outcome != Outcome::Fail;
    let is_required = |slot: usize| slots[slot].outcome == Outcome::Ok;
    if (0..slots.len()).all(|slot| !open(done, slot) || !is_required(slot)) {
        return true;
    }
    (0..slots.len()).any(|slot| {
        let blocked = (0..slots.len()).any(|other| {
            open(done, other) && is_required(other) && slots[other].returned() < slots[slot].invoked
        });
        if !open(done, slot) || blocked {
            return false;
        }
        // A read without a result constrains nothing.
        let has_no_result = matches!(calls[slot], Call::Read(_)) && !is_required(slot);
        let Some(next) = (if has_no_result { None } else { step(state, calls[slot]) }) else {
            return false;
        };
        done[slot] = true;
        let found = is_linearizable(slots, calls, done, next);
        done[slot] = false;
        found
    })
}

fn value(value: Option<i64>) -> Value {
    value.map_or(Value::Nil, Value::Int)
}

fn compare_with_brute_force(seed: u64, unique: bool) -> bool {
    let mut rng = SeededRng::new(seed);
    let count = 2 + rng.below(6) as usize;
    let mut slots = schedule(&mut rng, count);
    let calls = simulate(&mut rng, &mut slots, unique);
    let records: Vec<(&str, Value, Value)> = calls
        .iter()
        .map(|call| match *call {
            Call::Read(seen) => ("read", Value::Nil, value(seen)),
            Call::Write(written) => ("write", Value::Int(written), Value::Int(written)),
            Call::Cas(old, new) => {
                let pair = Value::list([Value::Int(old), Value::Int(new)]);
                ("cas", pair.clone(), pair)
            }
        })
        .collect();
    let operations = operations(&slots, &records);
    let stream = operations.clone().into_iter().map(Ok);
    let mut budget = Budget::unbounded();
    let report = check(stream, Model::CasRegister, &Options::default(), &mut budget)
        .expect("a valid register history");
    let expected = is_linearizable(&slots, &calls, &mut vec![false; slots.len()], None);
    assert_eq!(
        report.verdict == Verdict::Valid,
        expected,
        "seed {seed}, unique values: {unique}\n{slots:#?}\n{calls:?}\n{}",
        report.to_text("cas-register")
    );
    assert_ne!(report.verdict, Verdict::Unknown, "seed {seed}");
    expected
}

#[test]
fn registers_agree_with_all_linearizations() {
    let seeds = crate::brute_force::seeds(super::FULL_HISTORIES);
    let count = seeds.end - seeds.start;
    let valid = seeds.filter(|seed| compare_with_brute_force(*seed, seed % 3 == 0)).count() as u64;
    assert!(count < 100 || (valid > count / 10 && valid < count * 9 / 10), "{valid} of {count}");
}
