//! A client with one address reaches another node over a new connection.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::limits::RECONNECT_INTERVAL;
use quorate_client::{Client, ClientOptions, WriteOptions};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::balancer::Balancer;
use crate::cluster::{Cluster, Fault};
use crate::frozen::Relay;
use crate::leases::wait_until;

#[tokio::test]
async fn a_node_without_a_majority_is_left_and_its_connection_closed() {
    for is_pipelined in [false, true] {
        let cluster = Cluster::start(2);
        let balancer = Balancer::over(&cluster.addresses).await;
        let client = balancer.client();
        let client = if is_pipelined { Client::clone(&client.pipeline()) } else { client };
        client.put("k", "before").await.unwrap();
        cluster.isolate([0]);
        client.put("k", "after").await.unwrap();
        assert_eq!(cluster.last_server(), 1);
        wait_until("one connection is left", || balancer.open() == 1).await;
    }
}

#[tokio::test]
async fn a_call_on_a_replaced_connection_finishes() {
    for is_pipelined in [false, true] {
        let cluster = Cluster::start(2);
        let balancer = Balancer::over(&cluster.addresses).await;
        let timeout = Duration::from_secs(20);
        let options = ClientOptions { timeout, attempt_timeout: timeout, ..balancer.options() };
        let client = Client::connect(options).unwrap();
        let client = if is_pipelined { Client::clone(&client.pipeline()) } else { client };
        let release = Arc::new(Notify::new());
        cluster.faults([Fault::Hold(release.clone()), Fault::Refuse("NO_MAJORITY", "none")]);
        let other = async {
            wait_until("the first put arrives", || cluster.received().len() == 1).await;
            client.put("other", "v").await.unwrap();
            release.notify_one();
        };
        tokio::join!(client.put("held", "v"), other).0.unwrap();
        let servers: Vec<_> = cluster.received().iter().map(|it| it.server).collect();
        assert_eq!(servers, [0, 0, 1]);
        wait_until("one connection is left", || balancer.open() == 1).await;
    }
}

#[tokio::test]
async fn a_connection_stays_until_its_replacement_works() {
    let cluster = Cluster::start(1);
    let balancer = Balancer::over(&cluster.addresses).await;
    let client = balancer.client();
    client.put("k", "before").await.unwrap();
    balancer.stop_listening().await;
    cluster.faults([Fault::Refuse("NO_MAJORITY", "none")]);
    client.put("k", "after").await.unwrap();
}

#[tokio::test]
async fn replacements_are_rate_limited() {
    let cluster = Cluster::start(1);
    let balancer = Balancer::over(&cluster.addresses).await;
    cluster.isolate([0]);
    let client = Client::connect(ClientOptions { retries: false, ..balancer.options() }).unwrap();
    let started = Instant::now();
    for _ in 0..20 {
        client.get("k").await.unwrap_err();
    }
    wait_until("a replacement is opened", || balancer.accepted() >= 2).await;
    let intervals = started.elapsed().div_duration_f64(RECONNECT_INTERVAL) as usize;
    assert!(balancer.accepted() <= intervals + 2, "{}", balancer.accepted());
}

#[tokio::test]
async fn a_frozen_node_is_left_before_the_attempt_times_out() {
    let cluster = Cluster::start(2);
    let relay = Relay::to(cluster.addresses[0]).await;
    relay.freeze();
    let client = async || Balancer::over(&[relay.address, cluster.addresses[1]]).await.client();
    client().await.put("k", "v").await.unwrap();
    // An increment is not resent, so it succeeds only if the frozen node never gets it.
    client().await.increment("hits", 1, WriteOptions::default()).await.unwrap();
}

#[tokio::test]
async fn a_name_is_resolved_for_each_connection() {
    let cluster = Cluster::start(1);
    let name = format!("localhost:{}", cluster.addresses[0].port());
    let client = cluster.client_with(|options| options.endpoints = vec![name]);
    // Where the name has two addresses, one of the two connections starts at the one that refuses.
    cluster.faults([Fault::Refuse("NO_MAJORITY", "none")]);
    client.put("k", "v").await.unwrap();
}
