//! Simulates whole clusters for a few seeds, and checks that a seed determines the entire run.
//!
//! `QUORATE_SEEDS` sets the number of seeds, and `QUORATE_SEED` the first one.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use quorate_seeds::seeds;
use quorate_simulate::{Family, Options, Outcome, Plan, RunHandle, run};

fn run_seed(seed: u64, options: &Options) -> Outcome {
    let plan = Plan::from_seed(seed, options);
    run(&plan, &RunHandle::new(false))
}

fn sweep(family: Family) {
    let options = Options {
        family,
        ..Options::default()
    };
    let mut failed = Vec::new();
    for seed in seeds(3) {
        let started = std::time::Instant::now();
        let outcome = run_seed(seed, &options);
        println!(
            "seed {seed}: {:?} in {:?}",
            outcome.stats,
            started.elapsed()
        );
        if !outcome.problems.is_empty() {
            println!("seed {seed} failed: {:#?}", outcome.problems);
            failed.push(seed);
        }
    }
    assert!(
        failed.is_empty(),
        "seeds {failed:?} fail; `quorate simulate --scenario {} --seeds N` replays one",
        family.name()
    );
}

#[test]
fn seeds_find_no_violations() {
    sweep(Family::All);
}

#[test]
fn levels_combine_as_documented() {
    sweep(Family::Levels);
}

#[test]
fn runs_are_deterministic() {
    for seed in seeds(1) {
        let once = run_seed(seed, &Options::default());
        let again = run_seed(seed, &Options::default());
        assert_eq!(
            once.hash, again.hash,
            "seed {seed}: {:?}, {:?}",
            once.stats, again.stats
        );
    }
}
