//! Fuzzing with mutations of valid inputs: nothing may panic or hang, and the node must still serve
//! afterwards. `QUORATE_FUZZ=1000` runs that many seeds instead of one, starting at `QUORATE_SEED`.
//!
//! `parsers` fuzzes our parsers, `requests` a gateway, and `ports` the sockets. `messages` generates
//! protobufs, `amplifiers` builds inputs that multiply work, and `capped` limits a test's memory.

mod amplifiers;
mod capped;
mod messages;
mod parsers;
mod ports;
mod requests;

use std::cell::Cell;
use std::sync::Once;

use quorate_seeds::{number_from, run_seeds};
use quorate_types::rng::SeededRng;

thread_local! {
    /// Includes task panics, which the runtime swallows. All tasks of a test run on its thread.
    static PANICS: Cell<usize> = const { Cell::new(0) };
}

/// Runs each seed, with a panic hook that counts panics.
fn each_seed(run_seed: impl Fn(u64)) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let default = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANICS.set(PANICS.get() + 1);
            default(panic);
        }));
    });
    let first = number_from("QUORATE_SEED").unwrap_or(0);
    let seeds = first..first + number_from("QUORATE_FUZZ").unwrap_or(1);
    run_seeds(seeds, |seed| {
        run_seed(seed);
        0
    });
}

/// Fails if a task has panicked, and prints the input.
fn assert_no_panic(input: &impl std::fmt::Debug) {
    assert_eq!(PANICS.get(), 0, "a task has panicked at or before input {input:?}");
}

fn pick<'a, T>(rng: &mut SeededRng, choices: &'a [T]) -> &'a T {
    &choices[rng.below(choices.len() as u64) as usize]
}

/// Byte sequences that often break parsers.
const EDGE_CASE_BYTES: [&[u8]; 20] = [
    b"\0",
    b"\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01",
    b"\xff\xff\xff\xff\x0f",
    b"\x80",
    b"18446744073709551615",
    b"9223372036854775808",
    b"1e999999999",
    b"-",
    b"[",
    b"{",
    b"}",
    b"\"",
    b"\\ud800",
    b"%",
    b"\xc3\xa4",
    b"\xef\xbb\xbf",
    b"\r\n",
    b":",
    b".",
    b"*a",
];

/// Applies up to four random mutations to a sample.
fn mutated(rng: &mut SeededRng, sample: &[u8]) -> Vec<u8> {
    let mut bytes = sample.to_vec();
    for _ in 0..=rng.below(4) {
        let start = rng.below(bytes.len() as u64 + 1) as usize;
        let end = bytes.len().min(start + rng.below(5) as usize);
        let part = &bytes[start..end];
        let replacement = match rng.below(12) {
            0 => {
                bytes.truncate(start);
                continue;
            }
            1 => part.repeat(*pick(rng, &[2, 3, 200, 3000])),
            2 | 3 => Vec::new(),
            4..=7 => pick(rng, &EDGE_CASE_BYTES).to_vec(),
            _ => part.iter().map(|byte| byte ^ 1 << rng.below(8)).collect(),
        };
        bytes.splice(start..end, replacement);
    }
    bytes
}

/// The negative control.
#[test]
#[should_panic(expected = "a task has panicked")]
fn a_panic_in_a_task_is_noticed() {
    each_seed(|seed| {
        crate::cluster::world::with_cluster(seed, |_| async {
            let _ = tokio::spawn(async { panic!("planted") }).await;
            assert_no_panic(&"nothing");
        });
    });
}
