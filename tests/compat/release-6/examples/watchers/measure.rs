//! Measures the delay from a put's acknowledgement to its event, for many watchers of one prefix, and checks
//! that each watcher receives each event once and in order. Shared by the example `watchers` and the test
//! `many_watch_one_prefix`, which choose the number of watchers and the rate.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;

use quorate_client::{Client, ClientError, Watch, WatchOptions};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The watched key prefix.
const PREFIX: &str = "watched/";
/// Number of watchers that share a connection.
const PER_CONNECTION: usize = 100;
const KEYS: u32 = 100;
const VALUE_BYTES: usize = 100;
/// Width of a histogram bucket, in microseconds.
const BUCKET_US: u32 = 100;

pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Delays from the acknowledgement of a put to the delivery of its event.
pub struct Delays {
    /// Time until all puts were acknowledged. The next field is the time until all events arrived.
    pub written: Duration,
    pub delivered: Duration,
    /// Number of events in each histogram bucket.
    buckets: BTreeMap<u32, u64>,
}

impl Delays {
    /// Returns the delay at the given quantile, from 0 to 1.
    pub fn percentile(&self, quantile: f64) -> Duration {
        let all: u64 = self.buckets.values().sum();
        let mut remaining = (all as f64 * quantile).ceil() as u64;
        for (bucket, count) in &self.buckets {
            if *count >= remaining {
                return Duration::from_micros(u64::from((bucket + 1) * BUCKET_US));
            }
            remaining -= count;
        }
        Duration::ZERO
    }
}

/// Starts watches, a hundred per connection. `connect` opens each connection.
pub async fn start_watches(
    connect: impl Fn(usize) -> Result<Client, ClientError>,
    watchers: usize,
) -> Result<Vec<Watch>, ClientError> {
    let mut watches = Vec::with_capacity(watchers);
    for connection in 0..watchers.div_ceil(PER_CONNECTION) {
        let client = connect(connection)?;
        while watches.len() < watchers.min((connection + 1) * PER_CONNECTION) {
            watches.push(client.watch(WatchOptions::prefix(PREFIX)).await?);
        }
    }
    Ok(watches)
}

/// The events that one watcher received: a hash of their revisions in order, and their arrival times.
struct ReceivedEvents {
    hash: u64,
    at_us: Vec<u32>,
}

/// Hashes revisions in order.
fn hash(revisions: impl Iterator<Item = u64>) -> u64 {
    let mut hasher = DefaultHasher::new();
    revisions.for_each(|revision| hasher.write_u64(revision));
    hasher.finish()
}

async fn follow(
    mut watch: Watch,
    events: u32,
    started: Instant,
) -> Result<ReceivedEvents, ClientError> {
    let mut hasher = DefaultHasher::new();
    let mut at_us = Vec::with_capacity(events as usize);
    while at_us.len() < events as usize {
        let batch = watch.next_batch().await?;
        let now = micros_since(started);
        for event in &batch.events {
            hasher.write_u64(event.entry.revision.0);
            at_us.push(now);
        }
    }
    let hash = hasher.finish();
    Ok(ReceivedEvents { hash, at_us })
}

fn micros_since(started: Instant) -> u32 {
    u32::try_from(started.elapsed().as_micros()).unwrap_or(u32::MAX)
}

/// Puts at a steady rate. Returns the time of each acknowledgement, by revision.
async fn write(
    client: &Client,
    rate: u32,
    events: u32,
    started: Instant,
) -> Result<BTreeMap<u64, u32>, ClientError> {
    let mut puts = JoinSet::new();
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    for number in 0..events {
        ticks.tick().await;
        let client = client.clone();
        puts.spawn(async move {
            let key = format!("{PREFIX}{}", number % KEYS);
            let put = client.put(key, "x".repeat(VALUE_BYTES)).await;
            put.map(|put| (put.revision.0, micros_since(started)))
        });
    }
    puts.join_all().await.into_iter().collect()
}

/// Sends `events` puts at `rate` per second and measures their delivery to all `watches`.
///
/// # Errors
///
/// A put failed, or a watcher did not receive each event once and in order.
pub async fn measure(
    writer: &Client,
    watches: Vec<Watch>,
    (rate, events): (u32, u32),
) -> Result<Delays, BoxError> {
    let started = Instant::now();
    let mut following = JoinSet::new();
    for watch in watches {
        following.spawn(follow(watch, events, started));
    }
    let acknowledged = write(writer, rate, events, started).await?;
    let written = started.elapsed();
    let expected = hash(acknowledged.keys().copied());
    let mut buckets: BTreeMap<u32, u64> = BTreeMap::new();
    while let Some(received) = following.join_next().await {
        let received = received??;
        if received.hash != expected {
            return Err("a watcher received an event twice, out of order, or not at all".into());
        }
        for (received, acknowledged) in received.at_us.iter().zip(acknowledged.values()) {
            let delay = received.saturating_sub(*acknowledged);
            *buckets.entry(delay / BUCKET_US).or_default() += 1;
        }
    }
    Ok(Delays { written, delivered: started.elapsed(), buckets })
}
