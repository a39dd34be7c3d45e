//! The cluster version: where a new cluster starts, and when an upgrade can finish.

use quorate_cluster::catalog::next_epoch;
use quorate_cluster::version::{
    CLUSTER_VERSION, OLDEST_VERSION, require_upgrade, set_initial_version,
};
use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_types::NodeId;
use quorate_types::config_keys::DOCUMENT_SCHEMA_PREFIX;

use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::{new_keyspace, strong};
use crate::tasks::retry;

/// Puts a new cluster into the state before `upgrade finish`.
pub async fn use_previous_version(world: &TestCluster) {
    let updated = world.nodes[0].update_catalog(deadline(), |base| {
        let mut next = next_epoch(base);
        set_initial_version(&mut next, OLDEST_VERSION);
        Ok(next)
    });
    updated.await.unwrap();
    let is_known = || world.nodes.iter().all(|node| !node.catalog().is_upgraded());
    eventually("all nodes have the previous version", is_known).await;
}

#[test]
fn an_upgrade_finishes_only_while_all_nodes_are_reachable() {
    with_cluster(95, |world| async move {
        assert_eq!(world.nodes[0].catalog().cluster_version(), CLUSTER_VERSION);
        use_previous_version(&world).await;
        let refused = require_upgrade(world.nodes[0].catalog().wire(), "a feature").unwrap_err();
        assert!(refused.to_string().contains("`quorate upgrade finish`"), "{refused}");
        let mut options = strong("ordered");
        options.schemas.push(v1::PrefixSchema {
            prefix: format!("{DOCUMENT_SCHEMA_PREFIX}app/"),
            schema: r#"{"schema":{}}"#.to_owned(),
        });
        let create =
            world.gateways[0].admin().create_keyspace(new_keyspace("app", options), deadline());
        let refused = create.await.unwrap_err().to_string();
        assert!(refused.contains("does not support document schemas"), "{refused}");
        world.isolate(3);
        eventually("node 4 is unreachable", || !world.nodes[0].peer_reachable(NodeId(4))).await;
        let finish = async || world.nodes[0].finish_upgrade(deadline()).await;
        let refused = finish().await.unwrap_err().to_string();
        assert!(refused.contains("node 4"), "{refused}");
        world.network.heal();
        retry(deadline(), 100, &finish).await.unwrap();
        assert_eq!(finish().await.unwrap(), CLUSTER_VERSION, "again");
        require_upgrade(world.nodes[0].catalog().wire(), "a feature").unwrap();
    });
}
