//! Range merges: the merged range inherits the state of both parents.

use std::time::Duration;

use quorate_proto::v1;
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::cluster::splits::{
    KEYSPACE, is_known, lease_ends, lease_two_keys, named, ranges, settled, split,
};
use crate::cluster::transactions::must_be_noticed;
use crate::cluster::watches::{begin, resume, watch};
use crate::cluster::world::{PATIENCE, World, eventually, in_world, strong};

/// Merges the two ranges that meet at a key, polling until it is done.
pub async fn merge(world: &World, at: &str) -> u64 {
    let until = Instant::now() + PATIENCE;
    let request = v1::MergeRangeRequest {
        keyspace: KEYSPACE.to_owned(),
        key: at.to_owned().into(),
    };
    loop {
        let asked = world.gateways[1].merge_range(&request, until);
        let answer = asked.await.unwrap();
        if answer.done {
            return answer.range;
        }
        assert!(Instant::now() < until, "{}", answer.step);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn what_was_known_of_two_ranges_is_known_of_their_heir() {
    known_after_a_merge(61);
}

#[test]
fn a_watch_that_leaves_out_the_part_behind_is_noticed() {
    must_be_noticed(Bug::WatchFurthest, 1, known_after_a_merge);
}

#[test]
fn a_range_that_knows_the_writes_of_one_parent_alone_is_noticed() {
    must_be_noticed(Bug::NamesOfLeft, 1, |_| known_after_a_merge(61));
}

fn known_after_a_merge(seed: u64) {
    in_world(seed, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        settled(&world).await;
        let parents = ranges(&world, 0);
        for (key, sequence) in [("b", 1), ("x", 2)] {
            world.ask(0, named(key, sequence)).await.unwrap();
        }
        lease_two_keys(&world).await;
        // The client's position in the right range is ahead of its position in the left one.
        let request = watch(KEYSPACE, "");
        let mut watching = begin(&world, 1, request.clone()).await;
        let old = watching.positions.clone();
        world.put(0, KEYSPACE, "c", "missed").await;
        let told = world.put(0, KEYSPACE, "y", "told").await.revision;
        watching.until(told).await;
        let mut positions = watching.positions.clone();
        positions.insert(parents[0].0, old[&parents[0].0].clone());
        drop(watching);
        world.put(0, KEYSPACE, "w", "missed").await;
        merge(&world, "m").await;
        settled(&world).await;
        is_known(&world, ("b", 1), parents[0]).await;
        is_known(&world, ("x", 2), parents[1]).await;
        let late = world.put(0, KEYSPACE, "d", "late").await.revision;
        let resumed = v1::WatchRequest {
            positions: positions.into_values().collect(),
            ..request
        };
        let mut watching = resume(&world, 2, resumed).await;
        let told = watching.until(late).await;
        assert_eq!(told, ["c=missed", "w=missed", "d=late"]);
        lease_ends(&world).await;
    });
}

/// An unreachable replica cannot reach the end of both logs, so the merge aborts and clients continue.
#[test]
fn a_merge_is_given_up_while_a_replica_is_away() {
    in_world(62, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        settled(&world).await;
        let (holders, leader) = world.holders(KEYSPACE, "a");
        let away = holders.into_iter().find(|node| Some(*node) != leader);
        let away = away.unwrap();
        let ask = (0..4).find(|node| *node != away).unwrap();
        world.isolate(away);
        let request = v1::MergeRangeRequest {
            keyspace: KEYSPACE.to_owned(),
            key: "m".into(),
        };
        let until = Instant::now() + PATIENCE;
        let begun = world.gateways[ask].merge_range(&request, until);
        assert!(!begun.await.unwrap().done);
        let is_over = || {
            let catalog = world.nodes[ask].catalog();
            let over = catalog.splitting().is_empty();
            over && catalog.keyspace(KEYSPACE).unwrap().ranges.len() == 2
        };
        eventually("the merge is aborted", is_over).await;
        for key in ["a", "z"] {
            world.put(ask, KEYSPACE, key, "on").await;
        }
        world.network.heal();
        merge(&world, "m").await;
        settled(&world).await;
        assert_eq!(ranges(&world, 0).len(), 1);
    });
}
