//! A node that lost its disk is replaced by one with a new ID, and the old node cannot rejoin.

use std::time::Duration;

use crate::harness::{Cluster, read_at, wait_for_port, wait_until};
use crate::http::wait_for_response;
use crate::load::{Load, check};

const WRITES: u64 = 500;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_node_replaces_lost_node() {
    let mut cluster = Cluster::start(3).await;
    let load = Load::start(vec![cluster.client(), cluster.client()], "load/");
    load.wait_for_writes("writes", WRITES, WAIT_TIMEOUT).await;
    let ledger = load.finish().await;

    let lost = cluster.leader().await;
    let alive = cluster.run(&["node", "replace", &lost.to_string()]).await;
    assert!(alive.stderr.contains("is alive: stop it first"), "{alive:?}");
    let dir = cluster.node(lost).dir.clone();
    let saved_dir = cluster.dir().join("kept");
    cluster.node(lost).kill();
    std::fs::rename(&dir, &saved_dir).unwrap();
    cluster.join_and_wait(4).await;
    // Replace it immediately, without waiting for the other nodes to detect the failure.
    let replace = ["node", "replace", &lost.to_string()];
    let replaced = cluster.expect(0, &replace).await;
    assert!(replaced.text().contains("node 4"), "{replaced:?}");
    check(&cluster.client(), "load/", &ledger).await;

    let ranges = cluster.client().admin().ranges("", false).await.unwrap();
    for range in &ranges {
        let mut nodes: Vec<_> = range.replicas.iter().map(|r| r.node).collect();
        nodes.sort_unstable();
        let expected: Vec<u64> = (1..=4).filter(|id| *id != lost).collect();
        assert_eq!(nodes, expected, "range {}", range.id);
    }
    check_old_node_cannot_rejoin(&mut cluster, lost, &saved_dir).await;

    // The new node is a voter: there is still a majority after another node fails.
    let other = (1..=3).find(|id| *id != lost).unwrap();
    cluster.node(other).kill();
    check(&cluster.client(), "load/", &ledger).await;
    cluster.client().put("after", "v").await.unwrap();
}

async fn check_old_node_cannot_rejoin(
    cluster: &mut Cluster,
    lost: u64,
    saved_dir: &std::path::Path,
) {
    let dir = cluster.node(lost).dir.clone();
    std::fs::rename(saved_dir, dir).unwrap();
    cluster.node(lost).start();
    let http = cluster.node(lost).http;
    wait_for_port(http).await;
    wait_for_response(http, "GET /readyz", "permanently removed").await;
    let endpoint = cluster.node(lost).listen.to_string();
    let options = quorate_client::ClientOptions {
        endpoints: vec![endpoint],
        timeout: Duration::from_secs(2),
        ..quorate_client::ClientOptions::default()
    };
    let old = quorate_client::Client::connect(options).unwrap();
    wait_until("the old node to stop serving", WAIT_TIMEOUT, async || {
        let got = old.get_with("load/0/once-0", read_at("stale")).await;
        got.is_err_and(|error| error.to_string().contains("permanently removed"))
    })
    .await;
    let (leader, _) = cluster.leader_and_term().await;
    assert_ne!(leader, lost);
    cluster.node(lost).kill();
}
