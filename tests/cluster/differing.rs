//! Corruption that checksums cannot detect: one replica's data diverges from the others.

use std::time::Duration;

use quorate_storage::disk::RealDisk;
use quorate_storage::engine::{Change, Engine, EngineOptions, Position};
use quorate_types::{Author, KeyspaceId, key_at};

use crate::harness::{Cluster, wait_until};

/// Maximum time until a range's replicas are compared again.
const FOUND_MAX: Duration = Duration::from_secs(150);

/// Makes a stopped node's engine apply a delete of `ready` in place of its next log entry.
async fn mislead(dir: &std::path::Path) {
    let engine = Engine::open(
        RealDisk::shared(),
        &dir.join("engine"),
        EngineOptions::default(),
    )
    .unwrap();
    let key = key_at(KeyspaceId(1), b"ready");
    let (id, meta) = engine
        .ranges()
        .unwrap()
        .into_iter()
        .find(|(_, meta)| key.starts_with(&meta.interval.0))
        .unwrap();
    let (table, last) = (
        engine.open_range(id, meta.interval).unwrap(),
        meta.position.unwrap(),
    );
    let delete = Change::Delete {
        key,
        revision: meta.last_revision,
        author: Author::NONE,
    };
    table.apply(
        Position {
            index: last.index + 1,
            ..last
        },
        vec![delete],
    );
    table.flush_all(Vec::new()).await.unwrap();
    engine.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_odd_one_out_is_named_and_replaced() {
    let mut cluster = Cluster::start(3).await;
    let odd = cluster.leader().await % 3 + 1;
    cluster.node(odd).terminate().await;
    cluster.expect(0, &["put", "next", "entry"]).await;
    mislead(&cluster.node(odd).dir).await;
    cluster.node(odd).start();
    let alarm = async |cluster: &Cluster| {
        let status = cluster.run(&["status"]).await.text();
        status
            .lines()
            .find(|line| line.contains("differ"))
            .map(str::to_owned)
    };
    wait_until("the alarm", FOUND_MAX, async || {
        alarm(&cluster).await.is_some()
    })
    .await;
    let said = alarm(&cluster).await.unwrap();
    eprintln!("{said}");
    assert!(said.contains(&format!("node {odd}")), "{said}");

    cluster.node(odd).kill();
    cluster.joined(4).await;
    cluster
        .expect(0, &["node", "replace", &odd.to_string()])
        .await;
    wait_until("the alarm to clear", FOUND_MAX, async || {
        alarm(&cluster).await.is_none()
    })
    .await;
    let new = cluster.node(4).listen.to_string();
    cluster
        .expect(
            0,
            &["get", "ready", "--level", "stale", "--endpoints", &new],
        )
        .await;
}
