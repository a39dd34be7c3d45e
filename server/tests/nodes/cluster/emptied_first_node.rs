//! The first node of a grown cluster has no peers in its options. If it loses its disk while the others are down, it
//! bootstraps a new cluster, which it must not serve once they return.

use std::time::Duration;

use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_raft::seed_thread;
use quorate_simulate::{Cluster, NodeSettings};
use quorate_storage::disk::SimDisk;
use tokio::time::sleep;

use crate::cluster::world::{TIMEOUT, eventually, run_simulated};
use crate::requests::{Call, get, put, text};

/// Long enough for nodes to persist their peers' disks, and to forget a silent peer.
const SETTLE_TIME: Duration = Duration::from_secs(10);

async fn call_first<C: Call>(cluster: &Cluster, request: C) -> Result<C::Response, GatewayError> {
    cluster.serve(0, request.untyped(), TIMEOUT).await.unwrap().map(C::typed)
}

async fn assert_refuses(cluster: &Cluster) {
    let read = call_first(cluster, get("default", "k")).await.unwrap_err();
    let write = call_first(cluster, put("default", "k", "late")).await.unwrap_err();
    for error in [read.to_string(), write.to_string()] {
        assert!(error.contains("--join") && error.contains("quorate export"), "{error}");
    }
}

#[test]
fn emptied_first_node_stops_serving_and_keeps_its_writes() {
    run_simulated(async {
        seed_thread(Some(1));
        let cluster = Cluster::new(NodeSettings::new(1, 1), 3, Duration::ZERO);
        for at in cluster.all() {
            let node = cluster.start(at).await.unwrap().unwrap().raft;
            cluster.await_keyspace("default").await.unwrap();
            eventually("the node is a member", || node.former_disks().is_some()).await;
        }
        sleep(SETTLE_TIME).await;
        cluster.stop(0, |_| SimDisk::new());
        cluster.kill(1);
        cluster.kill(2);

        let first = cluster.start(0).await.unwrap().unwrap().raft;
        cluster.await_keyspace("default").await.unwrap();
        call_first(&cluster, put("default", "k", "meanwhile")).await.unwrap();
        for at in [1, 2] {
            cluster.start(at).await.unwrap().unwrap();
        }
        eventually("the first node stops serving", || first.refusal().is_some()).await;
        assert_refuses(&cluster).await;
        sleep(SETTLE_TIME).await;
        for at in [1, 2] {
            assert_eq!(cluster.process(at).unwrap().raft.refusal(), None);
            cluster.kill(at);
        }
        sleep(SETTLE_TIME).await;
        assert_refuses(&cluster).await;
        cluster.kill(0);
        cluster.start(0).await.unwrap().unwrap();
        assert_refuses(&cluster).await;

        cluster.kill(0);
        let moved = cluster.start_with(0, |it| it.raft.node.endpoint = "elsewhere:7450".to_owned());
        moved.await.unwrap().unwrap();
        let kept: v1::GetResponse = call_first(&cluster, get("default", "k")).await.unwrap();
        assert_eq!(text(&kept.entry.unwrap().value), "meanwhile");
    });
}
