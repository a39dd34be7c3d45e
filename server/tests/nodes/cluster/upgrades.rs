//! After all nodes run a newer binary, its features are enabled only when an operator finishes the upgrade.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::catalog::advance;
use quorate_cluster::version::{CLUSTER_VERSION, ClusterVersion, SETTING_VERSION};
use quorate_proto::v1;
use tokio::time::Instant;

use crate::cluster::world::{PATIENCE, World, eventually, in_world, strong};

const KEYSPACE: &str = "orders";
/// A cluster version that does not support splits.
const BEFORE: ClusterVersion = ClusterVersion(2);
/// Much longer than a new cluster takes to raise its version automatically.
const A_WHILE: Duration = Duration::from_secs(30);

/// Rewrites the catalog as an older release would have left it.
pub async fn make_old(world: &World, version: ClusterVersion) {
    let made = world.nodes[0].update_catalog(Instant::now() + PATIENCE, |base| {
        let mut next = advance(base);
        next.settings.remove("founded-at-version");
        next.settings
            .insert(SETTING_VERSION.to_owned(), version.to_string());
        Ok(next)
    });
    made.await.unwrap();
}

async fn split(world: &World) -> Result<(), String> {
    let request = v1::SplitRangeRequest {
        keyspace: KEYSPACE.to_owned(),
        key: Bytes::from_static(b"m"),
    };
    let begun = world.gateways[0].split_range(&request, Instant::now() + PATIENCE);
    begun.await.map(drop).map_err(|error| error.to_string())
}

#[test]
fn what_a_new_program_brings_is_used_once_an_operator_says_so() {
    in_world(95, |world| async move {
        let version = || world.nodes[0].catalog().cluster_version();
        eventually("the version is raised", || version() == CLUSTER_VERSION).await;
        world.create(KEYSPACE, strong("ordered")).await;
        make_old(&world, BEFORE).await;
        tokio::time::sleep(A_WHILE).await;
        assert_eq!(version(), BEFORE, "a downgrade is still possible");
        let refused = split(&world).await.unwrap_err();
        assert!(refused.contains("`quorate upgrade finish`"), "{refused}");

        world.isolate(3);
        eventually("node 4 is unreachable", || {
            !world.nodes[0].peer_reachable(quorate_types::NodeId(4))
        })
        .await;
        let finish = async || {
            world.gateways[0]
                .finish_upgrade(Instant::now() + PATIENCE)
                .await
        };
        let refused = finish().await.unwrap_err().to_string();
        assert!(refused.contains("node 4"), "{refused}");
        world.network.heal();
        let begin = Instant::now();
        while let Err(error) = finish().await {
            assert!(begin.elapsed() < PATIENCE, "{error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(version(), CLUSTER_VERSION);
        assert_eq!(finish().await.unwrap(), CLUSTER_VERSION, "again");
        split(&world).await.unwrap();
    });
}
