//! The seed runner of the randomized tests. Only tests depend on this crate.
//!
//! A test in [`seeded_tests!`] runs one seed by default, and its other seeds in the extended tier.
//!
//! `QUORATE_SEEDS` is the number of seeds that a test runs, and `QUORATE_SEED` is the first one.
//! `QUORATE_SHARE` makes a negative control report how many seeds find its planted bug.

#![allow(clippy::print_stdout)]

use std::cell::Cell;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};

/// Reads a number from an environment variable. Returns `None` if it is unset or empty.
///
/// # Panics
/// If the value is not a number, so that a typo does not silently select the default.
pub fn number_from(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    match text.parse() {
        Ok(number) => Some(number),
        Err(error) => panic!("{name}={text} is not a number: {error}"),
    }
}

/// The part of its seeds that a test runs.
#[derive(Clone, Copy, Debug)]
pub enum Part {
    /// All seeds.
    All,
    /// Only the first seed.
    First,
    /// All seeds but the first.
    Rest,
}

thread_local! {
    static PART: Cell<Part> = const { Cell::new(Part::All) };
}

/// Runs a test for which [`seeds`] returns only `part` of the seeds.
pub fn run_part(part: Part, test: fn()) {
    PART.set(part);
    test();
    PART.set(Part::All);
}

/// Makes two tests of each function that calls [`seeds`]: `first_seed::NAME`, and `sweep::NAME` for the other
/// seeds, which is in the extended tier. Use it once per module, for tests whose seeds are expensive.
#[macro_export]
macro_rules! seeded_tests {
    ($($test:ident),+ $(,)?) => {
        mod first_seed {$(
            #[test]
            fn $test() {
                $crate::run_part($crate::Part::First, super::$test);
            }
        )+}
        mod sweep {$(
            #[test]
            #[ignore = "extended: more seeds"]
            fn $test() {
                $crate::run_part($crate::Part::Rest, super::$test);
            }
        )+}
    };
}

/// The test's part of `count` seeds, or else `QUORATE_SEEDS` seeds. They start at `QUORATE_SEED`, or 0.
pub fn seeds(count: u64) -> Range<u64> {
    let first = number_from("QUORATE_SEED").unwrap_or(0);
    match (number_from("QUORATE_SEEDS"), PART.get()) {
        (Some(count), _) => first..first + count,
        (None, Part::All) => first..first + count,
        (None, Part::First) => first..first + 1,
        (None, Part::Rest) => first + 1..first + count,
    }
}

/// Prints the command that replays a seed of the running test, whose thread is named after it.
pub fn print_replay(seed: u64) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let package = std::env::var("CARGO_PKG_NAME").unwrap_or_default();
    println!(
        "seed {seed}; replay: QUORATE_SEED={seed} QUORATE_SEEDS=1 cargo test-crate {package} {test} \
         -- --include-ignored"
    );
}

/// Runs seeds in order, each after [`print_replay`]. Returns the sum of the counts that `run` returns.
pub fn run_seeds(seeds: impl Iterator<Item = u64>, mut run: impl FnMut(u64) -> u64) -> u64 {
    let run_one = |seed| {
        print_replay(seed);
        run(seed)
    };
    seeds.map(run_one).sum()
}

/// Like [`run_seeds`], with one thread per CPU.
pub fn run_seeds_in_parallel(seeds: Range<u64>, run: impl Fn(u64) -> u64 + Sync) -> u64 {
    let next = AtomicU64::new(seeds.start);
    let run_some = || {
        let drawn = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        run_seeds(drawn.take_while(|seed| *seed < seeds.end), &run)
    };
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let spawn = |_| {
            let named = std::thread::Builder::new().name(test.clone());
            named.spawn_scoped(scope, run_some).expect("failed to start a thread")
        };
        let running: Vec<_> = (0..threads).map(spawn).collect();
        let ended = running.into_iter().map(|thread| thread.join());
        ended.map(|ended| ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).sum()
    })
}

/// Runs a negative control: returns whether `find` reports a violation for one of the seeds.
///
/// If `QUORATE_SHARE` is set, runs that many seeds instead, prints how many report one, and returns true.
pub fn any_seed_finds(mut seeds: Range<u64>, find: impl Fn(u64) -> Option<String>) -> bool {
    let finds = |seed| {
        let found = find(seed).inspect(|found| println!("found with seed {seed}: {found}"));
        found.is_some()
    };
    if let Some(share_of) = number_from("QUORATE_SHARE") {
        let found = (0..share_of).filter(|seed| finds(*seed)).count();
        let tried = seeds.end - seeds.start;
        println!("{found} of {share_of} seeds show it; {tried} are tried");
        return true;
    }
    seeds.any(finds)
}

/// Whether `test` panics with a message that contains `symptom`. Another panic, such as a timeout in the
/// setup, does not show that the test detects a planted bug.
pub fn fails_with(symptom: &str, test: impl FnOnce()) -> bool {
    let Err(panic) = catch_unwind(AssertUnwindSafe(test)) else {
        return false;
    };
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or_else(|| panic.downcast_ref::<&str>().copied());
    message.is_some_and(|message| message.contains(symptom))
}
