//! A waiter for a lock outlasts outages and its own lease.

use std::time::Duration;

use quorate_client::{Client, ClientError, HeldLock, Request, WriteOptions};
use quorate_types::{LeaseId, Reason};

use crate::cluster::{Cluster, Fault};
use crate::leases::{count, wait_until};

/// Long enough that no keep-alive takes a scripted fault.
const TTL: Duration = Duration::from_secs(600);

/// Without retries, each fault fails a whole request, as an outage does.
fn client(cluster: &Cluster) -> Client {
    Client::clone(&cluster.client_with(|options| options.retries = false).pipeline())
}

async fn lock(client: &Client) -> Result<HeldLock, ClientError> {
    let locking = client.lock("lock", "mine", TTL, Duration::MAX);
    tokio::time::timeout(Duration::from_secs(30), locking).await.unwrap().map(Option::unwrap)
}

#[tokio::test]
async fn transient_errors_are_retried() {
    let cluster = Cluster::start(1);
    let outage = Fault::Refuse("NO_MAJORITY", "none");
    cluster.faults([outage.clone(), Fault::None, outage, Fault::LoseRequest]);
    lock(&client(&cluster)).await.unwrap();
}

#[tokio::test]
async fn errors_are_returned_if_they_are_permanent_or_the_wait_is_over() {
    let cluster = Cluster::start(1);
    let client = client(&cluster);
    cluster.faults([Fault::None, Fault::Refuse("PERMISSION_DENIED", "none")]);
    assert_eq!(lock(&client).await.unwrap_err().reason(), Some(Reason::PermissionDenied));
    cluster.isolate([0]);
    let error = client.lock("lock", "mine", TTL, Duration::from_millis(100)).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::NoMajority));
}

#[tokio::test]
async fn a_waiter_recognizes_its_key_after_a_lost_response() {
    let cluster = Cluster::start(1);
    let client = client(&cluster);
    cluster.faults([Fault::None, Fault::LoseResponse]);
    let held = lock(&client).await.unwrap();
    let entry = client.get("lock").await.unwrap().entry.unwrap();
    assert_eq!((held.fence.token, held.lease.id), (entry.revision, LeaseId(1)));
}

#[tokio::test]
async fn a_key_whose_lease_has_ended_is_not_held() {
    let cluster = Cluster::start(1);
    cluster.faults([Fault::None, Fault::LoseResponse, Fault::EndLeases]);
    assert_eq!(lock(&client(&cluster)).await.unwrap().lease.id, LeaseId(2));
}

#[tokio::test]
async fn a_lease_that_ends_during_the_wait_is_replaced() {
    let cluster = Cluster::start(1);
    let client = client(&cluster);
    client.put("lock", "of others").await.unwrap();
    let release = async {
        let attempts = || count(&cluster, |it| matches!(it, Request::CompareAndSet(_)));
        wait_until("an attempt", || attempts() > 0).await;
        cluster.end_leases();
        client.delete_prefix("lock", WriteOptions::default()).finish(|_| {}).await.unwrap();
    };
    assert_eq!(tokio::join!(lock(&client), release).0.unwrap().lease.id, LeaseId(2));
}
