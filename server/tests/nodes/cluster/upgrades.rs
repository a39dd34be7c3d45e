//! The cluster version: where a new cluster starts, and when an upgrade can finish.

use quorate_cluster::version::CLUSTER_VERSION;
use quorate_types::NodeId;

use crate::cluster::world::{deadline, eventually, with_cluster};
use crate::tasks::retry;

#[test]
fn an_upgrade_finishes_only_while_all_nodes_are_reachable() {
    with_cluster(95, |world| async move {
        assert_eq!(world.nodes[0].catalog().cluster_version(), CLUSTER_VERSION);
        world.isolate(3);
        eventually("node 4 is unreachable", || !world.nodes[0].peer_reachable(NodeId(4))).await;
        let finish = async || world.nodes[0].finish_upgrade(deadline()).await;
        let refused = finish().await.unwrap_err().to_string();
        assert!(refused.contains("node 4"), "{refused}");
        world.network.heal();
        retry(deadline(), 100, &finish).await.unwrap();
        assert_eq!(finish().await.unwrap(), CLUSTER_VERSION, "again");
    });
}
