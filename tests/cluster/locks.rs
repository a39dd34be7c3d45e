//! A client waiting for a lock is notified as soon as it is released, and acquires it even if the node that
//! serves its watch fails.

use std::time::{Duration, Instant};

use quorate_client::{Client, HeldLock};
use tokio::task::JoinHandle;

use crate::harness::{Cluster, READY_TIMEOUT, count_from_env, retry, wait_until};

const LOCK: &str = "gate";
const TTL: Duration = Duration::from_secs(20);
const TIMEOUT: Duration = Duration::from_secs(60);
/// Default number of lock handovers. Set `QUORATE_HAND_OVERS=50` for measurements.
const DEFAULT_HANDOVERS: usize = 5;
/// Minimum time before a waiter that was not notified polls again.
const POLL_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Connects to the keyspace `jobs`, preferring the endpoint at the given index.
fn client(cluster: &Cluster, first_endpoint: usize) -> Client {
    let client = cluster.client_preferring(first_endpoint);
    client.keyspace("jobs").unwrap()
}

async fn acquire(client: &Client) -> HeldLock {
    let acquired = client.lock(LOCK, "", TTL, TIMEOUT).await.unwrap();
    acquired.expect("timed out waiting for the lock")
}

/// Acquires the lock in the background. The task also returns the time of acquisition.
fn spawn_waiter(client: Client) -> JoinHandle<(HeldLock, Instant)> {
    tokio::spawn(async move { (acquire(&client).await, Instant::now()) })
}

/// Waits for the lock holder's own watch to open, and returns the number of watches per node.
async fn wait_for_holder_watch(cluster: &Cluster) -> Vec<(u64, u64)> {
    retry("the holder's watch", READY_TIMEOUT, async || {
        let open = cluster.watches().await;
        let total: u64 = open.iter().map(|(_, open)| open).sum();
        (total == 1).then_some(open).ok_or(total)
    })
    .await
}

/// Waits for a node to serve more watches than before, and returns it. It is the one serving the waiter.
async fn wait_for_new_watch(cluster: &Cluster, before: &[(u64, u64)]) -> u64 {
    retry("the waiter's watch", READY_TIMEOUT, async || {
        let open = cluster.watches().await;
        let increased = open.iter().zip(before).find(|(now, before)| now.1 > before.1);
        increased.map(|((node, _), _)| *node).ok_or(open)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn waiter_is_notified_when_lock_is_released() {
    let cluster = Cluster::start(3).await;
    let create = "keyspace create jobs --mode strong";
    cluster.expect(0, create).await;
    let (one, other) = (client(&cluster, 0), client(&cluster, 1));
    let mut delays = Vec::new();
    for _ in 0..count_from_env("QUORATE_HAND_OVERS", DEFAULT_HANDOVERS) {
        let held = acquire(&one).await;
        let before = wait_for_holder_watch(&cluster).await;
        let waiter = spawn_waiter(other.clone());
        wait_for_new_watch(&cluster, &before).await;
        let released_at = Instant::now();
        held.unlock().await.unwrap();
        let (held, acquired_at) = waiter.await.unwrap();
        delays.push(acquired_at - released_at);
        held.unlock().await.unwrap();
        wait_until("the watches to close", READY_TIMEOUT, async || {
            cluster.watches().await.iter().all(|(_, open)| *open == 0)
        })
        .await;
    }
    delays.sort_unstable();
    let median = delays[delays.len() / 2];
    eprintln!("{} handovers: median {median:.1?}, all {delays:.1?}", delays.len());
    assert!(median < POLL_INTERVAL_MIN / 2, "{delays:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiter_acquires_lock_after_its_watch_node_is_killed() {
    let mut cluster = Cluster::start(3).await;
    cluster.expect(0, "keyspace create jobs --mode strong").await;
    let (one, other) = (client(&cluster, 0), client(&cluster, 1));
    let held = acquire(&one).await;
    let before = wait_for_holder_watch(&cluster).await;
    let waiter = spawn_waiter(other);
    let node = wait_for_new_watch(&cluster, &before).await;
    cluster.node(node).kill();
    held.unlock().await.unwrap();
    let (held, _) = tokio::time::timeout(TIMEOUT, waiter).await.unwrap().unwrap();
    held.unlock().await.unwrap();
}
