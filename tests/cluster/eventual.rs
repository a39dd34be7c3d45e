//! The eventual store on real processes: it accepts writes while two of three primaries are down, and
//! all replicas converge when they return.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_client::{Client, ClientOptions};
use quorate_proto::v1::{EventualStatus, RangeStatus};
use quorate_types::{KeyspaceOptions, Mode};

use crate::harness::{
    Cluster, READY_TIMEOUT, count_from_env, read_at, retry, wait_until, write_at,
};

const CLIENTS: u64 = 8;
pub const KEYSPACE: &str = "carts";
/// `QUORATE_SECONDS=30` for the long run. A stall on a busy machine delays one request per client, so
/// the run needs enough other requests.
const DEFAULT_SECONDS: usize = 12;
/// Availability target: `FAST_PER_MILLE` of 1,000 requests complete within this time. None may wait for
/// failure detection. A busy machine alone makes some take 0.2 s.
const LATENCY_LIMIT: Duration = Duration::from_millis(400);
const FAST_PER_MILLE: u64 = 999;
/// Maximum time to converge after the last node has restarted.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn create_eventual_keyspace(cluster: &Cluster) {
    let options = KeyspaceOptions { mode: Mode::Eventual, ..KeyspaceOptions::default() };
    let client = cluster.client();
    let created = client.admin().create_keyspace(KEYSPACE, &options).await;
    created.unwrap();
    let carts = client.keyspace(KEYSPACE).unwrap();
    wait_until("the new keyspace", READY_TIMEOUT, async || carts.put("ready", "").await.is_ok())
        .await;
}

async fn first_range(client: &Client, hash: bool) -> Option<RangeStatus> {
    let ranges = client.admin().ranges(KEYSPACE, hash).await.ok()?;
    ranges.into_iter().next()
}

/// Waits until all primaries hold the same data, and returns their statuses.
async fn wait_for_convergence(cluster: &Cluster, timeout: Duration) -> Vec<EventualStatus> {
    let client = cluster.client();
    retry("all primaries to converge", timeout, async || {
        let range = first_range(&client, true).await.unwrap_or_default();
        let stores = Vec::from_iter(range.replicas.iter().filter_map(|it| it.eventual.clone()));
        let is_same = |it: &EventualStatus| !it.hash.is_empty() && it.hash == stores[0].hash;
        let converged =
            stores.len() == 3 && range.replicas.len() == 3 && stores.iter().all(is_same);
        converged.then_some(stores).ok_or(range)
    })
    .await
}

/// Counters and stop flag shared by the clients.
#[derive(Default)]
struct LoadStats {
    requests: AtomicU64,
    fast: AtomicU64,
    stop: AtomicBool,
}

