//! Replica moves under write load, and draining and removing nodes.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_types::{NodeId, RangeId};
use tokio::time::Instant;

use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::{Leveled, get, hashed, in_mode, put};
use crate::tasks::Workers;

/// Number of keys written before any move.
const KEYS: usize = 40;

pub fn holders(world: &TestCluster, keyspace: &str) -> (RangeId, Vec<NodeId>, NodeId) {
    let catalog = world.nodes[0].catalog();
    let range = &catalog.keyspace(keyspace).unwrap().ranges[0];
    let free = (1..=4).map(NodeId).find(|n| !range.replicas.contains(n));
    (range.id, range.replicas.clone(), free.unwrap())
}

/// Moves a replica, polling until it is done.
pub async fn move_replica(world: &TestCluster, range: RangeId, from: NodeId, to: NodeId) {
    let until = deadline();
    let request = v1::MoveRangeRequest { range: range.0, from: from.0, to: to.0 };
    loop {
        let pending = world.gateways[0].admin().move_range(&request, until);
        let response = pending.await.unwrap();
        if response.done {
            return;
        }
        assert!(Instant::now() < until, "{}", response.step);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn fill(world: &TestCluster, keyspace: &str, write_at: &str) {
    for key in 0..KEYS {
        let request = put(keyspace, &format!("key/{key}"), &format!("{key}"));
        let written = world.request(key % 4, request.at(write_at)).await;
        written.unwrap();
    }
}

async fn check(world: &TestCluster, keyspace: &str, read_at: &str) {
    for node in 0..world.gateways.len() {
        for key in 0..KEYS {
            let request = get(keyspace, &format!("key/{key}")).at(read_at);
            let response = world.call(node, request).await;
            let value = response.entry.map(|entry| entry.value).unwrap_or_default();
            assert_eq!(value, format!("{key}"), "key {key} at node {}", node + 1);
        }
    }
}

fn check_moves(mode: &'static str, write_at: &'static str, read_at: &'static str, seed: u64) {
    with_cluster(seed, move |world| async move {
        world.create("moving", in_mode(mode)).await;
        fill(&world, "moving", write_at).await;
        let (range, held, free) = holders(&world, "moving");
        let world = Arc::new(world);
        let writer = Workers::spawn(&world, [()], |world, (), stop| async move {
            let mut written = 0;
            while !stop.is_set() {
                let request = put("moving", &format!("late/{written}"), "x");
                let request = request.at(write_at);
                world.call(written % 4, request).await;
                written += 1;
            }
            written
        });
        // Move the replica off each of its nodes and back. The last one may or may not be the leader by
        // then.
        let mut free = free;
        for from in held.iter().copied().chain([held[0]]) {
            let (_, now, _) = holders(&world, "moving");
            let from = if now.contains(&from) { from } else { now[0] };
            move_replica(&world, range, from, free).await;
            free = from;
        }
        let written = writer.finish().await[0];
        assert!(written > 100, "{written} writes");
        check(&world, "moving", read_at).await;
        for key in 0..written {
            let request = get("moving", &format!("late/{key}")).at(read_at);
            assert!(world.call(key % 4, request).await.found, "late/{key}");
        }
        let (_, now, _) = holders(&world, "moving");
        for node in &world.nodes {
            let holds = now.contains(&node.node_id());
            assert_eq!(node.group(range).is_some(), holds, "{}", node.node_id());
        }
    });
}

#[test]
fn a_replica_of_a_strong_range_moves_while_clients_write() {
    check_moves("strong", "linearizable", "linearizable", 301);
}

#[test]
fn a_replica_of_a_mixed_range_moves_during_eventual_writes() {
    check_moves("mixed", "eventual:quorum", "linearizable", 302);
}

#[test]
fn a_replica_of_an_eventual_range_moves_with_all_that_was_acknowledged() {
    check_moves("eventual", "eventual:quorum", "eventual:quorum", 303);
}

#[test]
fn a_node_is_drained_and_removed() {
    with_cluster(304, |world| async move {
        world.create("many", hashed(8)).await;
        fill(&world, "many", "linearizable").await;
        let drained = world.nodes[0].node_id();
        let until = deadline();
        let removal = v1::RemoveNodeRequest { node: drained.0, force: false };
        let early = world.gateways[1].admin().remove_node(&removal, until).await;
        assert!(early.unwrap_err().to_string().contains("node drain 1"));
        let request = v1::DrainNodeRequest { node: drained.0, cancel: false, progress_only: false };
        loop {
            let response = world.gateways[1].admin().drain_node(&request, until).await.unwrap();
            assert!(response.draining);
            if response.done {
                break;
            }
            assert!(Instant::now() < until, "{response:?}");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(world.nodes[0].groups().len(), 0);
        check(&world, "many", "linearizable").await;
        // Only three nodes remain for three replicas, so no other can be drained.
        let next = v1::DrainNodeRequest { node: 2, cancel: false, progress_only: false };
        let refused = world.gateways[1].admin().drain_node(&next, until).await;
        assert!(refused.unwrap_err().to_string().contains("add a node"));
        let removed = world.gateways[1].admin().remove_node(&removal, until).await;
        removed.unwrap();
        let catalog = world.nodes[1].catalog();
        assert!(catalog.node(drained).unwrap().removed);
    });
}

#[test]
fn eventual_reads_work_after_every_replica_of_an_unused_store_has_moved() {
    with_cluster(29, |world| async move {
        fill(&world, "default", "linearizable").await;
        let (range, held, mut free) = holders(&world, "default");
        for from in held {
            move_replica(&world, range, from, free).await;
            free = from;
        }
        check(&world, "default", "eventual:quorum").await;
    });
}
