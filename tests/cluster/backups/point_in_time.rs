//! A cluster under load is backed up continuously, destroyed at a random time, and restored to a random
//! second. The next round destroys the restored cluster. `QUORATE_ROUNDS` sets the number of rounds.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, Entry, Operation, ReadOptions, ScanOptions, Txn, WriteOptions};
use quorate_cluster::environment::{Clock, SystemClock};
use quorate_types::rng::SeededRng;
use quorate_types::{Revision, Timestamp};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{sleep, timeout};

use super::start_empty_cluster;
use crate::harness::{Cluster, READY_TIMEOUT, count_from_env, wait_until, write_at};

const SECOND_MICROSECONDS: u64 = 1_000_000;
/// Leaves the nodes time for the backup on a small machine.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// Returns the entries of both keyspaces that have a Raft log.
async fn state(client: &Client, at: Option<Revision>) -> Vec<Entry> {
    let mut all = Vec::new();
    for name in ["default", "bank"] {
        let scan = ScanOptions {
            read: ReadOptions { at, ..ReadOptions::default() },
            ..ScanOptions::default()
        };
        let entries = client.keyspace(name).unwrap().scan(scan).await.unwrap().entries;
        all.extend(entries.into_iter().map(|entry| Entry { dot: String::new(), ..entry }));
    }
    all
}

/// Writes forever. Records when each put to the eventual keyspace was sent (its value) and acknowledged.
async fn load(client: &Client, mut rng: SeededRng, probes: &mut Vec<(Timestamp, Timestamp)>) {
    let [bank, eventual] = ["bank", "beside"].map(|name| client.keyspace(name).unwrap());
    loop {
        let [one, other] = [0, 5].map(|first| (first + rng.below(5)).to_string());
        let value = rng.next_u64().to_string();
        let blind =
            WriteOptions { context: rng.percent(30).then(Bytes::new), ..write_at("eventual:one") };
        // Errors are ignored: the expected state is read from the cluster's own history.
        let _ = client.put_with(one.clone(), value.clone(), blind).await;
        let _ = client.put(other.clone(), value.clone()).await;
        let _ = client.delete(rng.below(10).to_string()).await;
        let both = Txn::default()
            .then(Operation::put(one, value.clone()))
            .then(Operation::put(other, value));
        let _ = bank.txn(both, WriteOptions::default()).await;
        let sent = SystemClock.now();
        if eventual.put_with("pulse", sent.to_string(), write_at("eventual:all")).await.is_ok() {
            probes.push((sent, SystemClock.now()));
        }
        sleep(WRITE_PAUSE).await;
    }
}

async fn last_saved_revision(cluster: &Cluster, dir: &str) -> u64 {
    cluster.expect(0, &format!("backup describe {dir} -o json")).await.json()["revision"]
        .as_u64()
        .unwrap()
}

async fn follow(cluster: &Cluster, dir: &str, extra_args: &[&str]) -> tokio::process::Child {
    let mut follower = cluster
        .command(&["backup", "follow", dir])
        .args(extra_args)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stderr = BufReader::new(follower.stderr.take().unwrap()).lines();
    let first = timeout(READY_TIMEOUT, stderr.next_line()).await.unwrap().unwrap().unwrap();
    assert!(first.starts_with("following"), "{first}");
    follower
}

