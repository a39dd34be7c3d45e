//! A node process whose clock is an hour ahead raises an alarm and does not expire keys early. Backups,
//! restores and salvage work after a wrong clock has moved revisions into the future.

use std::time::Duration;

use quorate_cluster::environment::{Clock, SystemClock};

use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

/// Much longer than the test takes, and much shorter than the clock offset.
const TTL: &str = "10m";
const AHEAD_MS: &str = "3600000";
/// The leader looks for expired keys twice a second.
const EXPIRY_PASSES: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_clock_an_hour_ahead_raises_alarm_and_expires_no_key() {
    let cluster = Cluster::empty();
    let dir = cluster.dir().display().to_string();
    let offset_file = |id| vec![format!("--clock-offset-file={dir}/clock-{id}")];
    let cluster = cluster.bootstrap(3, offset_file).await;
    let put = ["put", "lives", "value", "--ttl", TTL];
    cluster.expect(0, &put).await;
    let leader = cluster.leader().await;
    let offset = cluster.dir().join(format!("clock-{leader}"));
    check_alert_metrics(&cluster, leader, &offset).await;
    std::fs::write(&offset, AHEAD_MS).unwrap();
    let expected = format!("the clock of node {leader} is 3600.");
    let alarm = async || {
        let status = cluster.run("status --output json").await.json();
        let nodes = status["nodes"].as_array().unwrap();
        let node = nodes.iter().find(|node| node["id"] == leader).unwrap();
        node["trouble"].as_str().unwrap().to_owned()
    };
    wait_until("the clock alarm", READY_TIMEOUT, async || alarm().await.contains(&expected)).await;
    tokio::time::sleep(EXPIRY_PASSES).await;
    let kept = cluster.expect(0, "get lives").await;
    assert_eq!(kept.text(), "value");
    std::fs::write(&offset, "0").unwrap();
    wait_until("the clock alarm to clear", READY_TIMEOUT, async || alarm().await.is_empty()).await;
}

/// The alerting rules need a clock offset that is still within bounds, and counters that start at 0.
async fn check_alert_metrics(cluster: &Cluster, node: u64, offset_file: &std::path::Path) {
    assert_eq!(cluster.sample::<f64>(node, "quorate_audit_lost_total").await, Some(0.0));
    std::fs::write(offset_file, "450").unwrap();
    wait_until("the offset to pass the alert's threshold", READY_TIMEOUT, async || {
        cluster.sample::<f64>(node, "quorate_clock_offset_seconds").await > Some(0.25)
    })
    .await;
}

async fn check_values_and_expiry(cluster: &Cluster, value: &str) {
    assert_eq!(cluster.expect(0, "get key").await.text(), value);
    cluster.expect(0, "put short value --ttl 100ms").await;
    wait_until("a value to expire", READY_TIMEOUT, async || {
        cluster.run("get short").await.text().is_empty()
    })
    .await;
    cluster.expect(0, "get long").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_with_future_revisions_is_backed_up_restored_and_salvaged() {
    let dir = tempfile::tempdir().unwrap();
    let [offset, backups, salvaged] =
        ["clock", "backups", "salvaged"].map(|name| dir.path().join(name).display().to_string());
    std::fs::write(&offset, AHEAD_MS).unwrap();
    let mut source = Cluster::start_with(1, &[format!("--clock-offset-file={offset}")]).await;
    source.expect(0, &["put", "long", "value", "--ttl", TTL]).await;
    source.node(1).terminate().await;
    std::fs::write(&offset, "0").unwrap();
    source.restart(&[1]).await;
    source.expect(0, &["backup", "create", &backups]).await;
    source.expect(0, "put key first").await;
    check_values_and_expiry(&source, "first").await;
    let between = SystemClock.now().to_rfc3339();
    check_values_and_expiry(&source, "first").await;
    source.expect(0, "put key second").await;
    source.expect(0, &["backup", "create", &backups]).await;

    let target = source.start_another(1).await;
    target.expect(0, "keyspace create own").await;
    target.expect(0, "put kept value --ttl 10m --keyspace own").await;
    target.expect(0, "delete ready").await;
    target.expect(0, &["backup", "restore", &backups, "--at", &between]).await;
    check_values_and_expiry(&target, "first").await;
    target.expect(0, "get kept --keyspace own").await;

    source.node(1).kill();
    let lost = source.node(1).dir.display().to_string();
    source.expect(0, &["salvage", &lost, "--to", &salvaged]).await;
    std::fs::remove_dir_all(&lost).unwrap();
    std::fs::rename(format!("{salvaged}/node-1"), &lost).unwrap();
    source.restart(&[1]).await;
    check_values_and_expiry(&source, "second").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn eventual_keyspace_works_after_its_only_node_started_with_a_wrong_clock() {
    let dir = tempfile::tempdir().unwrap();
    let offset = dir.path().join("clock");
    let mut cluster =
        Cluster::start_with(1, &[format!("--clock-offset-file={}", offset.display())]).await;
    cluster.expect(0, "keyspace create hits --mode eventual --conflict counter --ttl 1s").await;
    cluster.node(1).terminate().await;
    std::fs::write(&offset, AHEAD_MS).unwrap();
    cluster.node(1).start();
    // Only the eventual store is written, so no revision shows the wrong time.
    cluster.wait_for_success("incr during --keyspace hits").await;
    std::fs::write(&offset, "0").unwrap();
    wait_until("the counter to expire", READY_TIMEOUT, async || {
        cluster.expect(0, "scan --keyspace hits").await.text().is_empty()
    })
    .await;
    cluster.expect(0, "incr after --keyspace hits").await;
}
