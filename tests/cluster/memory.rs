//! When all nodes are killed at once, `eventual:one,memory` loses only the most recent writes, and
//! `eventual:one` loses no acknowledged write.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, WriteOptions};

use crate::eventual::{KEYSPACE, create_eventual_keyspace};
use crate::harness::{Cluster, count_from_env, read_at, retry, write_at};

const CLIENTS: u64 = 8;
/// Default number of rounds. Set `QUORATE_ROUNDS=20` for a long run.
const DEFAULT_ROUNDS: usize = 2;
/// How long clients put before the nodes are killed.
const LOAD_DURATION: Duration = Duration::from_millis(700);
/// Writes acknowledged longer ago than this must be on disk: the log writes and syncs queued entries
/// immediately. The rest is a margin for a busy machine.
const LOSS_WINDOW_MAX: Duration = Duration::from_millis(500);
const READ_TIMEOUT: Duration = Duration::from_secs(20);

type AcknowledgedWrites = Vec<(String, Instant)>;

async fn put_until_stopped(
    client: Client,
    prefix: String,
    level: &'static str,
    stop: Arc<AtomicBool>,
) -> AcknowledgedWrites {
    let mut acknowledged = Vec::new();
    for count in 0_u64.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("{prefix}/{count}");
        let options = WriteOptions { timeout: Some(Duration::from_millis(300)), ..write_at(level) };
        let put = client.put_with(key.clone(), "value", options).await;
        if put.is_ok() {
            acknowledged.push((key, Instant::now()));
        }
    }
    acknowledged
}

/// How long before the kill each lost write was acknowledged.
async fn lost_write_ages(
    client: &Client,
    acknowledged: AcknowledgedWrites,
    killed_at: Instant,
) -> Vec<Duration> {
    let mut lost = Vec::new();
    for (key, acknowledged_at) in acknowledged {
        let get = || client.get_with(key.clone(), read_at("eventual:all"));
        let got = retry("all replicas to reply", READ_TIMEOUT, get).await;
        if got.entry.is_none() {
            lost.push(killed_at.saturating_duration_since(acknowledged_at));
        }
    }
    lost
}

/// Writes at `level`, then kills all nodes at once. Returns the ages of the lost writes and the number of
/// acknowledged writes.
async fn write_then_kill_all(
    cluster: &mut Cluster,
    level: &'static str,
    round: usize,
) -> (Vec<Duration>, usize) {
    let stop = Arc::new(AtomicBool::new(false));
    let clients = (0..CLIENTS).map(|number| {
        let client = cluster.client().keyspace(KEYSPACE).unwrap();
        tokio::spawn(put_until_stopped(
            client,
            format!("{level}/{round}/{number}"),
            level,
            stop.clone(),
        ))
    });
    let clients: Vec<_> = clients.collect();
    tokio::time::sleep(LOAD_DURATION).await;
    let killed_at = Instant::now();
    cluster.signal_all("KILL");
    stop.store(true, Ordering::Relaxed);
    let mut acknowledged = Vec::new();
    for client in clients {
        acknowledged.extend(client.await.unwrap());
    }
    cluster.restart(&cluster.ids()).await;
    let count = acknowledged.len();
    let client = cluster.client().keyspace(KEYSPACE).unwrap();
    (lost_write_ages(&client, acknowledged, killed_at).await, count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_acknowledged_from_disk_survive_a_kill_of_all_nodes() {
    let mut cluster = Cluster::start(3).await;
    create_eventual_keyspace(&cluster).await;
    for round in 0..count_from_env("QUORATE_ROUNDS", DEFAULT_ROUNDS) {
        let (lost, total) = write_then_kill_all(&mut cluster, "eventual:one", round).await;
        assert!(total > 0, "nothing was acknowledged");
        assert!(lost.is_empty(), "{lost:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn only_the_latest_writes_acknowledged_from_memory_are_lost() {
    let mut cluster = Cluster::start(3).await;
    create_eventual_keyspace(&cluster).await;
    for round in 0..count_from_env("QUORATE_ROUNDS", DEFAULT_ROUNDS) {
        let (lost, total) = write_then_kill_all(&mut cluster, "eventual:one,memory", round).await;
        let oldest = lost.iter().max().copied().unwrap_or_default();
        eprintln!(
            "{} of {total} lost, the oldest acknowledged {oldest:?} before the kill",
            lost.len()
        );
        assert!(total > 0, "nothing was acknowledged");
        assert!(oldest <= LOSS_WINDOW_MAX, "{lost:?}");
    }
}
