//! Plants known bugs of mixed keyspaces one at a time. The randomized fault tests must detect each.

use quorate_types::planted::{Bug, Bugs};

use crate::mixed::run::must_be_found;
use crate::mixed::storm::{Storm, storm};
use crate::mixed::world::Settings;

fn must_notice(seeds: u64, planted: Bugs, what: Storm) {
    let settings = Settings {
        planted,
        ..Settings::default()
    };
    must_be_found(seeds, &settings, |world| storm(world, what));
}

#[test]
fn rows_that_go_when_absorption_is_proposed_are_noticed() {
    let planted = Bug::TrimWhenProposed.into();
    must_notice(100, planted, Storm::ALL);
}

#[test]
fn a_row_without_its_seed_is_noticed() {
    let planted = Bug::RowWithoutSeed.into();
    must_notice(100, planted, Storm::ALL);
}

#[test]
fn a_clock_that_does_not_wait_for_the_log_is_noticed() {
    let planted = Bug::ClockWithoutLog.into();
    must_notice(300, planted, Storm::APART);
}

#[test]
fn a_base_before_its_keys_is_noticed() {
    let planted = Bug::BaseWhileFresh.into();
    must_notice(100, planted, Storm::BUSY);
}

#[test]
fn a_snapshot_without_the_clock_is_noticed() {
    let planted = Bug::SnapshotWithoutClock.into();
    let settings = Settings {
        planted,
        ..Settings::default()
    };
    must_be_found(1_000, &settings, |world| storm(world, Storm::ALL));
}
