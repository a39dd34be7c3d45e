//! Runs tests by seed. The seed determines the whole run.

use std::future::Future;
use std::sync::atomic::Ordering;

use quorate_seeds::{any_seed_finds, run_seeds, seeds};

use crate::world::{Settings, SharedWorld, World};

/// What one seed showed.
pub struct RunOutcome {
    pub responses: u64,
    pub violations: Vec<String>,
}

/// Runs one seed in simulated time.
pub fn run<Test>(
    seed: u64,
    settings: Settings,
    test: impl FnOnce(SharedWorld) -> Test,
) -> RunOutcome
where
    Test: Future<Output = ()>,
{
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.enable_all().start_paused(true);
    // Otherwise tokio wakes the tasks that wait for one value in an order that ignores the seed.
    #[cfg(tokio_unstable)]
    builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_be_bytes()));
    let runtime = builder.build().unwrap();
    runtime.block_on(async {
        let world = World::start(seed, settings).await;
        test(world.clone()).await;
        world.kill_all();
        RunOutcome {
            responses: world.responses.load(Ordering::Relaxed),
            violations: world.violations(),
        }
    })
}

/// Runs many seeds. None may show a violation, and together they must complete enough requests.
pub fn run_all<Test>(seeds_default: u64, settings: &Settings, test: impl Fn(SharedWorld) -> Test)
where
    Test: Future<Output = ()>,
{
    let selected = seeds(seeds_default);
    let seeds = selected.end - selected.start;
    let responses = run_seeds(selected, |seed| {
        let outcome = run(seed, settings.clone(), &test);
        assert!(outcome.violations.is_empty(), "seed {seed}: {:#?}", outcome.violations);
        outcome.responses
    });
    println!("{seeds} seeds, {responses} responses");
    assert!(responses >= seeds * 10, "too few requests to be meaningful: {responses}");
}

/// Runs seeds with a planted bug until one shows a violation that matches `is_found`. If
/// `QUORATE_SHARE` is set, runs that many seeds instead and prints how many show it.
pub fn assert_bug_detected<Test>(
    seeds: u64,
    settings: &Settings,
    is_found: impl Fn(&str) -> bool,
    test: impl Fn(SharedWorld) -> Test,
) where
    Test: Future<Output = ()>,
{
    let is_detected = any_seed_finds(0..seeds, |seed| {
        let outcome = run(seed, settings.clone(), &test);
        outcome.violations.into_iter().find(|v| is_found(v))
    });
    assert!(is_detected, "none of {seeds} seeds detected {settings:?}");
}
