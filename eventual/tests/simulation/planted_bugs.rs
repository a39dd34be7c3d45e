//! Well-known replication bugs, planted one at a time. The random fault test must detect each.

use quorate_types::planted::Bug;

use crate::run::assert_bug_detected;
use crate::storm::{Storm, storm};
use crate::world::Settings;

/// Each bug is detected within this many seeds. The rarest shows in three seeds per thousand.
const SEEDS_MAX: u64 = 5_000;

fn is_lost(violation: &str) -> bool {
    violation.contains("is lost")
}

fn is_wrong(violation: &str) -> bool {
    is_lost(violation) || violation.contains("came back") || violation.contains("along with")
}

fn assert_detected(storms: Storm, settings: &Settings, is_found: impl Fn(&str) -> bool) {
    assert_bug_detected(SEEDS_MAX, settings, is_found, |world| storm(world, storms));
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_deleting_a_hint_after_one_delivery() {
    let settings = Settings::with_planted(Bug::AnyPrimary.into());
    assert_detected(Storm::LOST_DISKS, &settings, is_lost);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_merging_a_clock_before_its_records() {
    let settings = Settings::with_planted(Bug::ClockFirst.into());
    assert_detected(Storm::ALL, &settings, is_lost);
}

#[test]
#[ignore = "slow: searches many seeds"]
fn detects_a_clock_newer_than_its_records() {
    let settings = Settings::with_planted(Bug::ClockNewer.into());
    assert_detected(Storm::BUSY, &settings, is_lost);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_an_empty_primary_rejoining_with_its_old_id() {
    let settings = Settings { rejoin_empty: true, ..Settings::default() };
    assert_detected(Storm::LOST_DISKS, &settings, |violation| {
        is_wrong(violation) || violation.contains("issued twice")
    });
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_an_ack_before_the_sync() {
    let settings = Settings::with_planted(Bug::AcknowledgeBeforeSync.into());
    assert_detected(Storm::ALL, &settings, is_lost);
}
