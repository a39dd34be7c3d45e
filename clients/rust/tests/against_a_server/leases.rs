//! The lease keeper: it survives failures of individual requests, and reports when the
//! lease is lost.

use std::time::Duration;

use quorate_client::{Client, LeaseLost, Request, WriteOptions};
use tokio::time::Instant;

use crate::cluster::{Cluster, Fault, LEASE_TTL_MILLISECONDS};

const TTL: Duration = Duration::from_millis(LEASE_TTL_MILLISECONDS);
const TIMEOUT: Duration = Duration::from_secs(20);

pub fn count(cluster: &Cluster, predicate: impl Fn(&Request) -> bool) -> usize {
    let seen = cluster.received();
    seen.iter().filter(|seen| predicate(&seen.request)).count()
}

fn renewals(cluster: &Cluster) -> usize {
    count(cluster, |request| matches!(request, Request::LeaseKeepAlive(_)))
}

pub async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn lease_is_renewed_until_it_ends() {
    let cluster = Cluster::start(2);
    let client = cluster.client().pipeline();
    let granted = client.grant_lease(TTL, None).await.unwrap();
    assert_eq!(granted.ttl, TTL);
    assert!(granted.lives_until <= Instant::now() + TTL);
    let mut keeper = client.keep_lease(&granted);
    cluster.faults([Fault::LoseResponse, Fault::Refuse("NO_LEADER", "none"), Fault::LoseRequest]);
    wait_until("six renewals", || renewals(&cluster) >= 6).await;
    assert!(!keeper.is_lost());
    cluster.end_leases();
    let lost = tokio::time::timeout(TIMEOUT, keeper.lost()).await.unwrap();
    assert!(matches!(lost, LeaseLost::Over), "{lost}");
}

#[tokio::test]
async fn unrenewed_lease_is_lost_by_the_local_clock() {
    lose_lease().await;
}

#[tokio::test]
#[ignore = "timing"]
async fn the_loss_of_a_lease_is_reported_when_it_expires() {
    let late = lose_lease().await;
    assert!(late < Duration::from_millis(500), "{late:?} after the lease expired");
}

/// Refuses all renewals of a lease. Returns how long after its expiry the loss was reported.
async fn lose_lease() -> Duration {
    let cluster = Cluster::start(1);
    let client = cluster.client().pipeline();
    let granted = client.grant_lease(TTL, None).await.unwrap();
    cluster.faults(vec![Fault::Refuse("NO_MAJORITY", "none"); 10_000]);
    let mut keeper = client.keep_lease(&granted);
    let lost = tokio::time::timeout(TIMEOUT, keeper.lost()).await.unwrap();
    assert!(matches!(lost, LeaseLost::Silence(_)), "{lost}");
    Instant::now().saturating_duration_since(granted.lives_until)
}

#[tokio::test]
async fn dropped_keeper_stops_renewing() {
    let cluster = Cluster::start(1);
    let client = cluster.client().pipeline();
    let granted = client.grant_lease(TTL, None).await.unwrap();
    let keeper = client.keep_lease(&granted);
    wait_until("a renewal", || renewals(&cluster) >= 1).await;
    drop(keeper);
    let before = renewals(&cluster);
    // Twice the time between two renewals.
    let later = Instant::now() + TTL;
    wait_until("time passes", || Instant::now() >= later).await;
    assert!(renewals(&cluster) <= before + 1, "renewals continue after the drop");
}

/// The scripted servers do not support watches.
#[tokio::test]
async fn lock_is_polled_without_a_watch() {
    let cluster = Cluster::start(1);
    let client = Client::clone(&cluster.client().pipeline());
    client.put("lock", "of others").await.unwrap();
    let waiting = client.clone();
    let waiting =
        tokio::spawn(async move { waiting.lock("lock", "mine", TTL, TIMEOUT).await.unwrap() });
    let attempts = || count(&cluster, |request| matches!(request, Request::CompareAndSet(_)));
    wait_until("three attempts", || attempts() >= 3).await;
    let mut deletion = client.delete_prefix("lock", WriteOptions::default());
    deletion.finish(|_| {}).await.unwrap();
    let held = tokio::time::timeout(TIMEOUT, waiting).await.unwrap();
    assert!(held.unwrap().is_some());
}
