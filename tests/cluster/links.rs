//! Creating, using and removing a link between two clusters from the command line.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::harness::{Cluster, wait_until};
use crate::permissions::DevCluster;

const REPLICATION_TIMEOUT: Duration = Duration::from_secs(40);

/// Waits until a scan shows these keys and values.
async fn wait_for_contents(cluster: &Cluster, keyspace: &str, expected: &[&str]) {
    wait_until(&format!("{expected:?}"), REPLICATION_TIMEOUT, async || {
        let ran = cluster.run(&["scan", "", "--keyspace", keyspace]).await;
        ran.code == 0
            && ran
                .text()
                .replace('\t', "=")
                .lines()
                .eq(expected.iter().copied())
    })
    .await;
}

async fn link(local: &Cluster, remote: &Cluster, keyspace: &str) {
    let endpoints = remote.endpoints().join(",");
    local
        .expect_line(
            0,
            &format!("link create east {endpoints} --keyspace {keyspace}"),
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_replicates_both_ways_and_keeps_concurrent_writes_as_siblings() {
    let mut east = Cluster::start(1).await;
    let mut west = east.start_another(1).await;
    east.expect_line(0, "keyspace create carts --mode mixed")
        .await;
    east.expect_line(0, "put before 1 --keyspace carts").await;
    east.expect_line(0, "put gone 1 --keyspace carts").await;
    link(&west, &east, "carts").await;
    wait_for_contents(&west, "carts", &["before=1", "gone=1"]).await;
    west.expect_line(0, "put before 2 --keyspace carts").await;
    wait_for_contents(&east, "carts", &["before=2", "gone=1"]).await;

    // Each cluster accepts writes while the other is down.
    east.node(1).kill();
    west.expect_line(0, "put both west --keyspace carts").await;
    west.node(1).kill();
    east.node(1).start();
    east.ready().await;
    east.expect_line(0, "put both east --keyspace carts").await;
    east.expect_line(0, "delete gone --keyspace carts").await;
    west.node(1).start();
    west.ready().await;
    for cluster in [&east, &west] {
        let client = cluster.client().keyspace("carts").unwrap();
        wait_until(
            "both values, and the deletion",
            REPLICATION_TIMEOUT,
            async || {
                let (both, gone) = (
                    client.get("both").await.unwrap(),
                    client.get("gone").await.unwrap(),
                );
                let mut values = Vec::from_iter(
                    both.entry
                        .iter()
                        .chain(&both.siblings)
                        .map(|entry| entry.value.clone()),
                );
                values.sort();
                values == ["east", "west"] && gone.entry.is_none()
            },
        )
        .await;
    }
    west.expect_line(0, "link drop east --yes").await;
    let remaining = east.expect_line(0, "link list --output json").await.json();
    assert_eq!(remaining["links"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_rejects_writes_until_promoted() {
    let mut east = Cluster::start(1).await;
    let west = east.start_another(1).await;
    east.expect_line(0, "keyspace create orders --mode strong")
        .await;
    east.expect_line(0, "put a 1 --keyspace orders").await;
    link(&west, &east, "orders").await;
    wait_for_contents(&west, "orders", &["a=1"]).await;
    east.expect_line(0, "put b 2 --keyspace orders").await;
    east.expect_line(0, "delete a --keyspace orders").await;
    wait_for_contents(&west, "orders", &["b=2"]).await;
    let refused = west.run(&["put", "c", "3", "--keyspace", "orders"]).await;
    assert!(
        refused.stderr.contains("quorate link promote east"),
        "{refused:?}"
    );
    wait_until("a lag", REPLICATION_TIMEOUT, async || {
        let list = west.expect_line(0, "link list --output json").await.json();
        list["links"][0]["state"] == "following" && list["links"][0]["lag_ms"].is_u64()
    })
    .await;

    east.node(1).kill();
    west.expect_line(0, "link promote east --yes").await;
    west.expect_line(0, "put c 3 --keyspace orders").await;
    wait_for_contents(&west, "orders", &["b=2", "c=3"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn outage_longer_than_history_transfers_only_differences() {
    const KEYS: u64 = 200;
    for mode in ["strong", "mixed"] {
        let east = Cluster::start(1).await;
        let mut west = east.start_another(1).await;
        east.expect_line(0, &format!("keyspace create k --mode {mode} --history 1s"))
            .await;
        let client = east.client().keyspace("k").unwrap();
        for key in 0..KEYS {
            client.put(key.to_string(), "old").await.unwrap();
        }
        link(&west, &east, "k").await;
        let are_equal = async |west: &Cluster| {
            let east_contents = east.expect_line(0, "scan --keyspace k").await.stdout;
            west.run(&["scan", "--keyspace", "k"]).await.stdout == east_contents
        };
        let received = async |west: &Cluster| {
            let list = west.expect_line(0, "link list --output json").await.json();
            list["links"][0]["keys_received"].as_u64().unwrap_or(0)
        };
        wait_until("all keys", REPLICATION_TIMEOUT, async || {
            are_equal(&west).await && received(&west).await >= KEYS
        })
        .await;
        let before = received(&west).await;

        west.node(1).kill();
        let changed = east.expect_line(0, "put 1 new --keyspace k").await.text();
        east.expect_line(0, "delete 2 --keyspace k").await;
        east.expect_line(0, "put added new --keyspace k").await;
        wait_until("the history to expire", REPLICATION_TIMEOUT, async || {
            let past = ["get", "1", "--keyspace", "k", "--at", &changed];
            east.run(&past).await.stderr.contains("garbage-collected")
        })
        .await;
        west.node(1).start();
        west.ready().await;
        wait_until("the changed keys", REPLICATION_TIMEOUT, async || {
            are_equal(&west).await && received(&west).await > before
        })
        .await;
        assert_eq!(received(&west).await - before, 3, "{mode}");
        assert_eq!(
            east.expect_line(0, "get 1 --keyspace k").await.text(),
            "new"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_secure_cluster_has_its_token_permissions() {
    let mut west = Cluster::start(1).await;
    let east = DevCluster::start(&west.dir().join("east"), &["--secure"]).await;
    for line in [
        "keyspace create orders --mode strong",
        "keyspace create carts --mode mixed",
        "put a 1 --keyspace orders",
        "put b 2 --keyspace carts",
        "role add linked",
        "role grant linked --keyspace orders read",
        "role grant linked --keyspace carts read",
        "user add west --role linked",
    ] {
        east.expect_success(None, line).await;
    }
    let token = east.expect_success(None, "token create west").await.text();
    let endpoint = east.ready["endpoints"][0].as_str().unwrap();
    let ca = Path::new(east.ready["certs"].as_str().unwrap()).join("ca.crt");
    let links = west.node(1).dir.join("links");
    let create = async |name: &str| {
        west.run(&["link", "create", name, endpoint, "--keyspace", name])
            .await
    };
    let refused = create("orders").await;
    assert!(refused.stderr.contains("links/orders"), "{refused:?}");
    for name in ["orders", "carts"] {
        let dir = links.join(name);
        fs::create_dir_all(&dir).unwrap();
        fs::copy(&ca, dir.join("ca.crt")).unwrap();
        // With a byte order mark and CRLF, as a Windows editor would save it.
        fs::write(dir.join("token"), format!("\u{feff}{token}\r\n")).unwrap();
    }
    let created = create("orders").await;
    assert_eq!(created.code, 0, "{created:?}");
    wait_for_contents(&west, "orders", &["a=1"]).await;

    let refused = create("carts").await;
    assert!(refused.stderr.contains("admin"), "{refused:?}");
    east.expect_success(None, "role grant linked --keyspace carts read,admin")
        .await;
    let created = create("carts").await;
    assert_eq!(created.code, 0, "{created:?}");
    wait_for_contents(&west, "carts", &["b=2"]).await;
    west.expect_line(0, "put c 3 --keyspace carts").await;
    wait_until("reverse replication", REPLICATION_TIMEOUT, async || {
        let keys = east.expect_success(None, "scan --keyspace carts").await;
        keys.text() == "b\t2\nc\t3"
    })
    .await;
    east.stop().await;
}
