//! After all nodes run a newer binary, its features are enabled only when an operator finishes the upgrade.

use std::time::Duration;

use quorate_cluster::catalog::next_epoch;
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion, SETTING_VERSION};

use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::strong;
use crate::tasks::retry;

const KEYSPACE: &str = "orders";
/// A cluster version that does not support splits.
const OLD_VERSION: ClusterVersion = ClusterVersion(2);
/// Much longer than a new cluster takes to raise its version automatically.
const AUTO_UPGRADE_WAIT: Duration = Duration::from_secs(30);

/// Rewrites the catalog as an older release would have left it.
pub async fn set_cluster_version(world: &TestCluster, version: ClusterVersion) {
    let updated = world.nodes[0].update_catalog(deadline(), |base| {
        let mut next = next_epoch(base);
        next.settings.remove("founded-at-version");
        next.settings.insert(SETTING_VERSION.to_owned(), version.to_string());
        Ok(next)
    });
    updated.await.unwrap();
}

async fn split(world: &TestCluster) -> Result<(), String> {
    let begun = world.request_split(0, KEYSPACE, "m").await;
    begun.map(drop).map_err(|error| error.to_string())
}

#[test]
fn new_features_are_enabled_only_by_finishing_the_upgrade() {
    with_cluster(95, |world| async move {
        let version = || world.nodes[0].catalog().cluster_version();
        world.await_current_version().await;
        world.create(KEYSPACE, strong("ordered")).await;
        set_cluster_version(&world, OLD_VERSION).await;
        tokio::time::sleep(AUTO_UPGRADE_WAIT).await;
        assert_eq!(version(), OLD_VERSION, "a downgrade is still possible");
        let refused = split(&world).await.unwrap_err();
        assert!(refused.contains("`quorate upgrade finish`"), "{refused}");

        world.isolate(3);
        eventually("node 4 is unreachable", || {
            !world.nodes[0].peer_reachable(quorate_types::NodeId(4))
        })
        .await;
        let finish = async || world.gateways[0].admin().finish_upgrade(deadline()).await;
        let refused = finish().await.unwrap_err().to_string();
        assert!(refused.contains("node 4"), "{refused}");
        world.network.heal();
        retry(deadline(), 100, &finish).await.unwrap();
        assert_eq!(version(), CLUSTER_VERSION);
        assert_eq!(finish().await.unwrap(), CLUSTER_VERSION, "again");
        split(&world).await.unwrap();
    });
}

#[test]
fn keyspaces_that_share_an_incarnation_are_repaired() {
    with_cluster(96, |world| async move {
        world.create("link.east.0000002a", strong("ordered")).await;
        world.create(KEYSPACE, strong("ordered")).await;
        world.put(0, "link.east.0000002a", "progress", "1").await;
        let shared = world.nodes[0].catalog().keyspaces()[2].incarnation;
        let updated = world.nodes[0].update_catalog(deadline(), |base| {
            let mut next = next_epoch(base);
            next.keyspaces[1].incarnation = shared;
            Ok(next)
        });
        updated.await.unwrap();
        let catalog = || world.nodes[0].catalog();
        eventually("the link's state has a new incarnation", || {
            catalog().keyspaces()[1].incarnation != shared
        })
        .await;
        assert_eq!(catalog().keyspaces()[2].incarnation, shared);
        let progress = world.value(0, "link.east.0000002a", "progress").await;
        assert_eq!(progress.as_deref(), Some("1"));
    });
}
