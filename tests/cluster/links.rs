//! Two clusters with a link between them, as an operator makes and ends it.

use std::time::Duration;

use crate::harness::{Cluster, wait_until};

const ARRIVES_MAX: Duration = Duration::from_secs(40);

/// Waits until a scan shows these keys and values.
async fn shows(cluster: &Cluster, keyspace: &str, wanted: &[&str]) {
    wait_until(&format!("{wanted:?}"), ARRIVES_MAX, async || {
        let ran = cluster.run(&["scan", "", "--keyspace", keyspace]).await;
        ran.code == 0
            && ran
                .text()
                .replace('\t', "=")
                .lines()
                .eq(wanted.iter().copied())
    })
    .await;
}

async fn link(here: &Cluster, there: &Cluster, keyspace: &str) {
    let endpoints = there.endpoints().join(",");
    here.typed(
        0,
        &format!("link create east {endpoints} --keyspace {keyspace}"),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_both_ways_and_those_that_crossed_stay_side_by_side() {
    let mut east = Cluster::start(1).await;
    let mut west = east.another(1).await;
    east.typed(0, "keyspace create carts --mode mixed").await;
    east.typed(0, "put before 1 --keyspace carts").await;
    east.typed(0, "put gone 1 --keyspace carts").await;
    link(&west, &east, "carts").await;
    shows(&west, "carts", &["before=1", "gone=1"]).await;
    west.typed(0, "put before 2 --keyspace carts").await;
    shows(&east, "carts", &["before=2", "gone=1"]).await;

    // Each takes writes while the other is away.
    east.node(1).kill();
    west.typed(0, "put both west --keyspace carts").await;
    west.node(1).kill();
    east.node(1).start();
    east.ready().await;
    east.typed(0, "put both east --keyspace carts").await;
    east.typed(0, "delete gone --keyspace carts").await;
    west.node(1).start();
    west.ready().await;
    for cluster in [&east, &west] {
        let client = cluster.client().keyspace("carts").unwrap();
        wait_until("both values, and the deletion", ARRIVES_MAX, async || {
            let (both, gone) = (
                client.get("both").await.unwrap(),
                client.get("gone").await.unwrap(),
            );
            let mut values = Vec::from_iter(
                both.entry
                    .iter()
                    .chain(&both.siblings)
                    .map(|it| it.value.clone()),
            );
            values.sort();
            values == ["east", "west"] && gone.entry.is_none()
        })
        .await;
    }
    west.typed(0, "link drop east --yes").await;
    let left = east.typed(0, "link list --output json").await.json();
    assert_eq!(left["links"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_takes_no_writes_until_it_is_promoted() {
    let mut east = Cluster::start(1).await;
    let west = east.another(1).await;
    east.typed(0, "keyspace create orders --mode strong").await;
    east.typed(0, "put a 1 --keyspace orders").await;
    link(&west, &east, "orders").await;
    shows(&west, "orders", &["a=1"]).await;
    east.typed(0, "put b 2 --keyspace orders").await;
    east.typed(0, "delete a --keyspace orders").await;
    shows(&west, "orders", &["b=2"]).await;
    let refused = west.run(&["put", "c", "3", "--keyspace", "orders"]).await;
    assert!(
        refused.stderr.contains("quorate link promote east"),
        "{refused:?}"
    );
    wait_until("a lag", ARRIVES_MAX, async || {
        let list = west.typed(0, "link list --output json").await.json();
        list["links"][0]["state"] == "following" && list["links"][0]["lag_ms"].is_u64()
    })
    .await;

    east.node(1).kill();
    west.typed(0, "link promote east --yes").await;
    west.typed(0, "put c 3 --keyspace orders").await;
    shows(&west, "orders", &["b=2", "c=3"]).await;
}
