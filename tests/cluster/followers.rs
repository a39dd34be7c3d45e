//! A hung follower barely affects latency, and its return causes no election.

use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt};
use quorate_client::Client;

use crate::harness::{Cluster, READY_TIMEOUT, wait_for_port, wait_until};
use crate::http::{fetch, wait_for_response};

const STOPPED_FOR: Duration = Duration::from_secs(5);
const WARM_UP_FOR: Duration = Duration::from_secs(3);
/// See `raft/src/node/mod.rs`: followers behind by more than 20,000 entries get a snapshot.
const WRITES_WHILE_DOWN: u64 = 40_000;
const KEYS: u64 = 5_000;
const IN_FLIGHT: usize = 512;
/// Latency increases below this are noise.
const P99_FLOOR: Duration = Duration::from_millis(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn hung_follower_causes_no_slowdown_or_election() {
    let mut cluster = Cluster::start(3).await;
    let (leader, term) = cluster.leader_and_term().await;
    let follower = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    let client = cluster.client();
    let before = p99_of_puts(&client, WARM_UP_FOR).await;
    cluster.node(follower).signal("STOP");
    let during = p99_of_puts(&client, STOPPED_FOR).await;
    cluster.node(follower).signal("CONT");
    eprintln!("p99 of puts: {before:.1?}, with a follower stopped {during:.1?}");
    wait_for_catch_up(&cluster, follower).await;
    assert_eq!(cluster.leader_and_term().await, (leader, term));
    assert!(during <= before * 2 + P99_FLOOR, "{before:?} to {during:?}");
}

/// The follower misses more entries than the leader retains, so it needs a snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn follower_catches_up_after_long_downtime() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let lagging = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.node(lagging).kill();
    let pipeline = cluster.client().pipeline();
    let puts = (0..WRITES_WHILE_DOWN).map(|n| {
        let pipeline = pipeline.clone();
        async move { pipeline.put(format!("k{}", n % KEYS), n.to_string()).await }
    });
    futures::stream::iter(puts)
        .buffer_unordered(IN_FLIGHT)
        .try_for_each(async |_| Ok(()))
        .await
        .unwrap();
    let committed = applied_index(&cluster, leader).await;
    cluster.node(lagging).start();
    let http = cluster.node(lagging).http;
    wait_for_port(http).await;
    wait_for_response(http, "GET /readyz?caught-up", "HTTP/1.1 200").await;
    let local_ranges = fetch(http, "GET /debug/ranges", &[]).await.json();
    let mut ranges = local_ranges["ranges"].as_array().unwrap().iter();
    assert!(
        ranges.any(|range| range["applied"].as_u64() >= Some(committed)),
        "{committed}: {local_ranges}"
    );
    wait_for_catch_up(&cluster, lagging).await;
    // Replicas are hashed one after another, so the range must be idle.
    wait_until("equal replicas", READY_TIMEOUT, async || {
        let ranges = cluster.client().admin().ranges("default", true).await;
        let replicas = ranges.unwrap().remove(0).replicas;
        let mut hashes = replicas.iter().map(|r| (&r.hash, r.hash_applied));
        let first = hashes.next().unwrap();
        assert!(first.1 > WRITES_WHILE_DOWN, "{replicas:?}");
        hashes.all(|hash| hash == first)
    })
    .await;
}

async fn p99_of_puts(client: &Client, duration: Duration) -> Duration {
    let end = Instant::now() + duration;
    let mut times = Vec::new();
    while Instant::now() < end {
        let started = Instant::now();
        client.put("p99", times.len().to_string()).await.unwrap();
        times.push(started.elapsed());
    }
    times.sort_unstable();
    times[times.len() * 99 / 100]
}

async fn wait_for_catch_up(cluster: &Cluster, node: u64) {
    let client = cluster.client();
    wait_until("the follower to catch up", READY_TIMEOUT, async || {
        let Ok(ranges) = client.admin().ranges("default", false).await else {
            return false;
        };
        let replicas = &ranges[0].replicas;
        let max_applied = replicas.iter().map(|replica| replica.applied).max();
        let own_replica = replicas.iter().find(|replica| replica.node == node);
        own_replica.is_some_and(|own_replica| {
            own_replica.role == "follower" && Some(own_replica.applied) == max_applied
        })
    })
    .await;
}

async fn applied_index(cluster: &Cluster, node: u64) -> u64 {
    let ranges = cluster.client().admin().ranges("default", false).await.unwrap();
    ranges[0].replicas.iter().find(|replica| replica.node == node).unwrap().applied
}
