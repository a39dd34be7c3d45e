//! Range merges in `mixed` keyspaces. Each parent has its own dot counters, and a dot of one must never be
//! mistaken for a dot of the other.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::merges::{with_merge, with_merge_aborted};
use quorate_cluster::splits::Lineage;
use quorate_types::planted::Bug;

use crate::cluster::merges::merge;
use crate::cluster::mixed_splits::put_eventual;
use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::mixed;
use crate::tasks::holds_by;

/// Creates a keyspace split at `m`. Returns the nodes that hold it, and the one that does not.
async fn two_ranges(world: &TestCluster) -> (Vec<usize>, usize) {
    world.create(KEYSPACE, mixed("siblings")).await;
    split(world, KEYSPACE, "m").await;
    await_settled(world).await;
    let holders = world.replicas(KEYSPACE, "a").0;
    (holders, world.stand_in(KEYSPACE, "a"))
}

async fn write(world: &TestCluster, node: usize, key: &str) {
    put_eventual(world, node, (key, key), &Bytes::new()).await;
}

/// Waits until the writes made by `write` are committed.
async fn await_absorbed(world: &TestCluster, node: usize, keys: &[&str]) {
    let until = deadline();
    for key in keys {
        let is_absorbed = async || world.value(node, KEYSPACE, key).await.as_deref() == Some(key);
        assert!(holds_by(until, 100, is_absorbed).await, "{key} is lost");
    }
}

async fn begin_merge(world: &TestCluster, node: usize) {
    assert!(!world.request_merge(node, KEYSPACE, "m").await.unwrap().done);
}

/// The lineage of the first range in a node's catalog.
fn lineage(world: &TestCluster, node: usize) -> Lineage {
    let catalog = world.nodes[node].catalog();
    catalog.keyspace(KEYSPACE).unwrap().ranges[0].lineage.clone()
}

async fn await_old_dots_recorded(world: &TestCluster, node: usize) {
    eventually("the old dots are recorded", || {
        let merge = lineage(world, node).merge;
        merge.is_some_and(|merge| !merge.old_names.is_empty())
    })
    .await;
}

fn merge_with_isolated_stand_in(seed: u64) {
    with_cluster(seed, |world| async move {
        let (holders, isolated) = two_ranges(&world).await;
        let gateway = holders[0];
        // Each write is the node's first in its range.
        world.isolate(isolated);
        write(&world, isolated, "a").await;
        world.network.heal();
        await_absorbed(&world, gateway, &["a"]).await;
        world.isolate(isolated);
        write(&world, isolated, "z").await;
        // A gateway would refuse, because it knows by now that the node is unreachable.
        let catalog = world.nodes[gateway].catalog();
        let keyspace = catalog.keyspace(KEYSPACE).unwrap();
        let begun = world.nodes[gateway].update_catalog(deadline(), |base| {
            with_merge(base, keyspace.id.0, &keyspace.ranges[1].interval.start)
        });
        begun.await.unwrap();
        eventually("the merge has begun", || lineage(&world, gateway).is_changing()).await;
        let is_over = || world.nodes[gateway].catalog().splitting().is_empty();
        eventually("the merge has ended", is_over).await;
        world.network.heal();
        await_absorbed(&world, gateway, &["z"]).await;
        assert_eq!(ranges(&world, gateway).len(), 2, "the merge was aborted");
        merge(&world, "m").await;
        await_absorbed(&world, gateway, &["a", "z"]).await;
        await_settled(&world).await;
    });
}

#[test]
fn a_merge_waits_for_every_node_that_may_hold_a_write() {
    merge_with_isolated_stand_in(63);
}

#[test]
fn detects_merge_with_outstanding_dots() {
    assert_bug_detected(Bug::MergeWithDotsInFlight, "is lost", 1, |_| {
        merge_with_isolated_stand_in(63)
    });
}

fn isolate_at_end_of_merge(seed: u64) {
    with_cluster(seed, |world| async move {
        let (holders, stand_in) = two_ranges(&world).await;
        let leader = world.leader(KEYSPACE, "a").await;
        let isolated = holders.into_iter().find(|node| *node != leader).unwrap();
        write(&world, isolated, "a").await;
        begin_merge(&world, leader).await;
        let has_successor = || !lineage(&world, leader).successors.is_empty();
        eventually("the successor has an ID", has_successor).await;
        // Counters are no longer collected. The other nodes receive the first of two new dots, but not the
        // second.
        write(&world, isolated, "b").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        world.isolate(isolated);
        write(&world, isolated, "z").await;
        let is_over = || world.nodes[leader].catalog().splitting().is_empty();
        eventually("the ranges are merged", is_over).await;
        write(&world, stand_in, "y").await;
        world.network.heal();
        await_absorbed(&world, leader, &["a", "b", "y", "z"]).await;
        await_settled(&world).await;
        write(&world, isolated, "c").await;
        await_absorbed(&world, leader, &["c"]).await;
        assert_eq!(ranges(&world, 0).len(), 1);
    });
}

#[test]
fn writes_during_a_merge_reach_the_successor() {
    (64..67).for_each(isolate_at_end_of_merge);
}

#[test]
fn detects_separate_dot_counters_during_a_merge() {
    assert_bug_detected(Bug::SeparateDotCounters, "is lost", 1, |_| isolate_at_end_of_merge(64));
}

fn hints_outlast_their_range(seed: u64) {
    with_cluster(seed, |world| async move {
        let (holders, isolated) = two_ranges(&world).await;
        begin_merge(&world, holders[0]).await;
        let has_successor = || !lineage(&world, isolated).successors.is_empty();
        eventually("the successor has an ID", has_successor).await;
        world.isolate(isolated);
        for key in ["a", "z"] {
            write(&world, isolated, key).await;
        }
        let is_over = || world.nodes[holders[0]].catalog().splitting().is_empty();
        eventually("the ranges are merged", is_over).await;
        world.network.heal();
        await_absorbed(&world, holders[0], &["a", "z"]).await;
    });
}

#[test]
fn hints_for_both_ranges_reach_their_successor() {
    hints_outlast_their_range(67);
}

#[test]
fn detects_successor_without_hints() {
    assert_bug_detected(Bug::SuccessorsWithoutHints, "is lost", 1, |_| {
        hints_outlast_their_range(67)
    });
}

#[test]
fn gaps_left_by_an_aborted_merge_are_closed() {
    with_cluster(68, |world| async move {
        let node = two_ranges(&world).await.0[0];
        begin_merge(&world, node).await;
        await_old_dots_recorded(&world, node).await;
        let keys = ["a", "x", "b", "y", "c", "z"];
        for key in keys {
            write(&world, node, key).await;
        }
        let (both, merge) = (ranges(&world, node), lineage(&world, node).merge.unwrap());
        let aborted = world.nodes[node]
            .update_catalog(deadline(), |base| with_merge_aborted(base, both[0], merge.number));
        aborted.await.unwrap();
        await_absorbed(&world, node, &keys).await;
        let has_gaps = |range: &_| {
            let (dots, _) = world.nodes[node].group(*range).unwrap().absorbed_dots();
            dots != dots.gapless()
        };
        assert!(both.iter().all(has_gaps));
        tokio::time::sleep(quorate_eventual::EventualOptions::default().close_interval).await;
        eventually("the gaps are closed", || !both.iter().any(has_gaps)).await;
    });
}
