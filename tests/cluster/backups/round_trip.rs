//! Random writes to every kind of keyspace, backed up incrementally. The restored cluster must serve reads
//! and further writes like the original. `QUORATE_SEEDS` sets the number of runs.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use quorate_client::{Client, Entry, Got, ReadOptions, WriteOptions};
use quorate_types::LeaseId;
use quorate_types::rng::SeededRng;

use super::start_empty_cluster;
use crate::harness::{Cluster, count_from_env, read_at, write_at};

/// Keyspace names and extra options. Each name encodes the mode and the conflict policy.
const KINDS: [(&str, &str); 14] = [
    ("strong-siblings", ""),
    ("strong-siblings-hashed", "--partitioning hash(3)"),
    ("strong-siblings-forgets", "--history 0"),
    ("mixed-siblings", ""),
    ("mixed-siblings-forgets", "--history 0 --partitioning hash(2)"),
    ("mixed-last_write_wins", ""),
    ("mixed-counter", ""),
    ("mixed-set", ""),
    ("mixed-map", ""),
    ("eventual-siblings", "--partitioning hash(2)"),
    ("eventual-last_write_wins", ""),
    ("eventual-counter", ""),
    ("eventual-set", ""),
    ("eventual-map", ""),
];
const KEYS: [&[u8]; 6] = [b"\0", b"a", b"a\0", b"m", b"z", b"\xff\xff"];
const LEASES: [LeaseId; 2] = [LeaseId(1), LeaseId(0x7a << 56)];
const HOUR: Duration = Duration::from_secs(3600);

fn mode_and_policy(name: &str) -> (&str, &str) {
    let mut words = name.split('-');
    words.next().zip(words.next()).unwrap()
}

async fn write(client: &Client, rng: &mut SeededRng) {
    let (mode, policy) = mode_and_policy(client.keyspace_name());
    let key = KEYS[rng.below(KEYS.len() as u64) as usize];
    let deletes = rng.percent(20);
    let is_strong = mode == "strong" || mode == "mixed" && (deletes || rng.percent(40));
    let mut options = write_at(if is_strong { "linearizable" } else { "eventual:all" });
    let word = rng.below(4).to_string();
    let done = match policy {
        _ if deletes => client.delete_with(key, options).await.map(drop),
        "counter" => client.increment(key, rng.below(99) as i64 - 30, options).await.map(drop),
        "set" if rng.percent(30) => client.set_remove(key, [word], options).await.map(drop),
        "set" => client.set_add(key, [word], options).await.map(drop),
        "map" => client.map_put(key, word, rng.next_u64().to_string(), options).await.map(drop),
        _ => {
            options.ttl = rng.percent(30).then_some(HOUR);
            options.context = (!is_strong && rng.percent(70)).then(Bytes::new);
            options.lease = (is_strong && options.ttl.is_none() && rng.percent(50))
                .then(|| LEASES[rng.below(2) as usize]);
            // Large values force page breaks, including between versions of one key.
            let bytes = if mode == "strong" && rng.percent(30) { 400_000 } else { rng.below(9) };
            client
                .put_with(key, vec![rng.next_u64() as u8; bytes as usize], options)
                .await
                .map(drop)
        }
    };
    done.unwrap();
}

/// Formats an entry without its dot, which is specific to the cluster.
fn describe_entry(entry: &Entry) -> String {
    let Entry { value, revision, expires_at, siblings, .. } = entry;
    format!(
        "{:?} x {} at {revision} until {expires_at:?} of {siblings}",
        value.first(),
        value.len()
    )
}

/// Returns everything that clients can observe in a keyspace.
async fn dump_keyspace(client: &Client) -> Vec<String> {
    let (name, mut all) = (client.keyspace_name(), Vec::new());
    let has_log = !name.starts_with("eventual");
    for key in KEYS {
        let got = client.get(key).await.unwrap();
        let values: Vec<String> =
            got.entry.iter().chain(&got.siblings).map(describe_entry).collect();
        all.push(format!("{name} {key:?}: {values:?} {:?}", got.typed));
        if has_log && !name.ends_with("forgets") {
            let history =
                client.history_with(key, 100, ReadOptions::default()).await.unwrap().entries;
            all.extend(history.iter().map(|version| {
                format!("{name} {key:?} was {} {}", describe_entry(&version.entry), version.deleted)
            }));
        }
    }
    if has_log {
        all.push(format!("{name} {:?}", client.leases().await.unwrap()));
    }
    all
}

