//! etcd's calls that concern a follower which lags or is unreachable.

use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcd::etcdserverpb::{MoveLeaderRequest, RangeRequest};
use quorate_simulate::node_id;
use tonic::Code;

use crate::cluster::etcd_watches::{KEY, create, put, services};
use crate::cluster::world::{eventually, with_cluster};

#[test]
fn a_serializable_read_waits_for_a_revision_that_another_node_has_reported() {
    with_cluster(4, |world| async move {
        let (leader, follower) = create(&world).await;
        let [mut writer, mut reader] =
            [leader, follower].map(|at| KvClient::new(services(&world, at)));
        let at = |revision| RangeRequest {
            key: KEY.into(),
            revision,
            serializable: true,
            ..Default::default()
        };
        let revision = put(&mut writer, 1).await;
        let found = reader.range(at(revision)).await.unwrap().into_inner();
        assert_eq!(found.kvs[0].mod_revision, revision);
        world.isolate(follower);
        let revision = put(&mut writer, 1).await;
        assert_eq!(reader.range(at(revision)).await.unwrap_err().code(), Code::OutOfRange);
    });
}

#[test]
fn leadership_is_not_moved_to_an_unreachable_member() {
    with_cluster(5, |world| async move {
        let (leader, follower) = create(&world).await;
        world.isolate(follower);
        let is_noticed = || !world.nodes[leader].peer_reachable(node_id(follower));
        eventually("the leader misses the follower", is_noticed).await;
        let request = MoveLeaderRequest { target_id: node_id(follower).0 };
        let moved = MaintenanceClient::new(services(&world, leader)).move_leader(request).await;
        assert_eq!(moved.unwrap_err().code(), Code::FailedPrecondition);
        assert_eq!(world.replicas("etcd", KEY).1, Some(leader));
    });
}
