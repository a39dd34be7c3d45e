//! Exactly-once writes over real sockets: compare-and-set increments and pipelined puts over connections
//! that are dropped at random, while leaders are killed. Each write is applied once, or the client gets
//! an unknown outcome and then queries it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::StreamExt;
use quorate_client::{
    CasOutcome, Client, ClientError, ClientOptions, Expect, OutcomeState, WriteOptions,
};
use quorate_types::{Effect, RequestHandle};

use crate::harness::{Cluster, count_from_env, wait_until};
use crate::proxy::Proxy;

const DEFAULT_OPERATIONS: usize = 300;
const COUNTERS: usize = 2;
const PUTS_IN_FLIGHT: usize = 32;
/// Number of leader kills during the test.
const KILLS: u64 = 3;
/// Operations that complete before a killed leader is restarted.
const OPERATIONS_WHILE_DOWN: u64 = 10;
/// Minimum throughput expected despite the dropped connections.
const OPERATIONS_PER_SECOND_MIN: u64 = 5;
/// Maximum time to retry a request.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The final outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    Applied,
    NotApplied,
    TooOld,
}

/// Determines the outcome of a failed write from its error, or else by querying the cluster.
async fn resolve_outcome(client: &Client, error: &ClientError) -> WriteOutcome {
    match error.effect() {
        Effect::Applied => return WriteOutcome::Applied,
        Effect::None => return WriteOutcome::NotApplied,
        Effect::Unknown => {}
    }
    let Some(handle) = error.handle() else {
        return WriteOutcome::TooOld;
    };
    match outcome(client, handle).await {
        OutcomeState::Applied { succeeded, .. } if succeeded => WriteOutcome::Applied,
        OutcomeState::Applied { .. } | OutcomeState::NotApplied => WriteOutcome::NotApplied,
        OutcomeState::TooOld => WriteOutcome::TooOld,
    }
}

