//! Simulates whole clusters for a few seeds, and checks that a seed determines the entire run.
//!
//! `QUORATE_SEEDS` sets the number of seeds, and `QUORATE_SEED` the first one.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use quorate_seeds::seeds;
use quorate_simulate::{Options, Outcome, Plan, Running, run};

fn played(seed: u64, options: &Options) -> Outcome {
    let plan = Plan::of(seed, options);
    run(&plan, &Running::new(false))
}

#[test]
fn no_seed_finds_anything_wrong() {
    let mut failed = Vec::new();
    for seed in seeds(12) {
        let begun = std::time::Instant::now();
        let outcome = played(seed, &Options::default());
        println!("seed {seed}: {:?} in {:?}", outcome.spent, begun.elapsed());
        if !outcome.problems.is_empty() {
            println!("seed {seed} failed: {:#?}", outcome.problems);
            failed.push(seed);
        }
    }
    assert!(
        failed.is_empty(),
        "seeds {failed:?} fail; `quorate simulate --seeds N` replays one"
    );
}

#[test]
fn a_seed_decides_the_whole_course() {
    for seed in seeds(4) {
        let once = played(seed, &Options::default());
        let again = played(seed, &Options::default());
        assert_eq!(
            once.hash, again.hash,
            "seed {seed}: {:?}, {:?}",
            once.spent, again.spent
        );
    }
}