/// Records the state at the next few whole seconds. Returns a random time after the first is backed up.
async fn record_states(
    cluster: &Cluster,
    dir: &str,
    rng: &mut SeededRng,
) -> BTreeMap<u64, Vec<Entry>> {
    let (client, mut states) = (cluster.client(), BTreeMap::new());
    let first = SystemClock.now().0.next_multiple_of(SECOND_MICROSECONDS);
    for count in 0..=rng.below(3) {
        let second = first + count * SECOND_MICROSECONDS;
        sleep(Timestamp(second).saturating_duration_since(SystemClock.now())).await;
        states.insert(second, state(&client, Some(Revision(second))).await);
    }
    wait_until("a second in the backup", READY_TIMEOUT, async || {
        last_saved_revision(cluster, dir).await >= first
    })
    .await;
    sleep(Duration::from_millis(rng.below(700))).await;
    states
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn destroyed_cluster_is_restored_to_any_second() {
    let (mut cluster, mut rng) = (start_empty_cluster(3).await, SeededRng::new(24));
    cluster.expect(0, "keyspace create bank --mode strong").await;
    cluster.expect(0, "range split 5 --keyspace bank").await;
    cluster.expect(0, "keyspace create beside --mode eventual --conflict last_write_wins").await;
    cluster.expect(0, "put pulse 0 --keyspace beside").await;
    for round in 0..count_from_env("QUORATE_ROUNDS", 2) {
        let work = tempfile::tempdir().unwrap();
        let (dir, client, mut probes) =
            (work.path().to_str().unwrap(), cluster.client(), Vec::new());
        let mut follower = follow(&cluster, dir, &["--every", "700ms"]).await;
        let mut states = tokio::select! {
            () = load(&client, SeededRng::new(rng.next_u64()), &mut probes) => unreachable!(),
            states = record_states(&cluster, dir, &mut rng) => states,
        };
        drop(cluster);
        follower.kill().await.unwrap();

        cluster = start_empty_cluster(3).await;
        let saved = last_saved_revision(&cluster, dir).await;
        states.retain(|second, _| *second <= saved);
        assert!(!states.is_empty(), "the backup ends too early, at {saved}");
        let (second, expected) =
            states.iter().nth(rng.below(states.len() as u64) as usize).unwrap();
        let at = Timestamp(*second).to_rfc3339();
        let restored =
            cluster.expect(0, &format!("backup restore {dir} --at {at} -o json")).await.json();
        assert_eq!(state(&cluster.client(), None).await, *expected, "round {round}");

        // The eventual keyspace has all writes up to the reported revision, and none after the target second.
        let eventual_keyspace =
            restored["keyspaces"].as_array().unwrap().iter().find(|one| one["name"] == "beside");
        let as_of = eventual_keyspace.unwrap()["revision"].as_u64().unwrap();
        let earliest = probes
            .iter()
            .rfind(|(_, acknowledged)| acknowledged.0 <= as_of)
            .map_or(0, |(sent, _)| sent.0);
        let probe: u64 =
            cluster.expect(0, "get pulse --keyspace beside").await.text().parse().unwrap();
        assert!(
            (earliest..=*second).contains(&probe),
            "round {round}: {probe} is not between {earliest} and {second}"
        );
        eprintln!("round {round}: {} keys as of {at}", expected.len());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_held_between_backup_passes_is_restored_with_its_lease() {
    let cluster = start_empty_cluster(1).await;
    let dir = &cluster.dir().join("backups").display().to_string();
    cluster.expect(0, &format!("backup create {dir}")).await;
    cluster.expect(0, "lease grant --ttl 10m --id c7").await;
    let lock_revision =
        &cluster.expect(0, "put lock mine --lease c7 -o json").await.json()["revision"];
    cluster.expect(0, "lease revoke c7").await;
    let mut follower = follow(&cluster, dir, &[]).await;
    follower.kill().await.unwrap();
    // The restore point is found even though newer backups have started.
    follower = follow(&cluster, dir, &["--every", "200ms", "--full-every", "500ms"]).await;
    wait_until("three backups", READY_TIMEOUT, async || {
        std::fs::read_dir(dir).unwrap().count() >= 3
    })
    .await;
    follower.kill().await.unwrap();
    cluster
        .expect(0, &format!("backup restore {dir} --at {lock_revision} --keyspace default=then"))
        .await;
    cluster.expect(0, "get lock --keyspace then").await;
    cluster.expect(0, "lease revoke c7 --keyspace then").await;
    cluster.expect(3, "get lock --keyspace then").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_uses_latest_point_across_overlapping_backups() {
    let cluster = start_empty_cluster(1).await;
    let dir = &cluster.dir().join("backups").display().to_string();
    let mut follower = follow(&cluster, dir, &["--every", "200ms"]).await;
    cluster.expect(0, &format!("backup create {dir} --full")).await;
    let last = cluster.client().put("last", "").await.unwrap().revision;
    wait_until("the put in the backup", READY_TIMEOUT, async || {
        last_saved_revision(&cluster, dir).await >= last.0
    })
    .await;
    follower.kill().await.unwrap();
    cluster.expect(0, &format!("backup expire {dir} --older-than 0s")).await;
    cluster.expect(0, &format!("backup restore {dir} --keyspace default=copy")).await;
    cluster.expect(0, "get last --keyspace copy").await;
}
