//! Corruption that checksums cannot detect: one replica's data diverges from the others.

use std::time::Duration;

use quorate_storage::disk::RealDisk;
use quorate_storage::engine::{Change, Engine, EngineOptions, Position};
use quorate_types::{Author, KeyspaceId, key_at};

use crate::harness::{Cluster, wait_until};

/// Maximum time until a range's replicas are compared again.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(150);

/// Makes a stopped node's engine apply a delete of `ready` in place of its next log entry.
async fn inject_divergence(dir: &std::path::Path) {
    let engine =
        Engine::open(RealDisk::shared(), &dir.join("engine"), EngineOptions::default()).unwrap();
    let key = key_at(KeyspaceId(1), b"ready");
    let (id, meta) = engine
        .ranges()
        .unwrap()
        .into_iter()
        .find(|(_, meta)| key.starts_with(&meta.interval.0))
        .unwrap();
    let (table, last) = (engine.open_range(id, meta.interval).unwrap(), meta.position.unwrap());
    let delete = Change::Delete { key, revision: meta.last_revision, author: Author::NONE };
    table.apply(Position { index: last.index + 1, ..last }, vec![delete]);
    table.flush_all(Vec::new()).await.unwrap();
    engine.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn diverged_replica_is_reported_and_replaced() {
    let mut cluster = Cluster::start(3).await;
    let diverged = cluster.leader().await % 3 + 1;
    cluster.node(diverged).terminate().await;
    cluster.expect(0, "put next entry").await;
    inject_divergence(&cluster.node(diverged).dir).await;
    cluster.node(diverged).start();
    let alarm = async |cluster: &Cluster| {
        let status = cluster.run("status").await.text();
        status.lines().find(|line| line.contains("differ")).map(str::to_owned)
    };
    wait_until("the alarm", DETECTION_TIMEOUT, async || alarm(&cluster).await.is_some()).await;
    let message = alarm(&cluster).await.unwrap();
    eprintln!("{message}");
    assert!(message.contains(&format!("node {diverged}")), "{message}");

    cluster.node(diverged).kill();
    cluster.join_and_wait(4).await;
    cluster.expect(0, &["node", "replace", &diverged.to_string()]).await;
    wait_until("the alarm to clear", DETECTION_TIMEOUT, async || alarm(&cluster).await.is_none())
        .await;
    let new = cluster.node(4).listen.to_string();
    cluster.expect(0, &["get", "ready", "--level", "stale", "--endpoints", &new]).await;
}
