//! Plants known bugs of mixed keyspaces one at a time. The randomized fault tests must detect each.

use quorate_types::planted::Bug;

use crate::mixed::run::assert_bug_detected;
use crate::mixed::storm::{Storm, storm};
use crate::mixed::world::Settings;

/// The ways in which the checks report a lost write.
const LOST_WRITE: [&str; 3] =
    ["was lost without being replaced", "is in the context but not returned", "without a cause"];

fn assert_detected(seeds: u64, bug: Bug, parameters: Storm) {
    let settings = Settings::with_bug(bug);
    assert_bug_detected(seeds, &settings, &LOST_WRITE, |world| storm(world, parameters));
}

#[test]
fn detects_trimming_rows_when_absorption_is_proposed() {
    assert_detected(100, Bug::TrimWhenProposed, Storm::ALL);
}

#[test]
fn detects_unseeded_row() {
    assert_detected(100, Bug::RowWithoutSeed, Storm::ALL);
}

#[test]
fn detects_clock_merge_ahead_of_the_log() {
    assert_detected(300, Bug::ClockWithoutLog, Storm::SINGLE_LINK);
}

#[test]
fn detects_base_advancing_before_its_keys() {
    assert_detected(100, Bug::BaseWhileFresh, Storm::BUSY);
}

#[test]
fn detects_snapshot_without_the_clock() {
    let settings = Settings::with_bug(Bug::SnapshotWithoutClock);
    assert_bug_detected(1_000, &settings, &["committed states differ"], |world| {
        storm(world, Storm::ALL)
    });
}
