//! Range merges in `mixed` keyspaces. Each parent has its own dot counters, and a dot of one must never be
//! mistaken for a dot of the other.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::merges::with_merge_given_up;
use quorate_cluster::splits::Lineage;
use quorate_proto::v1;
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::cluster::merges::merge;
use crate::cluster::mixed_splits::{mixed, put_here};
use crate::cluster::splits::{KEYSPACE, ranges, settled, split};
use crate::cluster::transactions::must_be_noticed;
use crate::cluster::world::{PATIENCE, World, eventually, in_world};

/// Creates a keyspace split at `m`. Returns the nodes that hold it, and the one that does not.
async fn two_ranges(world: &World) -> (Vec<usize>, usize) {
    world.create(KEYSPACE, mixed("siblings")).await;
    split(world, KEYSPACE, "m").await;
    settled(world).await;
    let holders = world.holders(KEYSPACE, "a").0;
    let other = (0..4).find(|node| !holders.contains(node));
    (holders, other.unwrap())
}

async fn write(world: &World, node: usize, key: &str) {
    put_here(world, node, (key, key), &Bytes::new()).await;
}

/// Waits until the writes made by `write` are committed.
async fn absorbed(world: &World, node: usize, keys: &[&str]) {
    let until = Instant::now() + PATIENCE;
    for key in keys {
        while world.value(node, KEYSPACE, key).await.as_deref() != Some(key) {
            assert!(Instant::now() < until, "{key} is lost");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn begin_merge(world: &World, node: usize) {
    let request = v1::MergeRangeRequest {
        keyspace: KEYSPACE.to_owned(),
        key: "m".into(),
    };
    let begun = world.gateways[node].merge_range(&request, Instant::now() + PATIENCE);
    assert!(!begun.await.unwrap().done);
}

/// The lineage of the first range in a node's catalog.
fn lineage(world: &World, node: usize) -> Lineage {
    let catalog = world.nodes[node].catalog();
    catalog.keyspace(KEYSPACE).unwrap().ranges[0]
        .lineage
        .clone()
}

async fn old_names_are_noted(world: &World, node: usize) {
    eventually("the old dots are recorded", || {
        let merge = lineage(world, node).merge;
        merge.is_some_and(|merge| !merge.old_names.is_empty())
    })
    .await;
}

fn a_stand_in_is_away(seed: u64) {
    in_world(seed, |world| async move {
        let (holders, away) = two_ranges(&world).await;
        let ask = holders[0];
        // Each write is the node's first in its range.
        world.isolate(away);
        write(&world, away, "a").await;
        world.network.heal();
        absorbed(&world, ask, &["a"]).await;
        world.isolate(away);
        write(&world, away, "z").await;
        begin_merge(&world, ask).await;
        let is_over = || world.nodes[ask].catalog().splitting().is_empty();
        eventually("the merge has ended", is_over).await;
        world.network.heal();
        absorbed(&world, ask, &["z"]).await;
        assert_eq!(ranges(&world, ask).len(), 2, "the merge was aborted");
        merge(&world, "m").await;
        absorbed(&world, ask, &["a", "z"]).await;
        settled(&world).await;
    });
}

#[test]
fn a_merge_waits_for_whoever_may_keep_a_write() {
    a_stand_in_is_away(63);
}

#[test]
fn a_merge_while_names_are_open_is_noticed() {
    must_be_noticed(Bug::MergeOpenNames, 1, |_| a_stand_in_is_away(63));
}

fn cut_off_at_the_end(seed: u64) {
    in_world(seed, |world| async move {
        let (holders, stand_in) = two_ranges(&world).await;
        let leader = world.leader(KEYSPACE, "a").await;
        let away = holders.into_iter().find(|node| *node != leader).unwrap();
        write(&world, away, "a").await;
        begin_merge(&world, leader).await;
        let is_named = || !lineage(&world, leader).heirs.is_empty();
        eventually("the successor has an ID", is_named).await;
        // Counters are no longer collected. The other nodes receive the first of two new dots, but not the
        // second.
        write(&world, away, "b").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
        world.isolate(away);
        write(&world, away, "z").await;
        let is_over = || world.nodes[leader].catalog().splitting().is_empty();
        eventually("the ranges are merged", is_over).await;
        write(&world, stand_in, "y").await;
        world.network.heal();
        absorbed(&world, leader, &["a", "b", "y", "z"]).await;
        settled(&world).await;
        write(&world, away, "c").await;
        absorbed(&world, leader, &["c"]).await;
        assert_eq!(ranges(&world, 0).len(), 1);
    });
}

#[test]
fn what_a_node_takes_in_while_two_ranges_end_is_in_their_heir() {
    (64..67).for_each(cut_off_at_the_end);
}

#[test]
fn ranges_that_go_on_counting_apart_are_noticed() {
    must_be_noticed(Bug::CountApart, 1, |_| cut_off_at_the_end(64));
}

fn hints_outlast_their_range(seed: u64) {
    in_world(seed, |world| async move {
        let (holders, away) = two_ranges(&world).await;
        begin_merge(&world, holders[0]).await;
        let is_named = || !lineage(&world, away).heirs.is_empty();
        eventually("the successor has an ID", is_named).await;
        world.isolate(away);
        for key in ["a", "z"] {
            write(&world, away, key).await;
        }
        let is_over = || world.nodes[holders[0]].catalog().splitting().is_empty();
        eventually("the ranges are merged", is_over).await;
        world.network.heal();
        absorbed(&world, holders[0], &["a", "z"]).await;
    });
}

#[test]
fn hints_for_both_ranges_reach_their_heir() {
    hints_outlast_their_range(67);
}

#[test]
fn an_heir_without_hints_is_noticed() {
    must_be_noticed(Bug::HeirsWithoutHints, 1, |_| hints_outlast_their_range(67));
}

#[test]
fn gaps_that_a_merge_leaves_when_it_is_given_up_are_closed() {
    in_world(68, |world| async move {
        let node = two_ranges(&world).await.0[0];
        begin_merge(&world, node).await;
        old_names_are_noted(&world, node).await;
        let keys = ["a", "x", "b", "y", "c", "z"];
        for key in keys {
            write(&world, node, key).await;
        }
        let (both, merge) = (ranges(&world, node), lineage(&world, node).merge.unwrap());
        let given_up = world.nodes[node].update_catalog(Instant::now() + PATIENCE, |base| {
            with_merge_given_up(base, both[0], merge.number)
        });
        given_up.await.unwrap();
        absorbed(&world, node, &keys).await;
        let has_gaps = |range: &_| {
            let (dots, _) = world.nodes[node].group(*range).unwrap().taken_in();
            dots != dots.gapless()
        };
        assert!(both.iter().all(has_gaps));
        tokio::time::sleep(quorate_eventual::EventualOptions::default().close_interval).await;
        eventually("the gaps are closed", || !both.iter().any(has_gaps)).await;
    });
}
