//! Plants known bugs of mixed keyspaces one at a time. The randomized fault tests must detect each.

use quorate_types::planted::{Bug, Bugs};

use crate::mixed::run::assert_bug_detected;
use crate::mixed::storm::{Storm, storm};
use crate::mixed::world::Settings;

/// The ways in which the checks report a lost write.
const LOST_WRITE: [&str; 3] = [
    "was lost without being replaced",
    "is in the context but not returned",
    "without a cause",
];

fn assert_detected(seeds: u64, planted: Bugs, parameters: Storm) {
    let settings = Settings {
        planted,
        ..Settings::default()
    };
    assert_bug_detected(seeds, &settings, &LOST_WRITE, |world| {
        storm(world, parameters)
    });
}

#[test]
fn detects_trimming_rows_when_absorption_is_proposed() {
    let planted = Bug::TrimWhenProposed.into();
    assert_detected(100, planted, Storm::ALL);
}

#[test]
fn detects_unseeded_row() {
    let planted = Bug::RowWithoutSeed.into();
    assert_detected(100, planted, Storm::ALL);
}

#[test]
fn detects_clock_merge_ahead_of_the_log() {
    let planted = Bug::ClockWithoutLog.into();
    assert_detected(300, planted, Storm::SINGLE_LINK);
}

#[test]
fn detects_base_advancing_before_its_keys() {
    let planted = Bug::BaseWhileFresh.into();
    assert_detected(100, planted, Storm::BUSY);
}

#[test]
fn detects_snapshot_without_the_clock() {
    let planted = Bug::SnapshotWithoutClock.into();
    let settings = Settings {
        planted,
        ..Settings::default()
    };
    assert_bug_detected(1_000, &settings, &["committed states differ"], |world| {
        storm(world, Storm::ALL)
    });
}
