//! A client leaves a node at which its ladder falls back, if another node serves the first rung.

use std::time::Duration;

use quorate_client::{Client, ReadOptions, Request, WriteOptions};
use tokio::time::Instant;

use crate::balancer::Balancer;
use crate::cluster::Cluster;
use crate::leases::wait_until;

const LADDER: &str = "linearizable@500ms > eventual:one";
const LOCAL_LADDER: &str = "linearizable@500ms > eventual:local";

/// Returns the rung that served the put.
async fn put(client: &Client, level: &str) -> u32 {
    let options = WriteOptions { ladder: Some(level.parse().unwrap()), ..WriteOptions::default() };
    client.put_with("k", "v", options).await.unwrap().receipt.rung
}

/// Repeats the put until `is_done` accepts its rung.
async fn put_until(client: &Client, level: &str, is_done: impl Fn(u32) -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !is_done(put(client, level).await) {
        assert!(Instant::now() < deadline, "timed out");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The servers that received puts, or else gets, in order.
fn servers(cluster: &Cluster, of_puts: bool) -> Vec<usize> {
    let received = cluster.received().into_iter();
    let matching = received.filter(|it| matches!(it.request, Request::Put(_)) == of_puts);
    matching.map(|it| it.server).collect()
}

#[tokio::test]
async fn a_ladder_leaves_an_isolated_node_and_returns_after_it_recovers() {
    let cluster = Cluster::start(3);
    // Without a leader or a replica to route to, these requests go to the home endpoint.
    let level = "eventual:2@500ms > eventual:one";
    let client = cluster.client();
    cluster.set_replica(9);
    cluster.isolate([0]);
    assert_eq!(put(&client, level).await, 1);
    put_until(&client, level, |rung| rung == 0).await;
    for _ in 0..20 {
        assert_eq!(put(&client, level).await, 0);
    }
    cluster.isolate([]);
    put_until(&client, level, |_| servers(&cluster, true).last() == Some(&0)).await;
}

#[tokio::test]
async fn round_robin_skips_an_isolated_node() {
    let cluster = Cluster::start(3);
    cluster.isolate([0, 1]);
    let client = cluster.client();
    let ladder = Some("linearizable@500ms > stale".parse().unwrap());
    let options = ReadOptions { ladder, ..ReadOptions::default() };
    let (deadline, mut streak) = (Instant::now() + Duration::from_secs(30), 0);
    while streak < 10 {
        // A scan has no route.
        let scan = quorate_client::ScanOptions { read: options.clone(), ..Default::default() };
        streak = if client.scan(scan).await.unwrap().receipt.rung == 0 { streak + 1 } else { 0 };
        assert!(Instant::now() < deadline, "timed out");
    }
}

#[tokio::test]
async fn a_detour_that_is_isolated_or_dead_is_replaced() {
    let mut cluster = Cluster::start(4);
    let client = cluster.client();
    cluster.set_replica(9);
    for isolated in [[0, 1, 2], [0, 1, 3]] {
        cluster.isolate(isolated);
        put_until(&client, LADDER, |rung| rung == 0).await;
    }
    cluster.kill(2);
    cluster.isolate([0, 1]);
    put_until(&client, LADDER, |rung| rung == 0).await;
}

#[tokio::test]
async fn the_client_stays_if_no_node_serves_the_first_rung() {
    let cluster = Cluster::start(3);
    cluster.isolate([0, 1, 2]);
    let client = cluster.client();
    cluster.set_replica(9);
    // A round has four probes.
    put_until(&client, LADDER, |_| servers(&cluster, false).len() > 4).await;
    assert!(servers(&cluster, true).iter().all(|server| *server == 0));
}

#[tokio::test]
async fn a_local_level_stays_in_its_region() {
    let cluster = Cluster::start(3);
    cluster.set_regions(&["near", "far", "near"]);
    cluster.set_replica(9);
    cluster.isolate([0, 2]);
    let client = cluster.client();
    put_until(&client, LOCAL_LADDER, |_| servers(&cluster, false).len() > 3).await;
    cluster.isolate([0]);
    put_until(&client, LOCAL_LADDER, |rung| rung == 0).await;
    assert!(cluster.received().iter().all(|it| it.server != 1));
}

#[tokio::test]
async fn a_new_connection_wins_behind_a_balancer() {
    let cluster = Cluster::start(3);
    cluster.isolate([0, 1]);
    let balancer = Balancer::over(&cluster.addresses).await;
    let client = balancer.client();
    assert_eq!(put(&client, LADDER).await, 1);
    put_until(&client, LADDER, |rung| rung == 0).await;
    wait_until("one connection is left", || balancer.open() == 1).await;
    drop(client);
    wait_until("no connection is left", || balancer.open() == 0).await;
}

#[tokio::test]
async fn a_user_who_may_only_write_moves_on() {
    let cluster = Cluster::start(2);
    cluster.isolate([0]);
    cluster.deny_gets();
    put_until(&cluster.client(), LADDER, |rung| rung == 0).await;
}

#[tokio::test]
async fn a_healthy_ladder_is_not_probed() {
    let cluster = Cluster::start(2);
    let client = cluster.client();
    for _ in 0..20 {
        assert_eq!(put(&client, LADDER).await, 0);
    }
    assert!(servers(&cluster, false).is_empty());
}
