//! Simulates whole clusters for a few seeds, and checks that a seed determines the entire run.
//!
//! `QUORATE_SEEDS` sets the number of seeds, and `QUORATE_SEED` the first one.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::time::Duration;

use quorate_seeds::seeds;
use quorate_simulate::{
    Family, Fault, Options, Outcome, Plan, RunHandle, ScheduledFault, Setting, Situations,
    Workload, run,
};

fn run_seed(seed: u64, options: &Options) -> Outcome {
    let plan = Plan::from_seed(seed, options);
    run(&plan, &RunHandle::new(false))
}

fn check_seeds(family: Family) {
    let options = Options { family, ..Options::default() };
    let mut failed = Vec::new();
    for seed in seeds(3) {
        let started = std::time::Instant::now();
        let outcome = run_seed(seed, &options);
        println!("seed {seed}: {:?} in {:?}", outcome.stats, started.elapsed());
        if !outcome.problems.is_empty() {
            println!("seed {seed} failed: {:#?}", outcome.problems);
            failed.push(seed);
        }
    }
    assert!(
        failed.is_empty(),
        "seeds {failed:?} fail; `quorate simulate --scenario {} --seeds N` replays one",
        family.name()
    );
}

fn seeds_find_no_violations() {
    check_seeds(Family::All);
}

fn levels_combine_as_documented() {
    check_seeds(Family::Levels);
}

fn members_survive_accidents() {
    check_seeds(Family::Accidents);
}

#[test]
#[ignore = "extended"]
fn runs_are_deterministic() {
    for seed in seeds(1) {
        let once = run_seed(seed, &Options::default());
        let again = run_seed(seed, &Options::default());
        assert_eq!(once.hash, again.hash, "seed {seed}: {:?}, {:?}", once.stats, again.stats);
    }
}

/// A new leader waits out a read lease by the slowest clock that it knows, so a jump of its own is harmless.
#[test]
#[ignore = "slow: several seeds"]
fn lease_reads_stay_linearizable_when_clocks_jump_past_the_bound() {
    // Liveness is not checked, because a node rejects requests while its clock is wrong.
    let settings = ["lease-bound-millis=200", "clock-error-millis=2500", "liveness=0", "ranges=1"];
    let parse = |text| Setting::parse(text).unwrap_or_else(|problem| panic!("{problem}"));
    let options = Options {
        family: Family::Regions,
        workloads: vec![Workload::Registers],
        settings: settings.map(parse).into(),
        ..Options::default()
    };
    let mut reached = Situations::default();
    for seed in 0..4 {
        let outcome = run_seed(seed, &options);
        assert_eq!(outcome.problems, [""; 0], "seed {seed}");
        reached.merge(&outcome.stats.situations);
    }
    assert!(reached.probes().any(|(name, runs)| name == "raft: read served by lease" && runs > 0));
}

#[test]
fn a_run_reports_the_probes_that_it_reached() {
    let (time, workloads) = (Duration::from_secs(5), vec![Workload::Registers]);
    let calm = Options { family: Family::Calm, nodes: Some(3), workloads, ..Options::default() };
    let stall =
        ScheduledFault { number: 0, at: time / 10, duration: time, fault: Fault::StallDisk(0) };
    for (faults, runs) in [(vec![stall], 1), (Vec::new(), 0)] {
        let plan = Plan { faults, time, ..Plan::from_seed(0, &calm) };
        let reached = run(&plan, &RunHandle::new(false)).stats.situations;
        assert!(reached.probes().any(|it| it == ("disk: stalled", runs)), "not {runs} runs");
    }
}

#[test]
#[ignore = "extended"]
fn watchers_outlast_the_history() {
    let options = Options {
        family: Family::Calm,
        nodes: Some(3),
        clients: Some(4),
        time: Some(Duration::from_secs(340)),
        workloads: vec![Workload::Watches],
        settings: vec![Setting::parse("pause-millis=20000").unwrap()],
        ..Options::default()
    };
    assert_eq!(run_seed(0, &options).problems, [""; 0]);
}

/// A restored node that is cut off dropped its surplus hints, and with them the writes that only it had.
#[test]
fn an_old_copy_hands_off_more_writes_than_spare_hints_hold() {
    let settings = vec![Setting::parse("spare-hint-bytes=0").unwrap()];
    let options = Options { family: Family::Accidents, settings, ..Options::default() };
    let is_cut_off = |(name, count)| name == "restored snapshot served while cut off" && count > 0;
    let mut outcomes = (4..40).map(|seed| run_seed(seed, &options));
    let outcome = outcomes.find(|it| it.stats.situations.counts().any(is_cut_off)).unwrap();
    assert_eq!(outcome.problems, [""; 0]);
}

quorate_seeds::seeded_tests!(
    seeds_find_no_violations,
    levels_combine_as_documented,
    members_survive_accidents
);
