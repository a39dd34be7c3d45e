//! An operator's accidents with real processes. The simulator's scenario `accidents` checks them under load.

use std::process::Command;

use serde_json::json;

use crate::harness::{Cluster, READY_TIMEOUT, free_address, wait_until};
use crate::http::post;

#[tokio::test]
async fn copy_of_a_running_node_exits_and_leaves_it_alone() {
    let mut cluster = Cluster::start(3).await;
    cluster.run_all(&["upgrade finish", "put key original"]).await;
    let mut drill = Cluster::empty();
    cluster.node(3).signal("STOP");
    let copied = Command::new("cp").arg("-R").arg(&cluster.node(3).dir).arg(drill.dir()).status();
    cluster.node(3).signal("CONT");
    assert!(copied.unwrap().success());
    cluster.ready().await;

    let peers = [1, 2].map(|id| format!("--peer={id}={}", cluster.node(id).listen));
    drill.add(3, free_address(), peers.into());
    drill.wait_for_log(3, "stop the other process first").await;

    // The original is still a voter with its data.
    cluster.node(1).kill();
    cluster.ready().await;
    assert!(!cluster.node(3).dir.join("old-copy-1").exists());
    assert_eq!(cluster.expect(0, "get key").await.text(), "original");
}

#[tokio::test]
#[ignore = "timing: a former peer must connect within 1.5 s"]
async fn emptied_first_node_does_not_bootstrap_again() {
    let mut cluster = Cluster::start(1).await;
    cluster.join_and_wait(2).await;
    cluster.ready().await;
    cluster.node(1).kill();
    std::fs::remove_dir_all(&cluster.node(1).dir).unwrap();
    cluster.node(1).start();
    cluster.wait_for_log(1, "restart it with --join --peer 2=").await;
    let put = format!("put key value --timeout 1s --endpoints {}", cluster.node(1).listen);
    assert_ne!(cluster.run(&put).await.code, 0);
}

/// Starts a cluster with an etcd keyspace, and returns the etcd address of each node.
async fn start_etcd(nodes: u64) -> (Cluster, Vec<String>) {
    let addresses = Vec::from_iter((0..nodes).map(|_| free_address().to_string()));
    let listen = |id| vec![format!("--etcd-listen={}", addresses[id as usize - 1])];
    let cluster = Cluster::empty().bootstrap(nodes, listen).await;
    cluster.run_all(&["upgrade finish", "keyspace create etcd --api etcd"]).await;
    (cluster, addresses)
}

#[tokio::test]
async fn etcd_member_keeps_its_url_while_it_is_down() {
    let (mut cluster, addresses) = start_etcd(3).await;
    let url = format!("http://{}", addresses[2]);
    let is_listed =
        async || post(&addresses[0], "/v3/cluster/member/list", "{}").await.contains(&url);
    wait_until("the URL of node 3", READY_TIMEOUT, is_listed).await;
    cluster.node(3).kill();
    // A restart leaves node 1 with only what the catalog says.
    wait_until("the URL of node 3 after a restart", READY_TIMEOUT, async || {
        cluster.restart(&[1]).await;
        is_listed().await
    })
    .await;
}

#[tokio::test]
async fn etcd_history_is_compacted_once_it_is_set() {
    let (cluster, addresses) = start_etcd(1).await;
    let key = "a2V5";
    let put = async || post(&addresses[0], "/v3/kv/put", &json!({"key": key}).to_string()).await;
    wait_until("a put", READY_TIMEOUT, async || put().await.contains("revision")).await;
    let first = put().await.json()["header"]["revision"].clone();
    put().await;
    let request = json!({"key": key, "revision": first}).to_string();
    let read = async || post(&addresses[0], "/v3/kv/range", &request).await;
    assert!(read().await.contains("kvs"));
    assert!(cluster.expect(0, "keyspace show etcd").await.text().contains("until compacted"));

    cluster.expect(0, "keyspace alter etcd --history 1s").await;
    wait_until("a compaction", READY_TIMEOUT, async || {
        put().await;
        read().await.contains("compacted")
    })
    .await;
}
