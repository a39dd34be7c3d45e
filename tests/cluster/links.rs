//! Creating, using and removing a link between two clusters from the command line.

use std::fs;
use std::time::Duration;

use crate::dev::Dev;
use crate::harness::{Cluster, wait_until};

const REPLICATION_TIMEOUT: Duration = Duration::from_secs(40);

/// Waits until a scan shows these keys and values.
async fn wait_for_contents(cluster: &Cluster, keyspace: &str, expected: &[&str]) {
    wait_until(&format!("{expected:?}"), REPLICATION_TIMEOUT, async || {
        let ran = cluster.run(&["scan", "", "--keyspace", keyspace]).await;
        ran.code == 0 && ran.text().replace('\t', "=").lines().eq(expected.iter().copied())
    })
    .await;
}

async fn link(local: &Cluster, remote: &Cluster, keyspace: &str) {
    let endpoints = remote.endpoints().join(",");
    local.expect(0, &format!("link create east {endpoints} --keyspace {keyspace}")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_replicates_both_ways_and_keeps_concurrent_writes_as_siblings() {
    let mut east = Cluster::start(1).await;
    let mut west = east.start_another(1).await;
    east.expect(0, "keyspace create carts --mode mixed").await;
    east.expect(0, "put before 1 --keyspace carts").await;
    east.expect(0, "put gone 1 --keyspace carts").await;
    link(&west, &east, "carts").await;
    wait_for_contents(&west, "carts", &["before=1", "gone=1"]).await;
    west.expect(0, "put before 2 --keyspace carts").await;
    wait_for_contents(&east, "carts", &["before=2", "gone=1"]).await;

    // Each cluster accepts writes while the other is down.
    east.node(1).kill();
    west.expect(0, "put both west --keyspace carts").await;
    west.node(1).kill();
    east.restart(&[1]).await;
    east.expect(0, "put both east --keyspace carts").await;
    east.expect(0, "delete gone --keyspace carts").await;
    west.restart(&[1]).await;
    for cluster in [&east, &west] {
        let client = cluster.client().keyspace("carts").unwrap();
        wait_until("both values, and the deletion", REPLICATION_TIMEOUT, async || {
            let (both, gone) =
                (client.get("both").await.unwrap(), client.get("gone").await.unwrap());
            let mut values = Vec::from_iter(
                both.entry.iter().chain(&both.siblings).map(|entry| entry.value.clone()),
            );
            values.sort();
            values == ["east", "west"] && gone.entry.is_none()
        })
        .await;
    }

    // An export omits a value whose lease is in the other cluster.
    east.keyspace("carts").run_all(&["lease grant 3600 --id a", "put lock v --lease a"]).await;
    west.wait_for_success("get lock --keyspace carts").await;
    let file = west.dir().join("carts.jsonl");
    let export = ["export", "--keyspace", "carts", "--to", file.to_str().unwrap()];
    west.expect_stderr(0, &export, "1 value(s) were omitted").await;
    let exported = fs::read_to_string(&file).unwrap();
    assert!(exported.contains("\"both\"") && !exported.contains("\"lock\""), "{exported}");

    // A feed does not resume in another cluster.
    let file = east.dir().join("feed.jsonl");
    let feed = ["feed", "--to", file.to_str().unwrap()];
    let mut running = east.command(&feed).spawn().unwrap();
    wait_until("a resolved marker", REPLICATION_TIMEOUT, async || {
        fs::read_to_string(&file).is_ok_and(|text| text.ends_with('\n'))
    })
    .await;
    running.kill().await.unwrap();
    west.expect_stderr(2, &feed, "the cursor belongs to another cluster").await;

    west.expect(0, "link drop east --yes").await;
    let remaining = east.expect(0, "link list --output json").await.json();
    assert_eq!(remaining["links"], serde_json::json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_rejects_writes_until_promoted() {
    let mut east = Cluster::start(1).await;
    let west = east.start_another(1).await;
    east.expect(0, "keyspace create orders --mode strong").await;
    east.expect(0, "put a 1 --keyspace orders").await;
    link(&west, &east, "orders").await;
    wait_for_contents(&west, "orders", &["a=1"]).await;
    east.expect(0, "put b 2 --keyspace orders").await;
    east.expect(0, "delete a --keyspace orders").await;
    wait_for_contents(&west, "orders", &["b=2"]).await;
    let refused = west.run("put c 3 --keyspace orders").await;
    assert!(refused.stderr.contains("quorate link promote east"), "{refused:?}");
    wait_until("a lag", REPLICATION_TIMEOUT, async || {
        let list = west.expect(0, "link list --output json").await.json();
        list["links"][0]["state"] == "following" && list["links"][0]["lag_ms"].is_u64()
    })
    .await;

    east.node(1).kill();
    west.expect(0, "link promote east --yes").await;
    west.expect(0, "put c 3 --keyspace orders").await;
    wait_for_contents(&west, "orders", &["b=2", "c=3"]).await;
}

async fn wait_until_following(cluster: &Cluster) {
    wait_until("the link to follow", REPLICATION_TIMEOUT, async || {
        let list = cluster.expect(0, "link list --output json").await.json();
        list["links"][0]["state"] == "following"
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_follows_despite_idle_ranges_and_its_own_rules() {
    let east = Cluster::start(1).await;
    let west = east.start_another(1).await;
    let create = "keyspace create k --mode strong --partitioning hash(4) --history 24h";
    let index = "index create by-value --on value --unique";
    let lower = "keyspace alter k --key-max-bytes 1";
    east.keyspace("k").run_all(&[create, "put above-limit same", lower]).await;
    let alter = "keyspace alter k --ttl 1h --key-max-bytes 2 --value-max-bytes 3 --quota 4";
    west.keyspace("k").run_all(&[create, index, alter]).await;
    let overwrite = format!("link create east {} --overwrite", east.endpoints().join(","));
    west.keyspace("k").run_all(&[&overwrite]).await;
    wait_until_following(&west).await;
    west.expect(2, "keyspace alter k --history 0").await;
    east.keyspace("k").run_all(&["put b same"]).await;
    wait_for_contents(&west, "k", &["above-limit=same", "b=same"]).await;
    let copied = west.client().keyspace("k").unwrap().get("b").await.unwrap();
    assert_eq!(copied.entry.unwrap().expires_at, None);

    west.expect(0, "link promote east --yes").await;
    let refused = west.run("put c long --keyspace k").await;
    assert!(refused.stderr.contains("limit of 3"), "{refused:?}");
    wait_until("the duplicate to be found", REPLICATION_TIMEOUT, async || {
        west.run("index list --keyspace k").await.text().contains("failed")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for TTLs"]
async fn copy_ends_keys_as_its_source_does() {
    let mut east = Cluster::start(1).await;
    let west = east.start_another(1).await;
    let create = "keyspace create k --mode strong";
    // The values are equal in both clusters. Only their TTLs and leases differ.
    let source = ["put kept v", "put timed v --ttl 1h", "put unlocked v", "put locked v --lease a"];
    east.keyspace("k").run_all(&[create, "lease grant 3600 --id a"]).await;
    east.keyspace("k").run_all(&source).await;
    let copy = ["put kept v --ttl 1h", "put timed v", "put unlocked v --lease b", "put locked v"];
    west.keyspace("k").run_all(&[create, "lease grant 3600 --id b"]).await;
    west.keyspace("k").run_all(&copy).await;
    let overwrite = format!("link create east {} --overwrite", east.endpoints().join(","));
    west.keyspace("k").run_all(&[&overwrite]).await;
    wait_until_following(&west).await;
    let client = west.client().keyspace("k").unwrap();
    for (key, expires) in [("kept", false), ("timed", true)] {
        let entry = client.get(key).await.unwrap().entry.unwrap();
        assert_eq!(entry.expires_at.is_some(), expires, "{key}");
    }
    west.expect(2, "lease revoke a --keyspace k").await;

    // The holder renews its lock only in the source. The lock outlives its TTL in the copy.
    let holder = east.client().keyspace("k").unwrap();
    let lock = holder.lock("lock", "v", Duration::from_secs(2), Duration::ZERO);
    let _lock = lock.await.unwrap().unwrap();
    let mut expected = vec!["kept=v", "lock=v", "locked=v", "timed=v", "unlocked=v"];
    wait_for_contents(&west, "k", &expected).await;
    east.keyspace("k").run_all(&["put clock v --ttl 3s"]).await;
    wait_for_contents(&west, "k", &[&["clock=v"], &expected[..]].concat()).await;
    wait_for_contents(&west, "k", &expected).await;

    east.node(1).kill();
    west.keyspace("k").run_all(&["link promote east --yes", "get lock", "lease revoke a"]).await;
    west.run("lease revoke b --keyspace k").await;
    expected.retain(|entry| !entry.starts_with("lock"));
    wait_for_contents(&west, "k", &expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for the link's maintenance"]
async fn copy_revokes_leases_that_ended_in_its_source() {
    let east = Cluster::start(1).await;
    let west = east.start_another(1).await;
    east.keyspace("k").run_all(&["keyspace create k --mode strong --partitioning hash(4)"]).await;
    for id in ["a", "b"] {
        east.keyspace("k")
            .run_all(&[&format!("lease grant 3600 --id {id}"), &format!("put {id} v --lease {id}")])
            .await;
    }
    link(&west, &east, "k").await;
    wait_for_contents(&west, "k", &["a=v", "b=v"]).await;
    west.keyspace("k").run_all(&["lease show a"]).await;
    east.keyspace("k").run_all(&["lease revoke a"]).await;
    wait_until("the lease to be revoked", REPLICATION_TIMEOUT, async || {
        west.run("lease show a --keyspace k").await.code == 3
    })
    .await;
    west.keyspace("k").run_all(&["lease show b", "get b"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_counters_are_not_counted_twice() {
    let east = Cluster::start(1).await;
    let west = east.start_another(1).await;
    let wait_for_total = async |total: &str| {
        for cluster in [&east, &west] {
            wait_until(total, REPLICATION_TIMEOUT, async || {
                cluster.run("get n --keyspace k").await.text() == total
            })
            .await;
        }
    };
    east.keyspace("k")
        .run_all(&["keyspace create k --mode eventual --conflict counter", "incr n 100"])
        .await;
    link(&west, &east, "k").await;
    west.keyspace("k").run_all(&["incr n 5"]).await;
    wait_for_total("105").await;
    let saved = east.dir().join("saved");
    let [save, restore] =
        ["create", "restore"].map(|verb| format!("backup {verb} {}", saved.display()));
    east.keyspace("k").run_all(&[&save, "keyspace drop k --yes", &restore]).await;
    west.expect(0, "link drop east --yes").await;
    let create = format!("link create east {} --keyspace k", east.endpoints().join(","));
    west.expect_stderr(2, &create, "--force").await;

    // As the error advises. Afterwards the amounts of these two keyspaces are recognized.
    west.keyspace("k").run_all(&["incr n 20"]).await;
    west.expect(0, &format!("{create} --winner remote")).await;
    wait_for_total("105").await;
    wait_until_following(&west).await;
    west.keyspace("k").run_all(&["link drop east --yes", "incr n 1"]).await;
    west.expect_stderr(2, &create, "--winner").await;
    west.expect(0, &format!("{create} --winner both")).await;
    wait_for_total("106").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn outage_longer_than_history_transfers_only_differences() {
    const KEYS: u64 = 200;
    for mode in ["strong", "mixed"] {
        let east = Cluster::start(1).await;
        let mut west = east.start_another(1).await;
        east.expect(0, &format!("keyspace create k --mode {mode} --history 1s")).await;
        let client = east.client().keyspace("k").unwrap();
        for key in 0..KEYS {
            client.put(key.to_string(), "old").await.unwrap();
        }
        link(&west, &east, "k").await;
        let are_equal = async |west: &Cluster| {
            let east_contents = east.expect(0, "scan --keyspace k").await.stdout;
            west.run("scan --keyspace k").await.stdout == east_contents
        };
        let received = async |west: &Cluster| {
            let list = west.expect(0, "link list --output json").await.json();
            list["links"][0]["keys_received"].as_u64().unwrap_or(0)
        };
        wait_until("all keys", REPLICATION_TIMEOUT, async || {
            are_equal(&west).await && received(&west).await >= KEYS
        })
        .await;
        let before = received(&west).await;

        west.node(1).kill();
        let changed = east.expect(0, "put 1 new --keyspace k").await.text();
        east.expect(0, "delete 2 --keyspace k").await;
        east.expect(0, "put added new --keyspace k").await;
        wait_until("the history to expire", REPLICATION_TIMEOUT, async || {
            let past = ["get", "1", "--keyspace", "k", "--at", &changed];
            east.run(&past).await.stderr.contains("garbage-collected")
        })
        .await;
        west.restart(&[1]).await;
        wait_until("the changed keys", REPLICATION_TIMEOUT, async || {
            are_equal(&west).await && received(&west).await > before
        })
        .await;
        assert_eq!(received(&west).await - before, 3, "{mode}");
        assert_eq!(east.expect(0, "get 1 --keyspace k").await.text(), "new");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_secure_cluster_has_its_token_permissions() {
    let mut west = Cluster::start(1).await;
    let mut east = Dev::start("--nodes 1 --secure").await;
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
        east.expect(0, line).await;
    }
    let token = east.expect(0, "token create west").await.text();
    let endpoint = &east.endpoints[0];

    let links = west.node(1).dir.join("links");
    let line = |name: &str| format!("link create {name} {endpoint} --keyspace {name}");
    let create =
        async |name: &str| west.run(&format!("{} --without-access-control", line(name))).await;
    let refused = create("orders").await;
    assert!(refused.stderr.contains("links/orders"), "{refused:?}");
    for name in ["orders", "carts"] {
        let dir = links.join(name);
        fs::create_dir_all(&dir).unwrap();
        fs::copy(east.ca(), dir.join("ca.crt")).unwrap();
        // With a byte order mark and CRLF, as a Windows editor would save it.
        fs::write(dir.join("token"), format!("\u{feff}{token}\r\n")).unwrap();
    }
    west.expect_stderr(2, &line("orders"), "--without-access-control").await;
    let created = create("orders").await;
    assert_eq!(created.code, 0, "{created:?}");
    wait_for_contents(&west, "orders", &["a=1"]).await;

    let refused = create("carts").await;
    assert!(refused.stderr.contains("admin"), "{refused:?}");
    east.expect(0, "role grant linked --keyspace carts read,admin").await;
    let created = create("carts").await;
    assert_eq!(created.code, 0, "{created:?}");
    wait_for_contents(&west, "carts", &["b=2"]).await;
    west.expect(0, "put c 3 --keyspace carts").await;
    wait_until("reverse replication", REPLICATION_TIMEOUT, async || {
        let keys = east.expect(0, "scan --keyspace carts").await;
        keys.text() == "b\t2\nc\t3"
    })
    .await;
    east.stop().await;
}
