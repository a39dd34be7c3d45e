//! A long, correct history gets a verdict, although it is too long for an exhaustive search.

use std::collections::HashMap;
use std::fmt::Write;

use quorate_jepsen::Verdict;

use super::rng::SeededRng;
use crate::models::report;

const CLIENTS: usize = 10;
const ACTIVE_KEYS: usize = 5;
const WRITES_PER_KEY: u64 = 32;

/// A history of blind writes and reads, in which each transaction takes effect between its invocation and completion.
fn serial_history(transactions: usize) -> String {
    let mut rng = SeededRng::new(1);
    let (mut text, mut state) = (String::new(), HashMap::new());
    let mut writes = [0; ACTIVE_KEYS];
    // Each client's phase, and its steps: whether it writes, the key and the value.
    let mut clients = vec![(0, Vec::<(bool, u64, Option<u64>)>::new()); CLIENTS];
    for _ in 0..3 * transactions {
        let client = rng.index(&clients);
        let (phase, steps) = &mut clients[client];
        *phase = (*phase + 1) % 3;
        if *phase == 2 {
            for (is_write, key, value) in steps {
                *value = if *is_write { *value } else { state.get(key).copied().flatten() };
                state.insert(*key, *value);
            }
            continue;
        }
        if *phase == 1 {
            steps.clear();
            for _ in 0..=rng.below(4) {
                let (slot, is_write) = (rng.index(&writes), rng.percent(50));
                let key = writes[slot] / WRITES_PER_KEY * ACTIVE_KEYS as u64 + slot as u64;
                writes[slot] += u64::from(is_write);
                steps.push((is_write, key, is_write.then_some(writes[slot])));
            }
        }
        let step = |(is_write, key, value): &(bool, u64, Option<u64>)| {
            let value = value.map_or("nil".to_owned(), |it| it.to_string());
            format!("[:{} {key} {value}]", if *is_write { 'w' } else { 'r' })
        };
        let (kind, steps) =
            (if *phase == 1 { "invoke" } else { "ok" }, String::from_iter(steps.iter().map(step)));
        writeln!(text, "{{:process {client} :type :{kind} :f :txn :value [{steps}]}}")
            .expect("a string grows");
    }
    text
}

#[test]
#[ignore = "slow"]
fn long_register_history_is_valid() {
    let history = serial_history(100_000);
    for model in ["serializable", "snapshot-isolation"] {
        assert_eq!(report("rw-register", model, &history).verdict, Verdict::Valid, "{model}");
    }
}
