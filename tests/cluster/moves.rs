//! Draining and removing a node under write load, and moving a replica manually.

use std::time::Duration;

use crate::harness::{Cluster, wait_until};
use crate::load::{Load, check};

const WRITES: u64 = 300;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);

async fn start_four_nodes() -> Cluster {
    let mut cluster = Cluster::start(3).await;
    cluster.join_and_wait(4).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: real time"]
async fn node_is_drained_under_load_and_removed() {
    let mut cluster = start_four_nodes().await;
    let load = Load::start(vec![cluster.client(), cluster.client()], "load/");
    load.wait_for_writes("writes", WRITES, WAIT_TIMEOUT).await;
    let drained_node = cluster.leader().await;
    let id = drained_node.to_string();
    cluster.expect_stderr(4, &["node", "remove", &id], "node drain").await;

    let drained = cluster.expect(0, &["node", "drain", &id]).await;
    assert!(drained.text().contains("is drained"), "{drained:?}");
    let status = cluster.expect(0, "status").await;
    assert!(status.text().contains("is being drained"), "{status:?}");
    let ledger = load.finish().await;
    cluster.expect(0, &["node", "remove", &id]).await;
    cluster.node(drained_node).kill();
    check(&cluster.client(), "load/", &ledger).await;
    let ranges = cluster.client().admin().ranges("", false).await.unwrap();
    for range in &ranges {
        let nodes: Vec<u64> = range.replicas.iter().map(|r| r.node).collect();
        assert!(nodes.contains(&4) && !nodes.contains(&drained_node), "{nodes:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn manual_replica_move_survives_restart_of_both_nodes() {
    let mut cluster = start_four_nodes().await;
    cluster.client().put("before", "v").await.unwrap();
    let ranges = cluster.client().admin().ranges("default", false).await;
    let range = ranges.unwrap()[0].id.to_string();
    let move_args = ["range", "move", &range, "--from", "1", "--to", "4"];
    let moved = cluster.expect(0, &move_args).await;
    assert!(moved.text().contains("to node 4"), "{moved:?}");
    cluster.restart(&[1, 4]).await;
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
    let duplicate = ["range", "move", &range, "--from", "1", "--to", "3"];
    cluster.expect_stderr(2, &duplicate, "already").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_that_joins_gets_its_share() {
    // Balancing also considers load: on a fast disk, the one busy range would count as several ranges.
    let balance_by_count = ["--range-max-requests=1000000000".to_owned()];
    let mut cluster = Cluster::start_with(3, &balance_by_count).await;
    let create = "keyspace create many --partitioning hash(16)";
    cluster.expect(0, create).await;
    let load = Load::start(vec![cluster.client(), cluster.client()], "load/");
    cluster.join(4);
    // There are 17 ranges with three replicas each, on four nodes.
    let replica_count = async |client: &quorate_client::Client| {
        let ranges = client.admin().ranges("", false).await.unwrap_or_default();
        let has_replica = |range: &&quorate_proto::v1::RangeStatus| {
            range.replicas.iter().any(|replica| replica.node == 4)
        };
        ranges.iter().filter(has_replica).count()
    };
    let client = cluster.client();
    wait_until("a share of the ranges", BALANCE_TIMEOUT, async || {
        replica_count(&client).await >= 10
    })
    .await;
    let ledger = load.finish().await;
    check(&client, "load/", &ledger).await;
}
