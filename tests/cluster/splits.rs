//! Manual range splits, under load and across restarts.

use std::time::Duration;

use crate::harness::Cluster;
use crate::load::{Load, check};

const WRITES: u64 = 300;
const WRITES_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: real time"]
async fn split_under_load_survives_restarts() {
    let mut cluster = Cluster::start(3).await;
    let create = "keyspace create orders --mode strong";
    cluster.expect(0, create).await;
    let client = || cluster.client().keyspace("orders").unwrap();
    let load = Load::start(vec![client(), client()], "load/");
    load.wait_for_writes("writes", WRITES, WRITES_TIMEOUT).await;
    let split = async |split_key: &str| {
        let arguments = ["range", "split", split_key, "--keyspace", "orders", "--output", "json"];
        let response = cluster.expect(0, &arguments).await.json();
        assert_eq!(response["done"], true, "{response}");
        response["ranges"].clone()
    };
    let first = split("load/1/").await;
    split("load/0/again").await;
    assert_eq!(
        split("load/1/").await[1],
        first[1],
        "repeating a split must not create a new range"
    );
    let ledger = load.finish().await;
    check(&client(), "load/", &ledger).await;
    let ranges = client().admin().ranges("orders", false).await.unwrap();
    assert_eq!(ranges.len(), 3);

    cluster.kill_all();
    cluster.restart(&[1, 2, 3]).await;
    let client = cluster.client().keyspace("orders").unwrap();
    check(&client, "load/", &ledger).await;
    client.put("load/1/after", "v").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_splits_report_the_reason() {
    let cluster = Cluster::start(1).await;
    let eventual = "keyspace create e --mode eventual";
    cluster.expect(0, eventual).await;
    let split = "range split m --keyspace e";
    cluster.expect(0, split).await;
    cluster.expect_stderr(2, "range merge m --keyspace e", "mode eventual").await;
    cluster.expect(0, "range split m").await;
    cluster.expect(0, "range merge m").await;
    let hashed = "keyspace create h --mode strong --partitioning hash(4)";
    cluster.expect(0, hashed).await;
    cluster.expect_stderr(2, "range split m --keyspace h", "hash-partitioned").await;
}
