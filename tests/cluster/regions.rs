//! Nodes in regions: where replicas and leaders go, and what receipts say.

use std::time::Duration;

use crate::harness::{Cluster, free_address, wait_until};

const REGIONS: [&str; 3] = ["eu", "us", "asia"];
const SETTLES_MAX: Duration = Duration::from_secs(60);

/// One node in each region.
async fn in_regions() -> Cluster {
    let mut cluster = Cluster::launch(0);
    let nodes = Vec::from_iter(
        (1..)
            .zip(REGIONS)
            .map(|(id, region)| (id, region, free_address())),
    );
    for (id, region, listen) in &nodes {
        let peers = nodes.iter().filter(|(peer, ..)| peer != id);
        let peers = peers.map(|(peer, region, at)| format!("--peer={peer}={at},region={region}"));
        cluster.add(
            *id,
            *listen,
            peers
                .chain([format!("--locality=region={region}")])
                .collect(),
        );
    }
    cluster.ready().await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_go_where_they_are_wanted_and_read_by_a_lease() {
    let mut cluster = in_regions().await;
    cluster
        .typed(
            0,
            "keyspace create k --survive region --leaders us --lease-reads 200ms",
        )
        .await;
    cluster.typed(0, "put a 1 --keyspace k").await;
    let receipt = async |cluster: &Cluster, node: usize, level: &str| {
        let at = &cluster.endpoints()[node - 1];
        let line =
            format!("get a --keyspace k --level {level} --endpoints {at} --receipt --output json");
        cluster.run(&Vec::from_iter(line.split(' '))).await.json()["receipt"].clone()
    };
    for (node, region) in [(2, "us"), (3, "asia")] {
        cluster
            .typed(0, &format!("keyspace alter k --leaders {region}"))
            .await;
        wait_until("a lease there", SETTLES_MAX, async || {
            let told = receipt(&cluster, node, "linearizable").await;
            told["region"] == region && told["by_lease"] == true && told["distance_us"] == 0
        })
        .await;
    }
    let explained = cluster.typed(0, "explain a --keyspace k").await.text();
    assert!(
        explained.contains("survives the loss of a region; leaders are in asia"),
        "{explained}"
    );

    // A region that is left alone serves its own levels.
    cluster.node(2).kill();
    cluster.node(3).kill();
    let at = &cluster.endpoints()[0];
    cluster
        .typed(
            0,
            &format!("put a 2 --keyspace k --level eventual:local_quorum --endpoints {at}"),
        )
        .await;
    assert_eq!(receipt(&cluster, 1, "eventual:local").await["region"], "eu");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_nodes_cannot_survive_is_refused_with_the_fix() {
    let cluster = Cluster::start(3).await;
    for wish in [["--survive", "region"], ["--leaders", "eu"]] {
        let refused = cluster
            .run(&[&["keyspace", "create", "k"], &wish[..]].concat())
            .await;
        assert!(
            refused.code != 0 && refused.stderr.contains("--locality region="),
            "{refused:?}"
        );
    }
}
