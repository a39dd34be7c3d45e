//! etcd's watches when the watch, or its node's replica, is behind a compaction.

use std::time::Duration;

use futures::stream;
use quorate_gateway::request::handler::Handler;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use quorate_proto::v1;
use quorate_types::KeyspaceOptions;
use tonic::Streaming;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::strong;

pub(super) const KEY: &str = "k";
const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the keyspace. Returns its leader and a follower.
pub(super) async fn create(world: &TestCluster) -> (usize, usize) {
    world.create("etcd", v1::KeyspaceOptions { api: "etcd".to_owned(), ..strong("ordered") }).await;
    world.await_filled("etcd").await;
    let (leader, [follower, _]) = world.followers("etcd", KEY).await;
    (leader, follower)
}

pub(super) fn services(world: &TestCluster, node: usize) -> Handler {
    quorate_etcd::in_process_services(world.gateways[node].clone(), "etcd".to_owned())
}

/// Puts the key `count` times. Returns the last revision.
pub(super) async fn put(kv: &mut KvClient<Handler>, count: usize) -> i64 {
    let mut revision = 0;
    for _ in 0..count {
        let put = kv.put(PutRequest { key: KEY.into(), ..PutRequest::default() }).await;
        revision = put.unwrap().into_inner().header.unwrap().revision;
    }
    revision
}

async fn watch(services: Handler, start_revision: i64) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: KEY.into(), start_revision, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let responses = WatchClient::new(services).watch(stream::iter([request])).await;
    let mut responses = responses.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    responses
}

/// Reads up to revision `last`. Returns the revisions of the events, and the compaction that ended the watch.
async fn read(mut watch: Streaming<WatchResponse>, last: i64) -> (Vec<i64>, Option<i64>) {
    let mut revisions = Vec::new();
    while revisions.last() != Some(&last) {
        let response = tokio::time::timeout(TIMEOUT, watch.message()).await;
        let response = response.unwrap().unwrap().unwrap();
        if response.canceled {
            return (revisions, Some(response.compact_revision));
        }
        revisions.extend(response.events.into_iter().map(|it| it.kv.unwrap().mod_revision));
    }
    (revisions, None)
}

#[test]
fn a_slow_watch_never_gets_a_compacted_delete_with_another_revision() {
    with_cluster(1, |world| async move {
        let (leader, _) = create(&world).await;
        let mut kv = KvClient::new(services(&world, leader));
        let slow = watch(services(&world, leader), 2).await;
        // Another watch keeps the recent events in memory.
        let _idle = watch(services(&world, leader), 1_000).await;
        put(&mut kv, 50).await;
        let delete = DeleteRangeRequest { key: KEY.into(), ..DeleteRangeRequest::default() };
        kv.delete_range(delete).await.unwrap();
        let revision = put(&mut kv, 3).await;
        kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
        let (revisions, compaction) = read(slow, revision).await;
        assert_eq!(revisions, Vec::from_iter((2..).take(revisions.len())));
        assert_eq!(compaction, Some(revision));
    });
}

#[test]
fn a_lagging_node_cancels_only_the_watches_that_start_before_a_compaction() {
    with_cluster(2, |world| async move {
        let (leader, follower) = create(&world).await;
        let mut kv = KvClient::new(services(&world, leader));
        put(&mut kv, 1).await;
        world.partition(&[follower], &[leader]);
        let last = put(&mut kv, 9).await;
        kv.compact(CompactionRequest { revision: last - 2, physical: false }).await.unwrap();
        let after = watch(services(&world, follower), last - 1).await;
        let before = watch(services(&world, follower), 3).await;
        assert_eq!(read(after, last).await, (vec![last - 1, last], None));
        assert_eq!(read(before, last).await, (vec![], Some(last - 2)));
    });
}

#[test]
fn a_store_can_be_watched_after_it_has_long_had_only_leases() {
    with_cluster(3, |world| async move {
        let (leader, _) = create(&world).await;
        let grant = LeaseGrantRequest { id: 1, ttl: 2 };
        LeaseClient::new(services(&world, leader)).lease_grant(grant).await.unwrap();
        tokio::time::sleep(KeyspaceOptions::default().history + TIMEOUT).await;
        let leader = world.leader("etcd", KEY).await;
        let from_now = watch(services(&world, leader), 0).await;
        let last = put(&mut KvClient::new(services(&world, leader)), 1).await;
        for watch in [from_now, watch(services(&world, leader), 1).await] {
            assert_eq!(read(watch, last).await, (vec![last], None));
        }
    });
}
