//! Planted bugs that only a simulation can trigger must be detected. Each search starts at the seed that
//! once exposed the bug, and continues with later seeds.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::time::Duration;

use quorate_simulate::{Family, Options, Plan, Running, Setting, Work, run};
use quorate_types::planted::Bug;

/// Maximum number of seeds to try per bug. The rarest bug appears in about one seed in fifty.
const SEEDS_MAX: u64 = 300;

/// Runs seeds with a planted bug until one exposes it.
fn must_be_noticed(first: u64, family: Family, work: Work, bug: Bug) {
    let options = Options {
        family,
        work: vec![work],
        planted: bug.into(),
        ..Options::default()
    };
    hunt(first, &options);
}

fn hunt(first: u64, options: &Options) {
    for seed in first..first + SEEDS_MAX {
        let outcome = run(&Plan::of(seed, options), &Running::new(false));
        if let Some(problem) = outcome.problems.first() {
            println!("seed {seed}: {problem}");
            return;
        }
    }
    panic!("bug not detected in {SEEDS_MAX} seeds starting at {first}");
}

#[test]
fn a_sync_that_lies_once_is_noticed() {
    must_be_noticed(20, Family::All, Work::Registers, Bug::LyingSync);
}

#[test]
fn a_lease_by_a_clock_that_jumps_is_noticed() {
    must_be_noticed(3, Family::All, Work::Registers, Bug::LeaseByWallClock);
}

#[test]
fn a_hint_that_brings_back_what_was_collected_is_noticed() {
    must_be_noticed(10, Family::All, Work::Siblings, Bug::ReviveCollected);
}

#[test]
fn a_replica_that_comes_back_under_its_old_number_is_noticed() {
    must_be_noticed(0, Family::Topology, Work::Registers, Bug::NumberAgain);
}

#[test]
fn keys_that_are_compared_and_not_reserved_are_noticed() {
    // Two transactions must interleave their steps: use many clients and few keys, each in its own range.
    let settings = ["ranges=8", "keys=6", "pause-millis=10"];
    let options = Options {
        family: Family::Calm,
        clients: Some(16),
        time: Some(Duration::from_secs(2)),
        work: vec![Work::Transactions],
        settings: settings.map(|text| Setting::parse(text).unwrap()).into(),
        planted: Bug::ReserveOnlyWrites.into(),
        ..Options::default()
    };
    hunt(44, &options);
}

#[test]
fn reads_by_a_lease_go_wrong_where_clocks_are_beyond_its_bound() {
    let settings = ["lease-bound-millis=200", "clock-error-millis=2000"];
    let options = Options {
        family: Family::Regions,
        work: vec![Work::Registers],
        settings: settings.map(|text| Setting::parse(text).unwrap()).into(),
        ..Options::default()
    };
    hunt(0, &options);
}

#[test]
fn indexes_that_do_not_agree_with_their_values_are_noticed() {
    must_be_noticed(0, Family::All, Work::Index, Bug::IndexAfterValue);
    must_be_noticed(0, Family::All, Work::EventualIndex, Bug::TrustEntries);
    must_be_noticed(0, Family::All, Work::Unique, Bug::IgnoreClaims);
}
