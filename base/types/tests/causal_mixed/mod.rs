//! Random schedules of a `mixed` range, which compare the real committed state and overlay with a reference
//! model over explicit sets. The real rules must keep every invariant, and each planted bug must break one
//! within 500 seeds. A third of the schedules use plain values, a third use expiring last-write-wins values
//! under clock skew, and a third use counters. Half of all schedules close incarnations.
//!
//! `QUORATE_SEEDS=100000` sets the number of schedules of each kind without planted bugs.

mod config;
mod log_writes;
mod oracle;
mod primary;
mod scripts;
mod sizes;
mod table;
mod world;

use crate::causal_model::{exact, random};
use config::{PlantedBug, RunConfig, ValueKind};
use world::Simulation;

/// Default number of seeds for a run without planted bugs. `QUORATE_SEEDS` overrides it.
const SEEDS_DEFAULT: u64 = 200;
/// Number of seeds within which a planted bug must be detected.
const PLANTED_BUG_SEEDS: u64 = 500;

/// Runs schedules with this kind of value. Every other one closes incarnations.
fn assert_passes(kind: ValueKind) {
    for seed in quorate_seeds::seeds(SEEDS_DEFAULT) {
        let config = RunConfig { planted_bug: None, closes: seed % 2 == 1, kind };
        if let Err(error) = Simulation::new(seed, config).run() {
            panic!(
                "{error}\nreplay: QUORATE_SEED={seed} QUORATE_SEEDS=1 cargo test --workspace --test types causal_mixed::"
            );
        }
    }
}

fn assert_detected(planted_bug: PlantedBug) {
    assert_detected_in(planted_bug.run_config());
}

fn assert_detected_in(config: RunConfig) {
    let mut runs = (0..PLANTED_BUG_SEEDS).map(|seed| (seed, Simulation::new(seed, config).run()));
    let found = runs.find_map(|(seed, run)| Some((seed, run.err()?)));
    assert!(found.is_some(), "{config:?} went unnoticed in {PLANTED_BUG_SEEDS} seeds");
}

fn no_write_is_lost_or_resurrected() {
    assert_passes(ValueKind::Values);
}

fn no_write_is_lost_or_resurrected_with_expiry_and_clock_skew() {
    assert_passes(ValueKind::Timed);
}

fn every_increment_counts_once() {
    assert_passes(ValueKind::Counters);
}

#[test]
fn a_strong_write_that_replaces_what_a_replica_holds_is_found() {
    assert_detected(PlantedBug::Unseen);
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
fn a_committed_clock_that_forgets_is_found() {
    assert_detected(PlantedBug::Forget);
}

#[test]
fn an_overlay_dropped_when_absorption_is_proposed_is_found() {
    assert_detected(PlantedBug::Trim);
}

#[test]
fn a_snapshot_that_wipes_the_overlay_is_found() {
    assert_detected(PlantedBug::Wipe);
}

#[test]
fn a_strong_retry_that_is_applied_again_is_found() {
    assert_detected(PlantedBug::Repeat);
}

#[test]
fn a_ladder_whose_strong_attempt_is_a_put_is_found() {
    assert_detected(PlantedBug::BlindLadder);
}

#[test]
fn detects_base_newer_than_its_records() {
    assert_detected(PlantedBug::ClockNewer);
}

#[test]
fn a_context_of_maxima_is_found() {
    assert_detected(PlantedBug::Maxima);
}

#[test]
fn a_ladder_with_two_dots_is_found() {
    assert_detected(PlantedBug::TwoDots);
}

#[test]
fn a_retry_with_a_new_dot_is_found() {
    assert_detected(PlantedBug::NewDot);
}

#[test]
fn a_snapshot_without_the_clock_is_found() {
    assert_detected(PlantedBug::SnapshotWithoutClock);
}

#[test]
fn detects_close_before_the_last_repair() {
    assert_detected(PlantedBug::CloseEarly);
}

#[test]
fn detects_close_before_absorption() {
    assert_detected(PlantedBug::CloseUnabsorbed);
}

#[test]
fn detects_close_without_a_log_entry() {
    assert_detected(PlantedBug::CloseUncommitted);
}

#[test]
fn detects_unseeded_row() {
    assert_detected(PlantedBug::NoSeed);
}

#[test]
fn a_clock_merged_before_the_logs_state_is_on_disk_is_found() {
    assert_detected(PlantedBug::MergeBeforeFlush);
}

#[test]
fn a_row_dropped_before_the_logs_state_is_on_disk_is_found() {
    assert_detected(PlantedBug::TrimBeforeFlush);
}

#[test]
fn an_absent_row_that_claims_the_clock_is_found() {
    assert_detected(PlantedBug::AbsentClaims);
}

#[test]
fn detects_dirty_keys_lost_on_restart() {
    assert_detected(PlantedBug::ForgetDirtyKeys);
}

#[test]
fn a_base_before_the_last_fresh_key_is_found() {
    assert_detected(PlantedBug::BaseTooEarly);
}

/// Checks that a bug in plain values is also detected with counters.
fn assert_detected_in_counters(planted_bug: PlantedBug) {
    assert_detected_in(RunConfig { kind: ValueKind::Counters, ..planted_bug.run_config() });
}

#[test]
fn an_increment_retried_with_a_new_dot_is_found() {
    assert_detected_in_counters(PlantedBug::NewDot);
}

#[test]
fn a_ladder_of_an_increment_with_two_dots_is_found() {
    assert_detected_in_counters(PlantedBug::TwoDots);
}

#[test]
fn a_fold_of_others_amounts_is_found() {
    assert_detected(PlantedBug::FoldOthers);
}

#[test]
fn detects_fold_without_context() {
    assert_detected(PlantedBug::FoldWithoutContext);
}

#[test]
fn a_fold_that_forgets_what_was_folded_before_is_found() {
    assert_detected(PlantedBug::FoldForgets);
}

#[test]
fn an_expiry_of_all_values_of_a_key_is_found() {
    assert_detected(PlantedBug::ExpireAll);
}

#[test]
fn an_expiry_that_is_forgotten_is_found() {
    assert_detected(PlantedBug::ExpireForgets);
}

#[test]
fn an_expiry_before_its_time_is_found() {
    assert_detected(PlantedBug::ExpireEarly);
}

#[test]
fn detects_log_that_drops_siblings() {
    assert_detected(PlantedBug::LatestOnly);
}

quorate_seeds::seeded_tests!(
    no_write_is_lost_or_resurrected,
    no_write_is_lost_or_resurrected_with_expiry_and_clock_skew,
    every_increment_counts_once
);
