//! The log carries ladders and quorum requests at every node, whatever the number of replicas.

use futures::future::join_all;
use quorate_gateway::Limits;
use quorate_proto::internal::{envelope::Body, eventual_request::Request};

use super::log_first::{QUORUM, is_append};
use super::*;
use crate::cluster::world::run_simulated;

const NODES: usize = 5;
const PUTS: usize = 64;
/// Half of four replicas.
const HALF: &str = "eventual:2,strict";

/// Starts five nodes, and creates the keyspace `data` with `replication` replicas.
async fn start(replication: u32) -> TestCluster {
    let world = TestCluster::with_nodes(52, Limits::default(), NODES).await;
    let options = v1::KeyspaceOptions { replication, ..with_policy("mixed", "siblings") };
    world.create("data", options).await;
    sleep(SETTLE).await;
    world
}

/// The WAL bytes that all nodes write for some puts at one node, including their background work.
async fn wal_bytes(world: &TestCluster, node: usize, at: &str) -> f64 {
    let total = || world.nodes.iter().map(|it| it.log().stats().bytes_written).sum::<u64>();
    let (before, value) = (total(), "v".repeat(256));
    let put = |number| {
        world.call(
            node,
            requests::put("data", &format!("{node}/{:02}/{number:02}", at.len()), &value).at(at),
        )
    };
    for response in join_all((0..PUTS).map(put)).await {
        let receipt = response.receipt.unwrap();
        assert_eq!((receipt.rung, &receipt.fallback[..]), (0, ""), "{at}");
    }
    sleep(SETTLE).await;
    (total() - before) as f64
}

#[test]
fn a_ladder_or_quorum_put_logs_its_value_once_at_any_node() {
    for replication in 3..=5 {
        run_simulated(async {
            let world = start(replication).await;
            for node in 0..NODES {
                let linearizable = wal_bytes(&world, node, LINEARIZABLE).await;
                for at in [LADDER, QUORUM] {
                    let ratio = wal_bytes(&world, node, at).await / linearizable;
                    assert!(ratio <= 1.3, "{at}, {replication} replicas, node {node}: {ratio:.2}");
                }
            }
        });
    }
}

async fn values(world: &TestCluster, node: usize, at: &str) -> Vec<String> {
    let got = world.call(node, get("data", "k").at(at)).await;
    got.entry.iter().chain(&got.siblings).map(|it| text(&it.value)).collect()
}

/// Whether a message brings writes to a replica that has not asked for them.
fn is_delivery(body: &Body) -> bool {
    matches!(body, Body::Eventual(it) if !matches!(it.request, Some(Request::Fetch(_) | Request::Fetches(_))))
}

/// The leader of `data`, and its three followers.
async fn roles(world: &TestCluster) -> (usize, [usize; 3]) {
    let leader = world.leader("data", "k").await;
    let followers = world.replicas("data", "k").0.into_iter().filter(|it| *it != leader);
    (leader, Vec::from_iter(followers).try_into().unwrap())
}

#[test]
fn half_of_the_replicas_see_a_quorum_write_that_only_the_leader_has_applied() {
    run_simulated(async {
        let world = start(4).await;
        let (leader, [first, second, far]) = roles(&world).await;
        for follower in [first, second] {
            world.network.set_link_latency(
                node_id(leader),
                node_id(follower),
                Duration::from_millis(5),
            );
        }
        world.network.lose_matching(node_id(far), is_append, SETTLE);
        world.call(leader, requests::put("data", "k", "new").at(QUORUM)).await;
        world.partition(&[leader, first], &world.others(&[leader, first]));
        assert_eq!(values(&world, far, HALF).await, ["new"]);
    });
}

#[test]
fn a_quorum_sees_and_replaces_a_write_of_half_of_the_replicas() {
    run_simulated(async {
        let world = start(4).await;
        let (leader, [near, first, second]) = roles(&world).await;
        // The leader and one follower learn of the write only by asking.
        for node in [leader, near] {
            world.network.lose_matching(node_id(node), is_delivery, SETTLE);
        }
        let written = world.call(first, requests::put("data", "k", "half").at(HALF)).await;
        let mut holders = written.receipt.unwrap().replicas;
        holders.retain(|it| ![first, second].map(|at| node_id(at).0).contains(it));
        assert!(holders.is_empty());
        assert_eq!(values(&world, leader, QUORUM).await, ["half"]);
        // The responses to an append bring the leader the followers' marks.
        world.call(leader, requests::put("data", "other", "").at(LINEARIZABLE)).await;
        sleep(Duration::from_millis(20)).await;
        world.call(leader, requests::put("data", "k", "quorum").at(QUORUM)).await;
        sleep(2 * SETTLE).await;
        assert_eq!(values(&world, second, "eventual:all").await, ["quorum"]);
    });
}
