//! Runs tests by seed. The seed determines the whole run.

use std::future::Future;
use std::sync::atomic::Ordering;

use quorate_seeds::{any_seed_finds, run_seeds, seeds};

use crate::world::{Settings, Shared, World};

/// What one seed showed.
pub struct Shown {
    pub answered: u64,
    pub violations: Vec<String>,
}

/// Runs one seed in simulated time.
pub fn run<Test>(seed: u64, settings: Settings, test: impl FnOnce(Shared) -> Test) -> Shown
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
        world.end_all();
        Shown {
            answered: world.answered.load(Ordering::Relaxed),
            violations: world.violations(),
        }
    })
}

/// Runs many seeds. None may show a violation, and together they must complete enough requests.
pub fn run_all<Test>(
    name: &str,
    seeds_default: u64,
    settings: &Settings,
    test: impl Fn(Shared) -> Test,
) where
    Test: Future<Output = ()>,
{
    let selected = seeds(seeds_default);
    let seeds = selected.end - selected.start;
    let arguments = format!("-p quorate-eventual --test simulation {name}");
    let answered = run_seeds(selected, &arguments, |seed| {
        let shown = run(seed, settings.clone(), &test);
        assert!(
            shown.violations.is_empty(),
            "seed {seed}: {:#?}",
            shown.violations
        );
        shown.answered
    });
    println!("{seeds} seeds, {answered} responses");
    assert!(
        answered >= seeds * 10,
        "{name} completed too few requests to be meaningful: {answered}"
    );
}

/// Runs seeds with a planted bug until one shows a violation that matches `is_found`. If
/// `QUORATE_SHARE` is set, runs that many seeds instead and prints how many show it.
pub fn must_be_found<Test>(
    seeds: u64,
    settings: &Settings,
    is_found: impl Fn(&str) -> bool,
    test: impl Fn(Shared) -> Test,
) where
    Test: Future<Output = ()>,
{
    let is_noticed = any_seed_finds(0..seeds, |seed| {
        let shown = run(seed, settings.clone(), &test);
        shown.violations.into_iter().find(|v| is_found(v))
    });
    assert!(is_noticed, "none of {seeds} seeds detected {settings:?}");
}
