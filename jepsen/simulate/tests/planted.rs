//! Planted bugs that only a simulation can trigger must be detected. Each search starts at the seed that
//! once exposed the bug, and continues with later seeds.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::time::Duration;

use quorate_simulate::{
    Family, Fault, Options, Plan, RunHandle, ScheduledFault, Setting, Workload, run,
};
use quorate_types::planted::{Bug, Bugs};

/// Maximum number of seeds to try per bug. The rarest bug appears in about one seed in fifty.
const SEEDS_MAX: u64 = 300;
const HOUR_MS: i64 = 3_600_000;

/// Runs seeds with a planted bug until one exposes it.
fn assert_detected(first: u64, family: Family, work: Workload, bug: Bug) {
    let options = Options {
        family,
        workloads: vec![work],
        planted: bug.into(),
        ..Options::default()
    };
    find_failing_seed(first, &options);
}

fn find_failing_seed(first: u64, options: &Options) {
    for seed in first..first + SEEDS_MAX {
        let outcome = run(&Plan::from_seed(seed, options), &RunHandle::new(false));
        if let Some(problem) = outcome.problems.first() {
            println!("seed {seed}: {problem}");
            return;
        }
    }
    panic!("bug not detected in {SEEDS_MAX} seeds starting at {first}");
}

/// The problems of three nodes that run the register workload with exactly these faults, all at once.
fn problems_with(faults: &[Fault], planted: Bugs) -> Vec<String> {
    let settings = ["keys=2", "pause-millis=20", "ranges=1", "liveness=0"];
    let options = Options {
        family: Family::Calm,
        nodes: Some(3),
        clients: Some(6),
        time: Some(Duration::from_secs(5)),
        workloads: vec![Workload::Registers],
        settings: settings.map(|text| Setting::parse(text).unwrap()).into(),
        planted,
        ..Options::default()
    };
    let scheduled = faults
        .iter()
        .enumerate()
        .map(|(number, fault)| ScheduledFault {
            number,
            at: Duration::from_millis(500),
            duration: Duration::from_secs(4),
            fault: *fault,
        });
    let plan = Plan {
        faults: scheduled.collect(),
        ..Plan::from_seed(0, &options)
    };
    run(&plan, &RunHandle::new(false)).problems
}

#[test]
fn ignoring_future_revisions_is_detected() {
    let faults = [0, 1, 2].map(|node| Fault::ClockSkew(node, HOUR_MS));
    let problems = problems_with(&faults, Bug::IgnoreFutureRevisions.into());
    assert!(
        problems.iter().any(|it| it.starts_with("corrected clocks")),
        "{problems:?}"
    );
    assert_eq!(problems_with(&faults, Bugs::default()), [""; 0]);
}

#[test]
fn single_lying_sync_is_detected() {
    assert_detected(26, Family::All, Workload::Registers, Bug::LyingSync);
}

/// An isolated leader whose clock is set back keeps trusting its lease.
#[test]
fn wall_clock_lease_is_detected() {
    let bug = Bugs::from(Bug::LeaseByWallClock);
    let faults = |node| [Fault::Isolate(node), Fault::ClockSkew(node, -HOUR_MS)];
    let has_stale_read = |node: &u64| {
        let problems = problems_with(&faults(*node), bug);
        println!("node {node}: {problems:?}");
        problems
            .iter()
            .any(|it| it.starts_with("receipt: staleness of 0 ms"))
    };
    let leader = (0..3)
        .find(has_stale_read)
        .expect("a stale linearizable read");
    // It takes both the bug and the wrong clock.
    assert_eq!(problems_with(&faults(leader), Bugs::default()), [""; 0]);
    assert_eq!(problems_with(&[Fault::Isolate(leader)], bug), [""; 0]);
}

#[test]
#[ignore = "slow: searches many seeds"]
fn hint_resurrecting_collected_value_is_detected() {
    assert_detected(78, Family::All, Workload::Siblings, Bug::ReviveCollected);
}

#[test]
fn reused_replica_number_is_detected() {
    assert_detected(
        0,
        Family::Topology,
        Workload::Registers,
        Bug::ReuseReplicaNumber,
    );
}

#[test]
#[ignore = "slow: searches many seeds"]
fn unreserved_compare_keys_are_detected() {
    // Two transactions must interleave their steps: use many clients and few keys, each in its own range.
    let settings = ["ranges=8", "keys=6", "pause-millis=10"];
    let options = Options {
        family: Family::Calm,
        clients: Some(16),
        time: Some(Duration::from_secs(2)),
        workloads: vec![Workload::Transactions],
        settings: settings.map(|text| Setting::parse(text).unwrap()).into(),
        planted: Bug::ReserveOnlyWrites.into(),
        ..Options::default()
    };
    find_failing_seed(72, &options);
}

#[test]
fn inconsistent_indexes_are_detected() {
    assert_detected(0, Family::All, Workload::Index, Bug::IndexAfterValue);
    assert_detected(0, Family::All, Workload::EventualIndex, Bug::TrustEntries);
    assert_detected(0, Family::All, Workload::Unique, Bug::IgnoreClaims);
}

#[test]
fn replacing_unseen_values_breaks_a_guarantee_of_levels() {
    let options = Options {
        family: Family::Levels,
        planted: Bug::TentativeAsPut.into(),
        ..Options::default()
    };
    find_failing_seed(0, &options);
}

/// Release 2 had this bug. It is too rare for the default sweep to find it reliably.
#[test]
#[ignore = "slow: searches many seeds"]
fn token_applied_to_another_range_is_detected() {
    assert_detected(181, Family::All, Workload::Tokens, Bug::TokenInAnyRange);
}

/// The simulator passed while release 2 had these bugs. Each seed is from the default sweep.
#[test]
#[ignore = "slow"]
fn default_seeds_detect_bugs_of_release_2() {
    for (seed, bug) in [
        (97, Bug::UnverifiedSnapshot),
        (152, Bug::TransferWithoutTimeout),
        (10, Bug::AbsorbWholeKeys),
        (16, Bug::DelayAsClockOffset),
        (41, Bug::LeaseDespiteWrongClock),
        (26, Bug::CounterExpiresInParts),
        (22, Bug::DefaultTtlForLeasedKeys),
        (3, Bug::DeleteAlwaysCounts),
        (37, Bug::EstimateIgnoresLosses),
        (1, Bug::NoCheckQuorum),
        (0, Bug::IgnoreStalledDisk),
        (8, Bug::ForwardToAnyProcess),
        (27, Bug::QuiescedAfterRestart),
    ] {
        let options = Options {
            planted: bug.into(),
            ..Options::default()
        };
        find_failing_seed(seed, &options);
    }
}
