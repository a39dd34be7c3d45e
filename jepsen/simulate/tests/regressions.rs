//! Seeds that once found a bug, each with a description. A seed's run changes when faults or workloads are
//! added, so each bug also has a step-by-step test in the crate that contained it.

use quorate_simulate::{Family, Options, Plan, RunHandle, Setting, Workload, run};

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

/// The same, if the range of that position had split.
#[test]
fn watch_resumes_after_a_split_on_a_node_with_a_lagging_clock() {
    run_seed(903_772);
}

/// A node with a corrupt disk spread data that only it had, after the other replicas had converged.
#[test]
fn corrupt_node_stays_down_after_healing() {
    run_seed(2_012);
    run_seed(2_315);
}

/// A put was applied, its response was lost, and its range split. No replica of its key could be queried
/// then, and the client got a definite failure (`gateway/src/operations/retries.rs`).
#[test]
fn put_applied_before_a_split_is_not_reported_as_failed() {
    let options = Options {
        family: Family::Topology,
        ..Options::default()
    };
    run_with(2_003, &options);
}

/// A replica that was still being filled measured another replica of a cache, and then did not check again
/// until its own data changed (`gateway/src/background/eviction.rs`).
#[test]
fn cache_shrinks_while_its_first_replica_is_being_filled() {
    let settings = [
        "ranges=1",
        "pause-millis=150",
        "value-bytes=100",
        "refused-connections=0",
        "redelivery=0",
    ];
    let parse = |text| Setting::parse(text).unwrap_or_else(|problem| panic!("{problem}"));
    let options = Options {
        clients: Some(4),
        execution_seed: Some(1),
        settings: settings.map(parse).into(),
        ..Options::default()
    };
    run_with(1_983, &options);
}

/// A range moved away from a node and back. The node's eventual store still had its clock, but its new Raft
/// replica had no values yet, so a repair deleted a committed value (`gateway/src/eventual/raft_adapter.rs`).
#[test]
fn range_that_returns_to_a_node_keeps_its_values() {
    run_seed(400_185);
}

/// A node learned of a split while it was starting, after it had deleted leftover replicas. It then failed to
/// open a successor next to its parent (`raft/src/node/reconcile.rs`).
#[test]
fn node_starts_although_the_catalog_changes_meanwhile() {
    run_seed(400_399);
}

/// A deposed leader's ReadIndex round waited for its timeout, and later reads waited for that round
/// (`raft/src/group/read_index.rs`).
#[test]
fn read_round_ends_when_its_leader_is_deposed() {
    run_seed(400_449);
}

/// A write went to a neighbour with a stalled disk and full memory, although a relay led to a healthy replica
/// (`gateway/src/routing/coordinator_choice.rs`).
#[test]
fn write_prefers_a_relayed_replica_to_a_stalled_one() {
    run_seed(500_106);
}

/// An initial replica restarted while it was leaving, and no longer counted as filled. With another replica
/// down, its replacement could not be filled (`gateway/src/eventual/raft_adapter.rs`).
#[test]
fn leaving_replica_stays_filled_after_a_restart() {
    run_seed(400_462);
}

/// A paused node received the end of a range together with a catalog in which both successors had split
/// again. It created their tables, which then blocked the current ranges (`raft/src/node/reconcile.rs`).
#[test]
fn node_that_reaches_a_split_late_opens_the_current_ranges() {
    run_seed(810_082);
}

/// The first leader of a keyspace failed before it had committed the quota, and the next one accepted writes
/// without it (`raft/src/group/new_quotas.rs`).
#[test]
fn quota_applies_to_the_first_writes_of_a_new_leader() {
    run_seed(904_720);
}

/// A new leader waits out a read lease by the slowest clock that it knows, so a jump of its own is harmless.
#[test]
#[ignore = "slow: several seeds"]
fn lease_reads_stay_linearizable_when_clocks_jump_past_the_bound() {
    // Liveness is not checked, because a node rejects requests while its clock is wrong.
    let settings = [
        "lease-bound-millis=200",
        "clock-error-millis=2500",
        "liveness=0",
        "ranges=1",
    ];
    let parse = |text| Setting::parse(text).unwrap_or_else(|problem| panic!("{problem}"));
    let options = Options {
        family: Family::Regions,
        workloads: vec![Workload::Registers],
        settings: settings.map(parse).into(),
        ..Options::default()
    };
    for seed in 0..4 {
        run_with(seed, &options);
    }
}

/// The liveness check required service from a node that had no majority to admit it.
#[test]
fn joining_node_owes_no_service() {
    let options = Options {
        family: Family::Topology,
        workloads: vec![Workload::Registers],
        ..Options::default()
    };
    run_with(92, &options);
}

/// A leader with a slow clock took a term at an earlier revision than another range had released it
/// (`gateway/src/strong/unique.rs`).
#[test]
fn unique_index_holds_in_every_snapshot_under_clock_skew() {
    run_seed(900_223);
}

/// A follower counted one-way links towards its leader's quorum, so `explain` did not report the range as stalled.
#[test]
fn explain_notices_a_leader_that_only_hears_a_majority() {
    run_seed(905_008);
}
