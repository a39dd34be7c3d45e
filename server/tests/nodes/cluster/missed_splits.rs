//! A replica that missed a split must be able to form the successors' majority.

use std::time::Duration;

use quorate_gateway::Limits;
use quorate_proto::v1;
use quorate_types::Reason;
use tokio::time::sleep;

use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, deadline, run_simulated, with_cluster};
use crate::requests::in_mode;
use crate::tasks::holds_by;

async fn lose_a_replica_during_the_second_split(mode: &str) {
    let world = TestCluster::with_nodes(5, Limits::default(), 5).await;
    world.create(KEYSPACE, in_mode(mode)).await;
    world.put(1, KEYSPACE, "z", "before").await;
    let leader = world.leader(KEYSPACE, "z").await;
    let (replicas, _) = world.replicas(KEYSPACE, "z");
    // `split` sends its requests to the node at index 1, and `leader` reads the catalog at index 0.
    let lagging = *replicas.iter().find(|it| **it != leader && **it > 1).unwrap();
    world.isolate(lagging);
    let parent = split(&world, KEYSPACE, "m").await[1];
    world.put(1, KEYSPACE, "n", "between").await;

    let leader = world.leader(KEYSPACE, "z").await;
    let lost = *replicas.iter().find(|it| ![leader, lagging].contains(it)).unwrap();
    let group = world.nodes[leader].group(quorate_types::RangeId(parent)).unwrap();
    let until = deadline();
    world.request_split(leader, KEYSPACE, "t").await.unwrap();
    let has_ended = holds_by(until, 1, async || group.has_ended()).await;
    assert!(has_ended, "the range did not end");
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

#[test]
fn a_node_that_missed_a_split_does_not_call_a_handle_invalid() {
    with_cluster(5, |world| async move {
        world.create(KEYSPACE, in_mode("strong")).await;
        world.await_filled(KEYSPACE).await;
        let leader = world.leader(KEYSPACE, "z").await;
        let lagging = if leader == 3 { 2 } else { 3 };
        world.isolate(lagging);
        let range = split(&world, KEYSPACE, "m").await[1];
        let request = v1::OutcomeRequest { handle: format!("r{range}-0000000000000007-1") };
        let (started, timeout) = (tokio::time::Instant::now(), Duration::from_millis(100));
        world.request_with_timeout(lagging, timeout, request.clone()).await.unwrap_err();
        assert!(started.elapsed() < 2 * timeout, "{:?}", started.elapsed());
        let error = world.request(lagging, request.clone()).await.unwrap_err();
        assert_ne!(error.reason(), Some(Reason::FieldInvalid), "{error}");
        world.network.heal();
        sleep(Duration::from_secs(2)).await;
        assert_eq!(
            world.call(lagging, request).await.state(),
            v1::outcome_response::State::NotApplied
        );
    });
}
