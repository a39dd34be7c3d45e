//! Creating, using and removing a link between two clusters from the command line.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::harness::{Cluster, wait_until};
use crate::rights::Dev;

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

    // Each cluster accepts writes while the other is down.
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn after_a_cut_that_outlasts_the_history_only_what_differs_travels() {
    const KEYS: u64 = 200;
    for mode in ["strong", "mixed"] {
        let east = Cluster::start(1).await;
        let mut west = east.another(1).await;
        east.typed(0, &format!("keyspace create k --mode {mode} --history 1s"))
            .await;
        let client = east.client().keyspace("k").unwrap();
        for key in 0..KEYS {
            client.put(key.to_string(), "old").await.unwrap();
        }
        link(&west, &east, "k").await;
        let are_equal = async |west: &Cluster| {
            let theirs = east.typed(0, "scan --keyspace k").await.stdout;
            west.run(&["scan", "--keyspace", "k"]).await.stdout == theirs
        };
        let received = async |west: &Cluster| {
            let list = west.typed(0, "link list --output json").await.json();
            list["links"][0]["keys_received"].as_u64().unwrap_or(0)
        };
        wait_until("all keys", ARRIVES_MAX, async || {
            are_equal(&west).await && received(&west).await >= KEYS
        })
        .await;
        let before = received(&west).await;

        west.node(1).kill();
        let changed = east.typed(0, "put 1 new --keyspace k").await.text();
        east.typed(0, "delete 2 --keyspace k").await;
        east.typed(0, "put added new --keyspace k").await;
        wait_until("the history to expire", ARRIVES_MAX, async || {
            let past = ["get", "1", "--keyspace", "k", "--at", &changed];
            east.run(&past).await.stderr.contains("garbage-collected")
        })
        .await;
        west.node(1).start();
        west.ready().await;
        wait_until("the changed keys", ARRIVES_MAX, async || {
            are_equal(&west).await && received(&west).await > before
        })
        .await;
        assert_eq!(received(&west).await - before, 3, "{mode}");
        assert_eq!(east.typed(0, "get 1 --keyspace k").await.text(), "new");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_to_a_secure_cluster_has_the_rights_of_its_token() {
    let mut west = Cluster::start(1).await;
    let east = Dev::start(&west.dir().join("east"), &["--secure"]).await;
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
        east.done(None, line).await;
    }
    let token = east.done(None, "token create west").await.text();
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
        let folder = links.join(name);
        fs::create_dir_all(&folder).unwrap();
        fs::copy(&ca, folder.join("ca.crt")).unwrap();
        // With a byte order mark and CRLF, as a Windows editor would save it.
        fs::write(folder.join("token"), format!("\u{feff}{token}\r\n")).unwrap();
    }
    let made = create("orders").await;
    assert_eq!(made.code, 0, "{made:?}");
    shows(&west, "orders", &["a=1"]).await;

    let refused = create("carts").await;
    assert!(refused.stderr.contains("admin"), "{refused:?}");
    east.done(None, "role grant linked --keyspace carts read,admin")
        .await;
    let made = create("carts").await;
    assert_eq!(made.code, 0, "{made:?}");
    shows(&west, "carts", &["b=2"]).await;
    west.typed(0, "put c 3 --keyspace carts").await;
    wait_until("reverse replication", ARRIVES_MAX, async || {
        let keys = east.done(None, "scan --keyspace carts").await;
        keys.text() == "b\t2\nc\t3"
    })
    .await;
    east.stop().await;
}
