//! Seeds that once found a bug, each with a description. A seed's run changes when faults or workloads are
//! added, so each bug also has a step-by-step test in the crate that contained it.

use quorate_simulate::{Family, Options, Plan, RunHandle, Setting, run};

fn run_seed(seed: u64) {
    run_with(seed, &Options::default());
}

/// Runs a seed with the short flush interval that all engines used when it found its bug.
fn run_with_short_flush(seed: u64) {
    let flush = Setting::parse("flush-millis=300").unwrap_or_else(|problem| panic!("{problem}"));
    let options = Options {
        settings: vec![flush],
        ..Options::default()
    };
    run_with(seed, &options);
}

fn run_with(seed: u64, options: &Options) {
    let plan = Plan::from_seed(seed, options);
    let outcome = run(&plan, &RunHandle::new(false));
    assert!(outcome.problems.is_empty(), "{:?}", outcome.problems);
}

/// openraft stops a group whose log cannot be read. This went undetected, so the range lost the replica
/// until the process restarted (`raft/src/node/group_failure.rs`).
#[test]
fn node_stops_when_a_replica_fails() {
    run_with_short_flush(129);
}

/// A duplicate of a lost append was delivered after later appends, which a real connection never does. The
/// leader saw a follower acknowledge an entry and then report it missing.
#[test]
fn lost_message_is_not_delivered_after_later_ones() {
    run_with_short_flush(48);
}

/// A node whose clock was seconds behind permanently rejected a resumed watch, because its position
/// appeared to be in the future (`gateway/src/watch/stream.rs`).
#[test]
fn watch_resumes_on_a_node_with_a_lagging_clock() {
    run_with_short_flush(230);
}

/// A node with a corrupt disk spread data that only it had, after the other replicas had converged.
#[test]
fn corrupt_node_stays_down_after_healing() {
    run_seed(2_012);
    run_seed(2_315);
}

/// A put was applied, its response was lost, and its range split. No replica of its key could be queried
/// then, and the client got a definite failure (`gateway/src/routing/successors.rs`).
#[test]
fn put_applied_before_a_split_is_not_reported_as_failed() {
    let options = Options {
        family: Family::Topology,
        ..Options::default()
    };
    run_with(2_003, &options);
}
