//! Well-known replication bugs, planted one at a time. The random fault test must detect each.

use quorate_types::planted::Bug;

use crate::run::must_be_found;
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

fn found(storms: Storm, settings: &Settings, is_found: impl Fn(&str) -> bool) {
    must_be_found(SEEDS_MAX, settings, is_found, |world| storm(world, storms));
}

#[test]
fn a_hint_that_goes_once_any_primary_has_it_is_noticed() {
    let settings = Settings::with_planted(Bug::AnyPrimary.into());
    found(Storm::LOST_DISKS, &settings, is_lost);
}

#[test]
fn a_clock_that_comes_before_its_records_is_noticed() {
    let settings = Settings::with_planted(Bug::ClockFirst.into());
    found(Storm::ALL, &settings, is_lost);
}

#[test]
fn a_clock_that_is_newer_than_its_records_is_noticed() {
    let settings = Settings::with_planted(Bug::ClockNewer.into());
    found(Storm::BUSY, &settings, is_lost);
}

#[test]
fn a_primary_that_comes_back_empty_under_its_old_name_is_noticed() {
    let settings = Settings {
        rejoin_empty: true,
        ..Settings::default()
    };
    found(Storm::LOST_DISKS, &settings, |violation| {
        is_wrong(violation) || violation.contains("issued twice")
    });
}

#[test]
fn an_acknowledgement_before_the_sync_is_noticed() {
    let settings = Settings::with_planted(Bug::AcknowledgeBeforeSync.into());
    found(Storm::ALL, &settings, is_lost);
}
