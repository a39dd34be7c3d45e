//! Draining and removing a node under write load, and moving a replica manually.

use std::time::Duration;

use crate::harness::{Cluster, wait_until};
use crate::load::{Load, check};

const WRITES: u64 = 300;
const JOIN_MAX: Duration = Duration::from_secs(20);
const BALANCE_MAX: Duration = Duration::from_secs(60);

async fn with_a_fourth_node() -> Cluster {
    let mut cluster = Cluster::start(3).await;
    cluster.joined(4).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_drained_under_load_and_taken_out() {
    let mut cluster = with_a_fourth_node().await;
    let load = Load::start(vec![cluster.client(), cluster.client()], "load/");
    wait_until("writes", JOIN_MAX, async || load.acknowledged() >= WRITES).await;
    let gone = cluster.leader().await;
    let id = gone.to_string();
    let early = cluster.expect(4, &["node", "remove", &id]).await;
    assert!(early.stderr.contains("node drain"), "{early:?}");

    let drained = cluster.expect(0, &["node", "drain", &id]).await;
    assert!(drained.text().contains("is drained"), "{drained:?}");
    let status = cluster.expect(0, &["status"]).await;
    assert!(status.text().contains("is being drained"), "{status:?}");
    let ledger = load.end().await;
    cluster.expect(0, &["node", "remove", &id]).await;
    cluster.node(gone).kill();
    check(&cluster.client(), "load/", &ledger).await;
    let ranges = cluster.client().admin().ranges("", false).await.unwrap();
    for range in &ranges {
        let nodes: Vec<u64> = range.replicas.iter().map(|r| r.node).collect();
        assert!(nodes.contains(&4) && !nodes.contains(&gone), "{nodes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replica_moves_by_hand_and_survives_restarts_on_both_sides() {
    let mut cluster = with_a_fourth_node().await;
    cluster.client().put("before", "v").await.unwrap();
    let ranges = cluster.client().admin().ranges("default", false).await;
    let range = ranges.unwrap()[0].id.to_string();
    let there = ["range", "move", &range, "--from", "1", "--to", "4"];
    let moved = cluster.expect(0, &there).await;
    assert!(moved.text().contains("to node 4"), "{moved:?}");
    for id in [1, 4] {
        cluster.node(id).kill();
        cluster.node(id).start();
    }
    cluster.client().put("between", "v").await.unwrap();
    // The default target is the node with the fewest replicas, which is the original source.
    let back = ["range", "move", &range, "--from", "4", "--output", "json"];
    let back = cluster.expect(0, &back).await.json();
    assert_eq!((&back["to"], &back["done"]), (&1.into(), &true.into()));
    cluster.node(2).kill();
    for key in ["before", "between"] {
        let got = cluster.client().get(key).await.unwrap();
        assert!(got.entry.is_some(), "{key}");
    }
    let twice = ["range", "move", &range, "--from", "1", "--to", "3"];
    let refused = cluster.expect(2, &twice).await;
    assert!(refused.stderr.contains("already"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_joins_gets_its_share() {
    // Balancing also considers load: on a fast disk, the one busy range would count as several ranges.
    let by_number = ["--range-max-requests=1000000000".to_owned()];
    let mut cluster = Cluster::start_with(3, &by_number).await;
    let create = ["keyspace", "create", "many", "--partitioning", "hash(16)"];
    cluster.expect(0, &create).await;
    let load = Load::start(vec![cluster.client(), cluster.client()], "load/");
    cluster.join(4);
    // There are 17 ranges with three replicas each, on four nodes.
    let held = async |client: &quorate_client::Client| {
        let ranges = client.admin().ranges("", false).await.unwrap_or_default();
        let has = |range: &&quorate_proto::v1::RangeStatus| {
            range.replicas.iter().any(|replica| replica.node == 4)
        };
        ranges.iter().filter(has).count()
    };
    let client = cluster.client();
    wait_until("a share of the ranges", BALANCE_MAX, async || {
        held(&client).await >= 10
    })
    .await;
    let ledger = load.end().await;
    check(&client, "load/", &ledger).await;
}
