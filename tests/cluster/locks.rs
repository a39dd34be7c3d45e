//! A client waiting for a lock is notified as soon as it is released, and acquires it even if the node that
//! serves its watch fails.

use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions, HeldLock};
use tokio::task::JoinHandle;

use crate::harness::{Cluster, READY_MAX, rounds, wait_until};

const LOCK: &str = "gate";
const TTL: Duration = Duration::from_secs(20);
const PATIENCE: Duration = Duration::from_secs(60);
/// Default number of lock handovers. Set `QUORATE_HAND_OVERS=50` for measurements.
const HAND_OVERS_USUAL: usize = 5;
/// Minimum time before a waiter that was not notified polls again.
const UNTOLD_MIN: Duration = Duration::from_secs(1);

/// Connects to the keyspace `jobs`, preferring the endpoint at the given index.
fn client(cluster: &Cluster, home: usize) -> Client {
    let mut endpoints = cluster.endpoints();
    endpoints.rotate_left(home);
    Client::connect(ClientOptions {
        endpoints,
        keyspace: "jobs".to_owned(),
        ..ClientOptions::default()
    })
    .unwrap()
}

async fn take(client: &Client) -> HeldLock {
    let taken = client.lock(LOCK, "", TTL, PATIENCE).await.unwrap();
    taken.expect("timed out waiting for the lock")
}

/// Acquires the lock in the background. The task also returns the time of acquisition.
fn wait_for_it(client: Client) -> JoinHandle<(HeldLock, Instant)> {
    tokio::spawn(async move { (take(&client).await, Instant::now()) })
}

/// Waits for the lock holder's own watch to open, and returns the number of watches per node.
async fn watched_by_its_holder(cluster: &Cluster) -> Vec<(u64, u64)> {
    let mut open = Vec::new();
    wait_until("the holder's watch", READY_MAX, async || {
        open = cluster.watches().await;
        open.iter().map(|(_, open)| open).sum::<u64>() == 1
    })
    .await;
    open
}

/// Returns the node that serves more watches than before, which is the one serving the waiter.
async fn told_by(cluster: &Cluster, before: &[(u64, u64)]) -> Option<u64> {
    let open = cluster.watches().await;
    let mut both = open.iter().zip(before);
    let more = both.find(|((_, now), (_, before))| now > before);
    more.map(|((node, _), _)| *node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn who_waits_for_a_lock_is_told_that_it_is_free() {
    let cluster = Cluster::start(3).await;
    let create = ["keyspace", "create", "jobs", "--mode", "strong"];
    cluster.expect(0, &create).await;
    let (one, other) = (client(&cluster, 0), client(&cluster, 1));
    let mut delays = Vec::new();
    for _ in 0..rounds("QUORATE_HAND_OVERS", HAND_OVERS_USUAL) {
        let held = take(&one).await;
        let before = watched_by_its_holder(&cluster).await;
        let waiting = wait_for_it(other.clone());
        wait_until("the waiter's watch", READY_MAX, async || {
            told_by(&cluster, &before).await.is_some()
        })
        .await;
        let freed = Instant::now();
        held.unlock().await.unwrap();
        let (held, at) = waiting.await.unwrap();
        delays.push(at - freed);
        held.unlock().await.unwrap();
        wait_until("the watches to close", READY_MAX, async || {
            cluster.watches().await.iter().all(|(_, open)| *open == 0)
        })
        .await;
    }
    delays.sort_unstable();
    let median = delays[delays.len() / 2];
    eprintln!(
        "{} handovers: median {median:.1?}, all {delays:.1?}",
        delays.len()
    );
    assert!(median < UNTOLD_MIN / 2, "{delays:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_that_was_to_tell_is_killed() {
    let mut cluster = Cluster::start(3).await;
    cluster.typed(0, "keyspace create jobs --mode strong").await;
    let (one, other) = (client(&cluster, 0), client(&cluster, 1));
    let held = take(&one).await;
    let before = watched_by_its_holder(&cluster).await;
    let waiting = wait_for_it(other);
    let mut node = None;
    wait_until("the waiter's watch", READY_MAX, async || {
        node = told_by(&cluster, &before).await;
        node.is_some()
    })
    .await;
    cluster.node(node.unwrap()).kill();
    held.unlock().await.unwrap();
    let (held, _) = tokio::time::timeout(PATIENCE, waiting)
        .await
        .unwrap()
        .unwrap();
    held.unlock().await.unwrap();
}
