//! Random schedules of an eventual range, which compare the real store with a reference model. The real rules
//! must keep every invariant, and each planted bug must break one within 1,000 seeds.
//!
//! `QUORATE_SEEDS=100000` sets the number of seeds for runs without planted bugs.

pub mod exact;
pub mod random;
mod world;

use world::{PlantedBug, RunConfig, Simulation};

/// Default number of seeds for a run without planted bugs. `QUORATE_SEEDS` overrides it.
const SEEDS_DEFAULT: u64 = 300;
/// Number of seeds within which a planted bug must be detected.
const PLANTED_BUG_SEEDS: u64 = 1_000;

fn assert_passes(config: RunConfig) {
    for seed in quorate_seeds::seeds(SEEDS_DEFAULT) {
        if let Err(error) = Simulation::new(seed, config).run() {
            panic!("seed {seed}: {error}");
        }
    }
}

fn assert_detected(planted_bug: PlantedBug) {
    let config = RunConfig { planted_bug: Some(planted_bug), ..RunConfig::default() };
    let found = (0..PLANTED_BUG_SEEDS).any(|seed| Simulation::new(seed, config).run().is_err());
    assert!(found, "{planted_bug:?} went unnoticed in {PLANTED_BUG_SEEDS} seeds");
}

fn no_write_is_lost_or_resurrected() {
    assert_passes(RunConfig::default());
}

fn no_write_is_lost_or_resurrected_with_a_primary_offline() {
    assert_passes(RunConfig { one_offline: true, ..RunConfig::default() });
}

#[test]
fn detects_context_of_only_live_dots() {
    assert_detected(PlantedBug::LiveOnly);
}

#[test]
fn a_context_without_replaced_dots_beyond_base_is_found() {
    assert_detected(PlantedBug::Compact);
}

#[test]
fn a_clock_that_forgets_is_found() {
    assert_detected(PlantedBug::Forget);
}

#[test]
fn a_hint_deleted_after_any_primary_is_found() {
    assert_detected(PlantedBug::AnyPrimary);
}

#[test]
fn a_clock_filled_before_its_records_is_found() {
    assert_detected(PlantedBug::ClockFirst);
}

#[test]
fn a_clock_newer_than_its_records_is_found() {
    assert_detected(PlantedBug::ClockNewer);
}

#[test]
fn detects_empty_primary_with_its_old_id() {
    assert_detected(PlantedBug::Empty);
}

#[test]
fn a_context_of_maxima_is_found() {
    assert_detected(PlantedBug::Maxima);
}

quorate_seeds::seeded_tests!(
    no_write_is_lost_or_resurrected,
    no_write_is_lost_or_resurrected_with_a_primary_offline
);
