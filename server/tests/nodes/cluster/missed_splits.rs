//! A replica that missed a split must be able to form the successors' majority.

use std::time::Duration;

use quorate_gateway::Limits;
use quorate_proto::v1;
use tokio::time::{Instant, sleep};

use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TIMEOUT, TestCluster, run_simulated, strong};

async fn lose_a_replica_during_the_second_split(mode: &str) {
    let world = TestCluster::with_nodes(5, Limits::default(), 5).await;
    let options = v1::KeyspaceOptions {
        mode: mode.to_owned(),
        ..strong("ordered")
    };
    world.create(KEYSPACE, options).await;
    world.put(1, KEYSPACE, "z", "before").await;
    let leader = world.leader(KEYSPACE, "z").await;
    let (replicas, _) = world.replicas(KEYSPACE, "z");
    // `split` sends its requests to the node at index 1, and `leader` reads the catalog at index 0.
    let lagging = *replicas
        .iter()
        .find(|it| **it != leader && **it > 1)
        .unwrap();
    world.isolate(lagging);
    let parent = split(&world, KEYSPACE, "m").await[1];
    world.put(1, KEYSPACE, "n", "between").await;

    let leader = world.leader(KEYSPACE, "z").await;
    let lost = *replicas
        .iter()
        .find(|it| ![leader, lagging].contains(it))
        .unwrap();
    let group = world.nodes[leader]
        .group(quorate_types::RangeId(parent))
        .unwrap();
    let request = v1::SplitRangeRequest {
        keyspace: KEYSPACE.to_owned(),
        key: "t".into(),
    };
    let deadline = Instant::now() + TIMEOUT;
    world.gateways[leader]
        .admin()
        .split_range(&request, deadline)
        .await
        .unwrap();
    while !group.has_ended() {
        assert!(Instant::now() < deadline, "the range did not end");
        sleep(Duration::from_millis(1)).await;
    }
    world.network.heal();
    world.isolate(lost);
    sleep(Duration::from_secs(5)).await;

    for (key, value) in [("n", "between"), ("z", "before")] {
        let read = world.value(lagging, KEYSPACE, key).await;
        assert_eq!(read.as_deref(), Some(value));
        world.put(lagging, KEYSPACE, key, "after").await;
    }
}

#[test]
fn a_strong_range_survives_the_loss_of_a_replica_during_a_split() {
    run_simulated(async {
        lose_a_replica_during_the_second_split("strong").await;
    });
}

#[test]
fn a_mixed_range_survives_the_loss_of_a_replica_during_a_split() {
    run_simulated(async {
        lose_a_replica_during_the_second_split("mixed").await;
    });
}
