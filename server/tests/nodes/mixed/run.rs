//! Seeded test runners. The seed determines the whole run.

use std::sync::atomic::Ordering;

use quorate_seeds::number_from;
use quorate_simulate::{record_panics, seeded_runtime, take_panics};

use crate::mixed::world::{Settings, SharedCluster, TestCluster};

/// The result of one seed.
pub struct RunResult {
    pub responses: u64,
    pub violations: Vec<String>,
}

/// Runs one seed in simulated time.
pub fn run<Test>(
    seed: u64,
    settings: Settings,
    test: impl FnOnce(SharedCluster) -> Test,
) -> RunResult
where
    Test: Future<Output = ()>,
{
    record_panics();
    let runtime = seeded_runtime(seed);
    runtime.block_on(async {
        let world = TestCluster::start(seed, settings).await;
        test(world.clone()).await;
        for line in std::mem::take(&mut world.ledger.lock().trace) {
            println!("{line}");
        }
        world.stop_all();
        RunResult {
            responses: world.responses.load(Ordering::Relaxed),
            violations: [take_panics(), world.violations()].concat(),
        }
    })
}

/// Runs one seed that must show no violation: a scenario, or a seed that once failed.
pub fn assert_no_violations<Test>(
    seed: u64,
    settings: Settings,
    test: impl FnOnce(SharedCluster) -> Test,
) where
    Test: Future<Output = ()>,
{
    let result = run(seed, settings, test);
    assert_eq!(result.violations, Vec::<String>::new(), "seed {seed}");
}

/// Runs many seeds. None may show a violation, and together they must complete enough requests.
pub fn run_seeds<Test>(
    name: &str,
    seeds_default: u64,
    settings: &Settings,
    test: impl Fn(SharedCluster) -> Test,
) where
    Test: Future<Output = ()>,
{
    let seeds = number_from("QUORATE_SEEDS").unwrap_or(seeds_default);
    let first = number_from("QUORATE_SEED").unwrap_or(0);
    let (mut responses, mut failed) = (0, Vec::new());
    for seed in first..first + seeds {
        println!(
            "seed {seed}; replay: QUORATE_SEED={seed} \
             QUORATE_SEEDS=1 cargo test -p quorate-server --test nodes {name}"
        );
        let result = run(seed, settings.clone(), &test);
        if !result.violations.is_empty() {
            println!("seed {seed} failed: {:#?}", result.violations);
            failed.push(seed);
        }
        responses += result.responses;
    }
    println!("{seeds} seeds, {responses} responses");
    assert!(failed.is_empty(), "{name} fails with seeds {failed:?}");
    assert!(
        responses >= seeds * 10,
        "too few responses for {name} to be meaningful: {responses}"
    );
}

/// Runs seeds with a planted bug until one reports a violation that contains one of `symptoms`. If
/// `QUORATE_SHARE` is set, runs that many seeds to completion and prints how many detect the bug.
pub fn assert_bug_detected<Test>(
    seeds: u64,
    settings: &Settings,
    symptoms: &[&str],
    test: impl Fn(SharedCluster) -> Test,
) where
    Test: Future<Output = ()>,
{
    let first_violation = |seed: u64| {
        let result = run(seed, settings.clone(), &test);
        let is_symptom = |found: &String| symptoms.iter().any(|it| found.contains(it));
        let found = result.violations.into_iter().find(is_symptom)?;
        println!("found with seed {seed}: {found}");
        Some(found)
    };
    if let Some(sample_size) = number_from("QUORATE_SHARE") {
        let found = (0..sample_size).filter_map(&first_violation).count();
        return println!("{found} of {sample_size} seeds detect it; {seeds} are tried");
    }
    let seeds = number_from("QUORATE_SEEDS").unwrap_or(seeds);
    let first = number_from("QUORATE_SEED").unwrap_or(0);
    let is_detected = (first..first + seeds).any(|seed| first_violation(seed).is_some());
    assert!(
        is_detected,
        "no {symptoms:?} in {seeds} seeds: {settings:?}"
    );
}