async fn outcome(client: &Client, handle: RequestHandle) -> OutcomeState {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match client.outcome(handle).await {
            Ok(response) => return response.state,
            Err(error) => {
                assert!(Instant::now() < deadline, "failed to query the outcome: {error}")
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Increments the counter from `expected`. Returns the outcome and the next expected value, if known.
async fn increment(client: &Client, expected: u64) -> (WriteOutcome, Option<u64>) {
    let expect = match expected {
        0 => Expect::Absent,
        _ => Expect::Value(expected.to_string().into()),
    };
    let value = (expected + 1).to_string();
    let options = WriteOptions::default();
    match client.compare_and_set("counter", expect, value, options).await {
        Ok(CasOutcome::Done(_)) => (WriteOutcome::Applied, Some(expected + 1)),
        Ok(CasOutcome::Refused { current, .. }) => {
            let current = current.map(|entry| parse_number(&entry.value));
            (WriteOutcome::NotApplied, current)
        }
        Err(error) => (resolve_outcome(client, &error).await, None),
    }
}

fn parse_number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).unwrap().parse().unwrap()
}

async fn read_counter(client: &Client) -> u64 {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match client.get("counter").await {
            Ok(got) => return got.entry.map_or(0, |entry| parse_number(&entry.value)),
            Err(error) => assert!(Instant::now() < deadline, "failed to read the counter: {error}"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Increments until the given number were applied. Returns the number with an unknown outcome.
async fn run_increments(client: Client, total: usize, done: Arc<AtomicU64>) -> u64 {
    let (mut applied, mut too_old, mut expected) = (0, 0, 0);
    while applied < total {
        let (result, next) = increment(&client, expected).await;
        match result {
            WriteOutcome::Applied => {
                applied += 1;
                done.fetch_add(1, Ordering::Relaxed);
            }
            WriteOutcome::NotApplied => {}
            WriteOutcome::TooOld => too_old += 1,
        }
        expected = match next {
            Some(next) => next,
            None => read_counter(&client).await,
        };
    }
    too_old
}

/// Puts the given number of keys, each once, concurrently on one pipeline.
async fn put_all(client: Client, total: usize, done: Arc<AtomicU64>) -> Vec<WriteOutcome> {
    let pipeline = client.pipeline();
    let puts = (0..total).map(|index| {
        let (pipeline, done) = (pipeline.clone(), done.clone());
        async move {
            let put = pipeline.put(format!("put-{index}"), "x".repeat(200)).await;
            done.fetch_add(1, Ordering::Relaxed);
            match put {
                Ok(_) => WriteOutcome::Applied,
                Err(error) => resolve_outcome(&pipeline, &error).await,
            }
        }
    });
    futures::stream::iter(puts).buffered(PUTS_IN_FLIGHT).collect().await
}

/// Checks that each key's version count matches the outcome reported to the client.
async fn check_puts(client: &Client, outcomes: &[WriteOutcome]) {
    let versions = (0..outcomes.len()).map(|index| {
        let client = client.clone();
        async move {
            let history = client.history(format!("put-{index}")).await.unwrap();
            history.entries.len()
        }
    });
    let versions: Vec<usize> =
        futures::stream::iter(versions).buffered(PUTS_IN_FLIGHT).collect().await;
    for (index, (result, versions)) in outcomes.iter().zip(versions).enumerate() {
        let is_consistent = match result {
            WriteOutcome::Applied => versions == 1,
            WriteOutcome::NotApplied => versions == 0,
            WriteOutcome::TooOld => versions <= 1,
        };
        assert!(is_consistent, "put-{index}: {result:?}, and {versions} versions");
    }
}

/// Kills and restarts leaders at even intervals over the workload.
async fn kill_leaders(cluster: &mut Cluster, done: &AtomicU64, work: u64) {
    let timeout = TIMEOUT + Duration::from_secs(work / OPERATIONS_PER_SECOND_MIN);
    let wait_for = async |goal| {
        let reached = async || done.load(Ordering::Relaxed) >= goal;
        wait_until("progress", timeout, reached).await;
    };
    for kill in 1..=KILLS {
        wait_for(work * kill / (KILLS + 1)).await;
        let leader = cluster.kill_leader().await;
        wait_for(done.load(Ordering::Relaxed) + OPERATIONS_WHILE_DOWN).await;
        cluster.node(leader).start();
    }
}

/// `QUORATE_OPERATIONS=10000` for the long run. It sets the number of increments and of puts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn writes_over_dropped_connections_are_applied_once() {
    let operations = count_from_env("QUORATE_OPERATIONS", DEFAULT_OPERATIONS);
    let mut cluster = Cluster::start(3).await;
    let mut proxies = Vec::new();
    for id in cluster.ids() {
        proxies.push(Proxy::start(cluster.node(id).listen, id).await);
    }
    let client = || {
        Client::connect(ClientOptions {
            endpoints: proxies.iter().map(|p| p.address.to_string()).collect(),
            ..ClientOptions::default()
        })
        .unwrap()
    };
    let done = Arc::<AtomicU64>::default();
    let per_counter = operations.div_ceil(COUNTERS);
    let counts =
        (0..COUNTERS).map(|_| tokio::spawn(run_increments(client(), per_counter, done.clone())));
    let counts: Vec<_> = counts.collect();
    let puts = tokio::spawn(put_all(client(), operations, done.clone()));
    kill_leaders(&mut cluster, &done, 2 * operations as u64).await;
    let outcomes = puts.await.unwrap();
    let mut too_old = 0;
    for task in counts {
        too_old += task.await.unwrap();
    }
    let direct = cluster.client();
    let applied = (per_counter * COUNTERS) as u64;
    let counted = read_counter(&direct).await;
    assert!(
        (applied..=applied + too_old).contains(&counted),
        "the counter is {counted} after {applied} increments and {too_old} unknown ones"
    );
    check_puts(&direct, &outcomes).await;
    let cuts: u64 = proxies.iter().map(Proxy::disconnects).sum();
    let count_with = |expected| outcomes.iter().filter(|f| **f == expected).count();
    eprintln!(
        "{applied} increments, {too_old} with unknown outcome; puts: {} applied, {} not applied, {} with \
         unknown outcome; {cuts} connections dropped, {KILLS} leaders killed",
        count_with(WriteOutcome::Applied),
        count_with(WriteOutcome::NotApplied),
        count_with(WriteOutcome::TooOld),
    );
    assert!(cuts > KILLS, "too few dropped connections: {cuts}");
}
