//! Measures the checkers' speed and scaling: `cargo bench -p quorate-jepsen`.
//!
//! Histories are generated from a seed and are serializable or linearizable by construction. Generation is
//! not measured. Each size is checked from operations in memory. Peak memory covers the whole process so
//! far. Exponents are computed from CPU time, relative to the smallest size.

#![allow(clippy::print_stdout, clippy::cast_precision_loss)]

#[allow(dead_code, reason = "the benchmark needs only `roll`")]
#[path = "../tests/brute_force/rng.rs"]
mod rng;

use std::time::{Duration, Instant};

use quorate_jepsen::history::{Moment, Name, Operation, Outcome, Process};
use quorate_jepsen::model::checker;
use quorate_jepsen::value::Value;
use quorate_jepsen::{Budget, Model, Options, Verdict};

use crate::rng::SeededRng;

const SIZES: [usize; 3] = [10_000, 100_000, 1_000_000];
const CLIENTS: usize = 20;
const REGISTERS: u64 = 1_000;
/// Maximum number of appends to a list before a new key replaces it.
const LIST_MAX_ELEMENTS: usize = 32;
const LISTS: u64 = 50;

/// Randomly interleaved clients. At each step, one completes its operation and invokes the next.
struct Clients {
    rng: SeededRng,
    pending: Vec<(u64, Option<(Value, Value)>)>,
    position: u64,
}

impl Clients {
    fn new() -> Self {
        Self { rng: SeededRng::new(0), pending: vec![(0, None); CLIENTS], position: CLIENTS as u64 }
    }

    /// Generates `count` operations. Each takes effect between its invocation and its completion: `generate` may
    /// be called during another client's turn, and returns the operation's input and output.
    fn run(
        &mut self,
        count: usize,
        mut generate: impl FnMut(&mut SeededRng) -> (Value, Value),
        mut consume: impl FnMut(Operation),
    ) {
        let f = Name::from("txn");
        for _ in 0..count {
            // One client completes its operation, and another client's pending operation takes effect.
            let client = self.rng.below(CLIENTS as u64) as usize;
            let (invoked, effect) = self.pending[client].clone();
            let (input, output) = effect.unwrap_or_else(|| generate(&mut self.rng));
            let other = self.rng.below(CLIENTS as u64) as usize;
            if other != client && self.pending[other].1.is_none() {
                self.pending[other].1 = Some(generate(&mut self.rng));
            }
            let name = match &input {
                Value::List(pair) if pair[1].is_nil() => Name::from("read"),
                Value::List(pair) if pair.len() == 2 => Name::from("write"),
                _ => f.clone(),
            };
            consume(operation(client, name, input, output, invoked, self.position));
            self.pending[client] = (self.position + 1, None);
            self.position += 2;
        }
    }
}

fn operation(
    client: usize,
    f: Name,
    input: Value,
    output: Value,
    invoked: u64,
    completed: u64,
) -> Operation {
    let moment = |position| Moment { position, line: position + 1, time_nanoseconds: None };
    Operation {
        process: Process::Client(client as i64),
        f,
        key: None,
        input,
        output,
        invoked: moment(invoked),
        completed: Some(moment(completed)),
        outcome: Outcome::Ok,
    }
}

/// Generates reads and writes of many registers. With five values, the unique-value shortcut does not
/// apply.
fn registers(count: usize, values: u64, consume: impl FnMut(Operation)) {
    let mut state = vec![Value::Nil; REGISTERS as usize];
    let mut written = 0;
    let generate = |rng: &mut SeededRng| {
        let key = rng.below(REGISTERS);
        let keyed = |value| Value::list([Value::Int(key as i64), value]);
        if rng.below(2) == 0 {
            return (keyed(Value::Nil), keyed(state[key as usize].clone()));
        }
        written += 1;
        let value = Value::Int(if values == 0 { written } else { rng.below(values) as i64 });
        state[key as usize] = value.clone();
        (keyed(value.clone()), keyed(value))
    };
    Clients::new().run(count, generate, consume);
}