/// Checks that a context covers all restored values, and none written after it was read.
async fn check_contexts(client: &Client) {
    let read = read_at("eventual:all");
    for key in KEYS {
        let restored = client.get_with(key, read.clone()).await.unwrap();
        let count = |got: &Got| {
            got.entry
                .iter()
                .chain(&got.siblings)
                .map(|entry| entry.dot.clone())
                .collect::<BTreeSet<_>>()
                .len()
        };
        for (context, expected_count) in
            [(Bytes::new(), count(&restored) + 1), (restored.receipt.context, 2)]
        {
            let options = WriteOptions { context: Some(context), ..write_at("eventual:all") };
            client.put_with(key, "new", options).await.unwrap();
            let got = client.get_with(key, read.clone()).await.unwrap();
            assert_eq!(count(&got), expected_count, "{got:?}");
        }
    }
}

fn clients(cluster: &Cluster) -> [Client; KINDS.len()] {
    let client = cluster.client();
    KINDS.map(|(name, _)| client.keyspace(name).unwrap())
}

/// Writes, splits and makes a backup once for each of `split_keys`.
async fn populate(cluster: &Cluster, dir: &str, split_keys: &[&str], rng: &mut SeededRng) {
    for ((name, extra_args), client) in KINDS.into_iter().zip(clients(cluster)) {
        let (mode, policy) = mode_and_policy(name);
        let create =
            format!("keyspace create {name} --mode {mode} --conflict {policy} {extra_args}");
        cluster.expect(0, &create).await;
        for id in LEASES.into_iter().filter(|_| mode != "eventual") {
            client.grant_lease(HOUR, Some(id)).await.unwrap();
        }
    }
    for split_key in split_keys {
        for client in clients(cluster) {
            for _ in 0..12 {
                write(&client, rng).await;
            }
        }
        for name in ["strong-siblings", "strong-siblings-forgets", "mixed-siblings"] {
            cluster.expect(0, &format!("range split {split_key} --keyspace {name}")).await;
        }
        cluster.expect(0, &format!("backup create {dir}")).await;
        let verified = cluster.expect(0, &format!("backup verify {dir}")).await;
        assert_eq!(verified.stderr, "", "every keyspace has a digest");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn indexes_and_eviction_limit_are_restored() {
    let work = tempfile::tempdir().unwrap();
    let dir = work.path().to_str().unwrap();
    let original = start_empty_cluster(1).await;
    for line in [
        "keyspace create users --mode strong",
        "keyspace create pages --mode eventual --evict-above 5000",
        "put ada 1 --keyspace users",
        "index create by-value --keyspace users --on value --unique",
        &format!("backup create {dir}"),
    ] {
        original.expect(0, line).await;
    }
    let restored = start_empty_cluster(1).await;
    restored.expect(0, &format!("backup restore {dir}")).await;
    let query = "query --keyspace users --index by-value --equals 1 --keys-only";
    assert_eq!(restored.expect(0, query).await.text(), "ada");
    restored.expect(4, "put eve 1 --keyspace users").await;
    let shown = restored.expect(0, "keyspace show pages -o json").await;
    assert_eq!(shown.json()["evict_above_bytes"], 5000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_node_equals_original() {
    restore_and_compare(1, &["m", "b"], 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restored_cluster_equals_original() {
    for seed in 0..count_from_env("QUORATE_SEEDS", 1) {
        restore_and_compare(3, &["m", "b", "y"], seed as u64).await;
    }
}

async fn restore_and_compare(nodes: u64, split_keys: &[&str], seed: u64) {
    let work = tempfile::tempdir().unwrap();
    let dir = work.path().to_str().unwrap();
    let original = start_empty_cluster(nodes).await;
    populate(&original, dir, split_keys, &mut SeededRng::new(seed)).await;
    let expected = futures::future::join_all(clients(&original).iter().map(dump_keyspace)).await;
    drop(original);
    let restored = start_empty_cluster(nodes).await;
    restored.expect(0, &format!("backup restore {dir}")).await;
    for (client, expected) in clients(&restored).iter().zip(expected) {
        assert_eq!(dump_keyspace(client).await, expected, "seed {seed}");
        if let ("mixed" | "eventual", "siblings") = mode_and_policy(client.keyspace_name()) {
            check_contexts(client).await;
        }
    }
}
