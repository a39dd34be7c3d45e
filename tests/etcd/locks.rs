//! etcd's locks and elections have one holder at a time, in arrival order. A waiter that gives up does
//! not block the others.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, RangeRequest};
use quorate_proto::etcd::v3electionpb::election_client::ElectionClient;
use quorate_proto::etcd::v3electionpb::{
    CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest,
};
use quorate_proto::etcd::v3lockpb::lock_client::LockClient;
use quorate_proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use tonic::transport::{Channel, Endpoint};

use super::servers::start_quorate;
use crate::harness::retry;

/// Maximum time to wait for an expected result.
const TIMEOUT: Duration = Duration::from_secs(20);

async fn lease(channel: &Channel) -> i64 {
    let request = LeaseGrantRequest { ttl: 60, id: 0 };
    let response = LeaseClient::new(channel.clone()).lease_grant(request).await;
    response.unwrap().into_inner().id
}

/// Waits until the queue of `name` has `count` entries, including the holder.
async fn wait_for_queue_length(channel: &Channel, name: &str, count: i64) {
    let request = RangeRequest {
        key: Bytes::from(format!("{name}/")),
        range_end: Bytes::from(format!("{name}0")),
        count_only: true,
        ..RangeRequest::default()
    };
    let mut client = KvClient::new(channel.clone());
    retry(&format!("{count} entries in {name}"), TIMEOUT, async || {
        let found = client.range(request.clone()).await.unwrap().into_inner();
        (found.count == count).then_some(()).ok_or(found.count)
    })
    .await;
}

fn lock(channel: &Channel, lease: i64) -> tokio::task::JoinHandle<(Bytes, i64)> {
    let mut client = LockClient::new(channel.clone());
    let mut reader = KvClient::new(channel.clone());
    tokio::spawn(async move {
        let name = Bytes::from_static(b"door");
        let response = client.lock(LockRequest { name, lease }).await.unwrap();
        let key = response.into_inner().key;
        let request = RangeRequest { key: key.clone(), ..RangeRequest::default() };
        let row = reader.range(request).await.unwrap().into_inner().kvs.remove(0);
        (key, row.create_revision)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_and_elections_are_held_by_one_at_a_time() {
    let server = start_quorate(3).await;
    let endpoint = Endpoint::from_shared(server.etcd[0].clone()).unwrap();
    let channel = endpoint.connect().await.unwrap();
    let mut leases = Vec::new();
    for _ in 0..4 {
        leases.push(lease(&channel).await);
    }

    let (first, token) = lock(&channel, leases[0]).await.unwrap();
    let (again, same) = lock(&channel, leases[0]).await.unwrap();
    assert_eq!((&again, same), (&first, token), "the lock is reentrant");
    let second = lock(&channel, leases[1]);
    wait_for_queue_length(&channel, "door", 2).await;
    let third = lock(&channel, leases[2]);
    wait_for_queue_length(&channel, "door", 3).await;
    // The second client cancels while it waits.
    second.abort();
    wait_for_queue_length(&channel, "door", 2).await;
    assert!(!third.is_finished(), "the lock has two holders");
    let mut locks = LockClient::new(channel.clone());
    locks.unlock(UnlockRequest { key: first }).await.unwrap();
    let (_, next) = tokio::time::timeout(TIMEOUT, third).await.unwrap().unwrap();
    assert!(next > token, "token {next} is not greater than {token}");
    // Revoking the holder's lease releases the lock.
    let fourth = lock(&channel, leases[3]);
    wait_for_queue_length(&channel, "door", 2).await;
    let revoke = LeaseRevokeRequest { id: leases[2] };
    LeaseClient::new(channel.clone()).lease_revoke(revoke).await.unwrap();
    tokio::time::timeout(TIMEOUT, fourth).await.unwrap().unwrap();

    elections(&channel, (leases[0], leases[1])).await;
}

async fn elections(channel: &Channel, (one, other): (i64, i64)) {
    let mut client = ElectionClient::new(channel.clone());
    let name = Bytes::from_static(b"chair");
    let leader_request = || LeaderRequest { name: name.clone() };
    let no_leader = client.leader(leader_request()).await.unwrap_err();
    assert_eq!(no_leader.message(), "election: no leader");
    let campaign = |lease, value: &'static str| CampaignRequest {
        name: Bytes::from_static(b"chair"),
        lease,
        value: Bytes::from_static(value.as_bytes()),
    };
    let mut observed = client.observe(leader_request()).await.unwrap().into_inner();
    let won = client.campaign(campaign(one, "a")).await.unwrap().into_inner();
    let mut rival = client.clone();
    let waiting = tokio::spawn(async move { rival.campaign(campaign(other, "b")).await });
    wait_for_queue_length(channel, "chair", 2).await;
    let proclaim_request = |value: &'static str| ProclaimRequest {
        leader: won.leader.clone(),
        value: Bytes::from_static(value.as_bytes()),
    };
    client.proclaim(proclaim_request("a2")).await.unwrap();
    let leader_kv = client.leader(leader_request()).await.unwrap().into_inner().kv.unwrap();
    assert_eq!(&leader_kv.value[..], b"a2");
    assert!(!waiting.is_finished(), "the election has two leaders");
    let resign = ResignRequest { leader: won.leader.clone() };
    client.resign(resign).await.unwrap();
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    let late = client.proclaim(proclaim_request("a3")).await.unwrap_err();
    assert_eq!(late.message(), "election: not leader");
    let mut seen = Vec::new();
    while seen.last().is_none_or(|value: &Bytes| value != "b") {
        let response = tokio::time::timeout(TIMEOUT, observed.message()).await;
        let response = response.expect("a notification of the new leader").unwrap().unwrap();
        seen.push(response.kv.unwrap().value);
    }
    assert!(seen.iter().any(|value| value.starts_with(b"a")), "{seen:?}");
}
