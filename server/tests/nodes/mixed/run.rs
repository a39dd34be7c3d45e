//! Seeded test runners. The seed determines the whole run.

use std::sync::atomic::Ordering;

use quorate_seeds::{any_seed_finds, seeds};
use quorate_simulate::{record_panics, seeded_runtime, take_panics};

use crate::mixed::world::{Settings, SharedCluster, TestCluster};

/// Number of seeds of a randomized test in a sweep.
const SEEDS: u64 = 3;

/// The result of one seed.
pub struct RunResult {
    pub responses: u64,
    pub violations: Vec<String>,
}

/// Runs one seed in simulated time.
pub fn run<Test: Future<Output = ()>>(
    seed: u64,
    settings: Settings,
    test: impl FnOnce(SharedCluster) -> Test,
) -> RunResult {
    record_panics();
    let runtime = seeded_runtime(seed);
    runtime.block_on(async {
        let world = TestCluster::start(seed, settings).await;
        test(world.clone()).await;
        world.stop_all();
        RunResult {
            responses: world.responses.load(Ordering::Relaxed),
            violations: [take_panics(), world.violations()].concat(),
        }
    })
}

/// Runs one seed that must show no violation. Returns the number of responses.
pub fn assert_no_violations<Test: Future<Output = ()>>(
    seed: u64,
    settings: Settings,
    test: impl FnOnce(SharedCluster) -> Test,
) -> u64 {
    let result = run(seed, settings, test);
    assert_eq!(result.violations, Vec::<String>::new(), "seed {seed}");
    result.responses
}

/// Runs many seeds. None may show a violation, and together they must complete enough requests.
pub fn run_seeds<Test: Future<Output = ()>>(
    settings: &Settings,
    test: impl Fn(SharedCluster) -> Test,
) {
    let seeds = seeds(SEEDS);
    let run_seed = |seed| assert_no_violations(seed, settings.clone(), &test);
    let responses = quorate_seeds::run_seeds(seeds.clone(), run_seed);
    let is_enough = responses >= (seeds.end - seeds.start) * 10;
    assert!(is_enough, "too few responses to be meaningful: {responses}");
}

/// Runs seeds with a planted bug until one reports a violation that contains one of `symptoms`. If
/// `QUORATE_SHARE` is set, runs that many seeds to completion and prints how many detect the bug.
pub fn assert_bug_detected<Test: Future<Output = ()>>(
    seeds_max: u64,
    settings: &Settings,
    symptoms: &[&str],
    test: impl Fn(SharedCluster) -> Test,
) {
    let is_symptom = |found: &String| symptoms.iter().any(|it| found.contains(it));
    let is_detected = any_seed_finds(0..seeds_max, |seed| {
        let result = run(seed, settings.clone(), &test);
        result.violations.into_iter().find(is_symptom)
    });
    assert!(is_detected, "no seed shows {symptoms:?}: {settings:?}");
}
