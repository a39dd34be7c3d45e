//! Range merges: the merged range inherits the state of both parents.

use std::time::Duration;

use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_simulate::node_id;
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::cluster::splits::{
    KEYSPACE, assert_outcome_known, await_lease_expiry, await_settled, lease_two_keys, put_with_id,
    ranges, split,
};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::watches::{resume, start_watch, watch};
use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::strong;

/// Merges the two ranges that meet at a key, polling until it is done.
pub async fn merge(world: &TestCluster, at: &str) -> u64 {
    let until = deadline();
    loop {
        let response = world.request_merge(1, KEYSPACE, at).await.unwrap();
        if response.done {
            return response.range;
        }
        assert!(Instant::now() < until, "{}", response.step);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_merged_range_inherits_the_state_of_both_parents() {
    check_state_after_merge(61);
}

#[test]
fn detects_watch_skipping_the_lagging_parent() {
    assert_bug_detected(Bug::WatchFurthest, "resumed watch", 1, check_state_after_merge);
}

#[test]
fn detects_request_ids_inherited_from_one_parent_only() {
    assert_bug_detected(Bug::DedupOfLeftOnly, "applied twice", 1, |_| check_state_after_merge(61));
}

fn check_state_after_merge(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let parents = ranges(&world, 0);
        for (key, sequence) in [("b", 1), ("x", 2)] {
            world.call(0, put_with_id(key, sequence)).await;
        }
        lease_two_keys(&world).await;
        // The client's position in the right range is ahead of its position in the left one.
        let request = watch(KEYSPACE, "");
        let mut watcher = start_watch(&world, 1, request.clone()).await;
        let old = watcher.positions.clone();
        world.put(0, KEYSPACE, "c", "missed").await;
        let delivered = world.put(0, KEYSPACE, "y", "told").await.revision;
        watcher.events_until(delivered).await;
        let mut positions = watcher.positions.clone();
        positions.insert(parents[0].0, old[&parents[0].0].clone());
        drop(watcher);
        world.put(0, KEYSPACE, "w", "missed").await;
        merge(&world, "m").await;
        await_settled(&world).await;
        assert_outcome_known(&world, ("b", 1), parents[0]).await;
        assert_outcome_known(&world, ("x", 2), parents[1]).await;
        let late = world.put(0, KEYSPACE, "d", "late").await.revision;
        for per_range in [false, true] {
            let resumed = v1::WatchRequest {
                positions: positions.values().cloned().collect(),
                per_range,
                ..request.clone()
            };
            let mut watcher = resume(&world, 2, resumed).await;
            let delivered = watcher.events_until(late).await;
            assert_eq!(delivered, ["c=missed", "w=missed", "d=late"], "resumed watch: {per_range}");
        }
        await_lease_expiry(&world).await;
    });
}

#[test]
fn a_merge_that_aborts_before_its_gateway_learns_of_it_is_not_an_internal_error() {
    with_cluster(62, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let (_, [gateway, _]) = world.followers(KEYSPACE, "a").await;
        let is_update = |body: &Body| matches!(body, Body::Append(_) | Body::Catalog(_));
        world.network.lose_matching(node_id(gateway), is_update, Duration::from_secs(12));
        assert!(!world.request_merge(gateway, KEYSPACE, "m").await.unwrap().done);
    });
}

/// An unreachable replica cannot reach the end of both logs, so the merge aborts and clients continue.
#[test]
fn a_merge_aborts_while_a_replica_is_unreachable() {
    with_cluster(62, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let (holders, leader) = world.replicas(KEYSPACE, "a");
        let isolated = holders.into_iter().find(|node| Some(*node) != leader);
        let isolated = isolated.unwrap();
        let gateway = (0..4).find(|node| *node != isolated).unwrap();
        world.isolate(isolated);
        let begun = world.request_merge(gateway, KEYSPACE, "m");
        assert!(!begun.await.unwrap().done);
        let is_over = || {
            let catalog = world.nodes[gateway].catalog();
            let over = catalog.splitting().is_empty();
            over && catalog.keyspace(KEYSPACE).unwrap().ranges.len() == 2
        };
        eventually("the merge is aborted", is_over).await;
        let polled = world.request_merge(gateway, KEYSPACE, "m").await;
        assert!(polled.unwrap_err().to_string().contains("unreachable"));
        for key in ["a", "z"] {
            world.put(gateway, KEYSPACE, key, "on").await;
        }
        world.network.heal();
        merge(&world, "m").await;
        await_settled(&world).await;
        assert_eq!(ranges(&world, 0).len(), 1);
    });
}