/// Generates four-step transactions on lists, which are replaced once they are long. `stale_per_mille` of
/// every thousand reads miss the last element.
fn lists(count: usize, stale_per_mille: u64, consume: impl FnMut(Operation)) {
    let mut state: Vec<(i64, Vec<Value>)> =
        (0..LISTS as i64).map(|key| (key, Vec::new())).collect();
    let (mut next_key, mut next) = (LISTS as i64, 0);
    let generate = |rng: &mut SeededRng| {
        let mut steps = Vec::new();
        for _ in 0..4 {
            let slot = rng.below(LISTS) as usize;
            if state[slot].1.len() >= LIST_MAX_ELEMENTS {
                state[slot] = (next_key, Vec::new());
                next_key += 1;
            }
            let (key, list) = &mut state[slot];
            let (name, value) = if rng.below(2) == 0 {
                let stale = rng.below(1000) < stale_per_mille;
                let visible_len = list.len() - usize::from(stale && !list.is_empty());
                ("r", Value::list(list[..visible_len].to_vec()))
            } else {
                next += 1;
                list.push(Value::Int(next));
                ("append", Value::Int(next))
            };
            steps.push(Value::list([Value::text(name), Value::Int(*key), value]));
        }
        let steps = Value::list(steps);
        (steps.clone(), steps)
    };
    Clients::new().run(count, generate, consume);
}

/// Number of operations that are generated, and then measured, at a time.
const CHUNK_OPERATIONS: usize = 4_096;

/// Wall-clock time and CPU time, which differ on a busy machine.
#[derive(Clone, Copy, Default)]
struct Timing {
    wall: Duration,
    cpu: Duration,
}

/// This thread's CPU time, if the system reports it.
fn cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let nanoseconds = text.split(' ').next().and_then(|text| text.parse().ok());
    Duration::from_nanos(nanoseconds.unwrap_or_default())
}

impl Timing {
    fn measure<T>(&mut self, work: impl FnOnce() -> T) -> T {
        let begin = (Instant::now(), cpu());
        let result = work();
        self.wall += begin.0.elapsed();
        self.cpu += cpu().saturating_sub(begin.1);
        result
    }
}

/// Measures the time to consume and check the operations, excluding their generation.
fn measure(
    model: Model,
    independent: bool,
    expected: Verdict,
    make: impl FnOnce(&mut dyn FnMut(Operation)),
) -> Timing {
    let options = Options { independent, ..Options::default() };
    let mut checker = checker(model, &options).expect("the options are valid");
    let mut timing = Timing::default();
    let mut chunk = Vec::with_capacity(CHUNK_OPERATIONS);
    let mut consume = |chunk: &mut Vec<Operation>| {
        timing.measure(|| {
            for operation in chunk.iter() {
                checker.operation(operation).expect("the operation fits the model");
            }
        });
        chunk.clear();
    };
    make(&mut |operation| {
        chunk.push(operation);
        if chunk.len() == CHUNK_OPERATIONS {
            consume(&mut chunk);
        }
    });
    consume(&mut chunk);
    let report = timing.measure(|| checker.check(&mut Budget::unbounded()));
    assert_eq!(report.verdict, expected, "{}", report.to_text("bench"));
    timing
}

/// The peak memory use of this process.
fn peak_megabytes() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kilobytes = line.and_then(|text| text.trim().split(' ').next()?.parse::<u64>().ok());
    kilobytes.map_or("unknown".to_owned(), |kilobytes| (kilobytes / 1024).to_string())
}

fn row(name: &str, measured: impl Fn(usize) -> Timing) {
    let mut first = None;
    for size in SIZES {
        let timing = measured(size);
        let (wall, seconds) = (timing.wall.as_secs_f64(), timing.cpu.as_secs_f64());
        let (first_size, first_seconds) = *first.get_or_insert((size, seconds));
        let exponent = if size == first_size {
            "-".to_owned()
        } else {
            let growth = (seconds / first_seconds).log10();
            format!("{:.2}", growth / (size as f64 / first_size as f64).log10())
        };
        let peak = peak_megabytes();
        println!(
            "{name:<24} {size:>9} operations {wall:>8.3} s, {seconds:>8.3} s of CPU, exponent \
             {exponent:>5}, peak {peak} MiB"
        );
    }
}

fn main() {
    let registers = |values| {
        move |size| {
            let make = |consume: &mut dyn FnMut(Operation)| registers(size, values, consume);
            measure(Model::CasRegister, true, Verdict::Valid, make)
        }
    };
    row("cas-register, 5 values", registers(5));
    row("cas-register, unique", registers(0));
    row("list-append, valid", |size| {
        let make = |consume: &mut dyn FnMut(Operation)| lists(size, 0, consume);
        measure(Model::ListAppend, false, Verdict::Valid, make)
    });
    row("list-append, stale reads", |size| {
        let make = |consume: &mut dyn FnMut(Operation)| lists(size, 10, consume);
        measure(Model::ListAppend, false, Verdict::Invalid, make)
    });
}
