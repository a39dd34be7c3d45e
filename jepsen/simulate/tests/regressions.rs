//! Seeds that once found a bug, each with a description. A seed's run changes when faults or workloads are
//! added, so each bug also has a step-by-step test in the crate that contained it.

use quorate_simulate::{Family, Options, Plan, Running, Setting, run};

fn play(seed: u64) {
    play_with(seed, &Options::default());
}

/// Runs a seed with the short flush interval that all engines used when it found its bug.
fn play_flushing_soon(seed: u64) {
    let flush = Setting::parse("flush-millis=300").unwrap_or_else(|problem| panic!("{problem}"));
    let options = Options {
        settings: vec![flush],
        ..Options::default()
    };
    play_with(seed, &options);
}

fn play_with(seed: u64, options: &Options) {
    let plan = Plan::of(seed, options);
    let outcome = run(&plan, &Running::new(false));
    assert!(outcome.problems.is_empty(), "{:?}", outcome.problems);
}

/// openraft stops a group whose log cannot be read. This went undetected, so the range lost the replica
/// until the process restarted (`raft/src/node/group_failure.rs`).
#[test]
fn a_node_whose_replica_has_ended_does_not_go_on_without_it() {
    play_flushing_soon(129);
}

/// A duplicate of a lost append was delivered after later appends, which a real connection never does. The
/// leader saw a follower acknowledge an entry and then report it missing.
#[test]
fn what_was_lost_does_not_come_behind_what_was_sent_later() {
    play_flushing_soon(48);
}

/// A node whose clock was seconds behind permanently rejected a resumed watch, because its position
/// appeared to be in the future (`gateway/src/watch/stream.rs`).
#[test]
fn a_watch_goes_on_at_a_node_whose_clock_is_behind() {
    play_flushing_soon(230);
}

/// A node with a corrupt disk spread data that only it had, after the other replicas had converged.
#[test]
fn a_damaged_node_stays_away_in_the_end() {
    play(2_012);
    play(2_315);
}

/// A put was applied, its response was lost, and its range split. No replica of its key could be queried
/// then, and the client got a definite failure (`gateway/src/routing/heirs.rs`).
#[test]
fn a_put_that_was_applied_before_a_split_is_not_denied() {
    let options = Options {
        family: Family::Topology,
        ..Options::default()
    };
    play_with(2_003, &options);
}