/// Puts and reads back one key after another until stopped. Returns the writes that were
/// acknowledged.
async fn put_and_get(
    client: Client,
    number: u64,
    stats: Arc<LoadStats>,
) -> BTreeMap<String, String> {
    let mut acknowledged = BTreeMap::new();
    for count in 0_u64.. {
        if stats.stop.load(Ordering::Relaxed) {
            break;
        }
        let (key, value) = (format!("{number}/{count}"), format!("value {count}"));
        let started = Instant::now();
        let put = client.put_with(key.clone(), value.clone(), write_at("eventual:one")).await;
        count_request(&stats, put.is_ok(), started);
        if put.is_err() {
            continue;
        }
        let started = Instant::now();
        let got = client.get_with(key.clone(), read_at("eventual:one")).await;
        let seen = got.ok().and_then(|got| got.entry).map(|entry| entry.value);
        // The replica may not have the write yet. This only checks availability.
        count_request(&stats, seen.is_none_or(|seen| seen == value), started);
        acknowledged.insert(key, value);
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    acknowledged
}

fn count_request(stats: &LoadStats, is_correct: bool, started: Instant) {
    stats.requests.fetch_add(1, Ordering::Relaxed);
    if is_correct && started.elapsed() <= LATENCY_LIMIT {
        stats.fast.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn eventual_puts_succeed_with_two_of_three_primaries_down() {
    let mut cluster = Cluster::start(5).await;
    create_eventual_keyspace(&cluster).await;
    let range = first_range(&cluster.client(), false).await.unwrap();
    let primaries: Vec<u64> = range.replicas.iter().map(|replica| replica.node).collect();
    assert_eq!(primaries.len(), 3);
    let survivors: Vec<u64> = cluster.ids();
    let survivors: Vec<u64> =
        survivors.into_iter().filter(|id| !primaries[..2].contains(id)).collect();
    let endpoints: Vec<String> =
        survivors.iter().map(|id| cluster.node(*id).listen.to_string()).collect();
    let stats = Arc::new(LoadStats::default());
    let clients = (0..CLIENTS).map(|number| {
        let options = ClientOptions {
            endpoints: endpoints.clone(),
            keyspace: KEYSPACE.to_owned(),
            ..ClientOptions::default()
        };
        let client = Client::connect(options).unwrap();
        tokio::spawn(put_and_get(client, number, stats.clone()))
    });
    let clients: Vec<_> = clients.collect();
    let seconds = count_from_env("QUORATE_SECONDS", DEFAULT_SECONDS) as u64;
    tokio::time::sleep(Duration::from_secs(seconds) / 3).await;
    for id in &primaries[..2] {
        cluster.node(*id).kill();
    }
    tokio::time::sleep(Duration::from_secs(seconds) * 2 / 3).await;
    stats.stop.store(true, Ordering::Relaxed);
    let mut acknowledged = BTreeMap::new();
    for client in clients {
        acknowledged.extend(client.await.unwrap());
    }
    let requests = stats.requests.load(Ordering::Relaxed);
    let fast = stats.fast.load(Ordering::Relaxed);
    eprintln!(
        "{fast} of {requests} requests served within {LATENCY_LIMIT:?}, {} writes acknowledged",
        acknowledged.len()
    );
    assert!(fast * 1000 >= requests * FAST_PER_MILLE, "{fast} of {requests}");
    for id in &primaries[..2] {
        cluster.node(*id).start();
    }
    let restarted = Instant::now();
    cluster.ready().await;
    let stores = wait_for_convergence(&cluster, CONVERGENCE_TIMEOUT).await;
    eprintln!(
        "all primaries hold the same {} bytes {:?} after they were started",
        stores[0].record_bytes,
        restarted.elapsed()
    );
    let client = cluster.client().keyspace(KEYSPACE).unwrap();
    for (key, value) in &acknowledged {
        let got = client.get(key.clone()).await.unwrap();
        assert_eq!(got.entry.map(|entry| entry.value), Some(value.clone().into()), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn deletes_leave_no_tombstones_and_keys_are_not_resurrected() {
    let mut cluster = Cluster::start(3).await;
    create_eventual_keyspace(&cluster).await;
    let client = cluster.client().keyspace(KEYSPACE).unwrap();
    client.delete("ready").await.unwrap();
    let keys = count_from_env("QUORATE_KEYS", 300);
    for key in 0..keys {
        client.put(format!("k{key}"), vec![7; 100]).await.unwrap();
    }
    wait_for_convergence(&cluster, CONVERGENCE_TIMEOUT).await;
    cluster.node(3).kill();
    for key in 0..keys {
        client.delete(format!("k{key}")).await.unwrap();
    }
    let admin = cluster.client();
    let are_empty = async |nodes: usize| {
        let Some(range) = first_range(&admin, true).await else {
            return false;
        };
        let replicas = range.replicas.iter();
        let stores = replicas.filter_map(|replica| replica.eventual.as_ref());
        stores.map(|store| store.record_bytes).eq(vec![0; nodes])
    };
    let on_two = async || are_empty(2).await;
    wait_until("two empty stores", CONVERGENCE_TIMEOUT, on_two).await;
    cluster.restart(&[3]).await;
    wait_for_convergence(&cluster, CONVERGENCE_TIMEOUT).await;
    let on_three = async || are_empty(3).await;
    wait_until("three empty stores", CONVERGENCE_TIMEOUT, on_three).await;
    for key in 0..keys {
        let got = client.get(format!("k{key}")).await.unwrap();
        assert!(got.entry.is_none(), "k{key} was resurrected");
    }
}
