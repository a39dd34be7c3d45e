//! Moves, splits and merges that are requested twice, or at a node with a stale catalog.

use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_types::NodeId;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, split};
use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::strong;

async fn is_split(world: &TestCluster, node: usize) -> bool {
    world.request_split(node, KEYSPACE, "m").await.unwrap().done
}

async fn is_merged(world: &TestCluster, node: usize) -> bool {
    world.request_merge(node, KEYSPACE, "m").await.unwrap().done
}

/// Creates the keyspace, and returns the node that holds none of its replicas.
async fn create_keyspace(world: &TestCluster) -> usize {
    world.create(KEYSPACE, strong("ordered")).await;
    world.stand_in(KEYSPACE, "m")
}

#[test]
fn node_that_missed_the_opposite_operation_does_not_report_success() {
    with_cluster(71, |world| async move {
        let stale = create_keyspace(&world).await;
        assert_ne!(stale, 1, "`split` and `merge` use that node");
        world.isolate(stale);
        split(&world, KEYSPACE, "m").await;
        world.network.heal();
        assert!(!is_merged(&world, stale).await);

        merge(&world, "m").await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        world.isolate(stale);
        merge(&world, "m").await;
        world.network.heal();
        assert!(!is_split(&world, stale).await);
    });
}

#[test]
fn identical_concurrent_requests_all_succeed() {
    with_cluster(72, |world| async move {
        let free = create_keyspace(&world).await;
        let catalog = world.nodes[0].catalog();
        let range = &catalog.keyspace(KEYSPACE).unwrap().ranges[0];
        let NodeId(from) = range.replicas[0];
        let request =
            v1::MoveRangeRequest { range: range.id.0, from, to: world.nodes[free].node_id().0 };
        let is_moved = async |node: usize| {
            let pending = world.gateways[node].admin().move_range(&request, deadline());
            pending.await.unwrap().done
        };
        assert_eq!(tokio::join!(is_moved(2), is_moved(3)), (false, false));

        split(&world, KEYSPACE, "f").await;
        await_settled(&world).await;
        tokio::join!(is_split(&world, 2), is_split(&world, 3));
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        tokio::join!(is_merged(&world, 2), is_merged(&world, 3));
    });
}
