//! Eventual requests go to the node that serves them, unless that would fail or change their region.

use std::time::{Duration, Instant};

use quorate_client::{Client, WriteOptions};

use crate::balancer::Balancer;
use crate::cluster::{Cluster, LEADER};

/// More requests than a client needs to learn its routes.
const REQUESTS: usize = 100;

/// Returns the node that received the put.
async fn put(cluster: &Cluster, client: &Client, level: &str) -> u64 {
    let options = WriteOptions { ladder: Some(level.parse().unwrap()), ..WriteOptions::default() };
    client.put_with("k", "v", options).await.unwrap();
    cluster.last_server() as u64 + 1
}

async fn put_until_routed_to(node: u64, cluster: &Cluster, client: &Client, level: &str) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while put(cluster, client, level).await != node {
        assert!(Instant::now() < deadline, "no route to node {node}");
    }
}

#[tokio::test]
async fn eventual_requests_follow_the_replica() {
    let cluster = Cluster::start(4);
    for client in [cluster.client(), Client::clone(&cluster.client().pipeline())] {
        for replica in [3, 4] {
            cluster.set_replica(replica);
            put_until_routed_to(replica, &cluster, &client, "eventual:one").await;
            for _ in 0..10 {
                assert_eq!(put(&cluster, &client, "eventual:one").await, replica);
            }
        }
    }
}

#[tokio::test]
async fn quorum_writes_go_to_the_leader() {
    let cluster = Cluster::start(3);
    put_until_routed_to(LEADER, &cluster, &cluster.client(), "eventual:quorum").await;
}

#[tokio::test]
async fn a_dead_replica_costs_no_error() {
    let mut cluster = Cluster::start(3);
    cluster.set_replica(3);
    let client = cluster.client();
    put_until_routed_to(3, &cluster, &client, "eventual:one").await;
    cluster.kill(2);
    for _ in 0..REQUESTS {
        assert_eq!(put(&cluster, &client, "eventual:one").await, 1);
    }
}

#[tokio::test]
async fn a_single_reachable_endpoint_serves_all_requests() {
    let mut cluster = Cluster::start(3);
    cluster.set_replica(3);
    cluster.kill(0);
    cluster.kill(2);
    let client = cluster.client();
    for _ in 0..REQUESTS {
        assert_eq!(put(&cluster, &client, "eventual:quorum").await, 2);
    }
}

#[tokio::test]
async fn a_client_without_retries_stays_with_its_first_endpoint() {
    let cluster = Cluster::start(3);
    cluster.set_replica(3);
    let client = cluster.client_with(|options| options.retries = false);
    for _ in 0..REQUESTS {
        assert_eq!(put(&cluster, &client, "eventual:one").await, 1);
    }
}

#[tokio::test]
async fn a_load_balancer_may_change_the_node_behind_an_endpoint() {
    let mut cluster = Cluster::start(3);
    cluster.set_replica(3);
    let client = Balancer::over(&cluster.addresses[..2]).await.client();
    for _ in 0..REQUESTS {
        assert_ne!(put(&cluster, &client, "eventual:one").await, 3);
    }
    cluster.kill(0);
    for _ in 0..REQUESTS {
        assert_eq!(put(&cluster, &client, "eventual:one").await, 2);
    }
}
