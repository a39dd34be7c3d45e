//! An operator's accidents with real processes. The simulator's scenario `accidents` checks them under load.

use std::process::Command;

use serde_json::json;

use crate::disks::copy_dir;
use crate::harness::{Cluster, READY_TIMEOUT, free_address, retry, wait_for_port, wait_until};
use crate::http::{post, send, wait_for_response};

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

#[tokio::test]
async fn grown_cluster_moves_with_one_known_address() {
    let mut cluster = Cluster::start(1).await;
    let (nodes, peer) = ([1, 2, 3, 4, 5], format!("--peer=1={}", cluster.node(1).listen));
    for id in 2..=5 {
        cluster.add(id, free_address(), vec![peer.clone(), "--join".to_owned()]);
    }
    await_caught_up(&mut cluster).await;
    // Node 1 misses a change of the catalog, so the others must find each other to elect a leader.
    assert!(cluster.node(1).terminate().await.success());
    cluster.wait_for_success("node pause-rebuilds").await;
    cluster.kill_all();
    for (old, new) in nodes.map(|id| (cluster.node(id).listen, free_address())) {
        nodes.into_iter().for_each(|id| cluster.node(id).replace_address(old, new));
    }
    nodes.into_iter().for_each(|id| cluster.node(id).start());
    await_caught_up(&mut cluster).await;
}

async fn await_caught_up(cluster: &mut Cluster) {
    for id in cluster.ids() {
        let address = cluster.node(id).http;
        wait_for_port(address).await;
        wait_for_response(address, "GET /readyz?caught-up", "200 OK").await;
    }
}

#[tokio::test]
async fn start_waits_for_the_lock_of_the_previous_process() {
    let mut cluster = Cluster::start(1).await;
    cluster.node(1).kill();
    let lock = std::fs::File::open(cluster.node(1).dir.join("LOCK")).unwrap();
    lock.lock().unwrap();
    cluster.node(1).start();
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    drop(lock);
    cluster.ready().await;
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
async fn etcd_clients_learn_of_a_recovery_from_an_old_copy() {
    let (mut cluster, addresses) = start_etcd(3).await;
    cluster
        .run_all(&["keyspace drop etcd --yes", "keyspace create etcd --api etcd --replication 1"])
        .await;
    let ranges = cluster.client().admin().ranges("etcd", false).await.unwrap();
    let id = ranges[0].replicas[0].node;
    // The address of another node.
    let address = &addresses[id as usize % 3];
    let put = async |key: &str| {
        let put = async || {
            let reply = post(address, "/v3/kv/put", &json!({"key": key}).to_string()).await.json();
            reply["header"]["revision"].as_str().map(|it| it.parse::<i64>().unwrap()).ok_or(reply)
        };
        retry("a put", READY_TIMEOUT, put).await
    };
    let (kept, lost) = ("a2VwdA==", "bG9zdA==");
    put(kept).await;
    let (dir, snapshot) = (cluster.node(id).dir.clone(), cluster.dir().join("snapshot"));
    assert!(cluster.node(id).terminate().await.success());
    copy_dir(&dir, &snapshot);
    cluster.restart(&[id]).await;
    let mut last = 0;
    for _ in 0..20 {
        last = put(lost).await;
    }
    await_caught_up(&mut cluster).await;
    cluster.node(id).kill();
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(&snapshot, &dir).unwrap();
    cluster.node(id).start();
    cluster.wait_for_log(id, "run `quorate range recover`").await;
    assert!(
        cluster.expect(0, "range recover --yes").await.text().contains("only the outdated copy")
    );

    assert!(put("bmV3").await > last);
    let has = async |key: &str| {
        post(address, "/v3/kv/range", &json!({"key": key}).to_string()).await.contains("kvs")
    };
    assert!(has(kept).await && !has(lost).await);
    let resume = json!({"create_request": {"key": lost, "start_revision": last + 1}}).to_string();
    send(address, "POST /v3/watch", &[], &resume).await.read_until("compact_revision").await;
    await_caught_up(&mut cluster).await;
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
    for (command, history) in
        [("keyspace show etcd", "until compacted"), ("keyspace list", "manual")]
    {
        assert!(cluster.expect(0, command).await.text().contains(history), "{command}");
    }

    cluster.expect(0, "keyspace alter etcd --history 1s").await;
    wait_until("a compaction", READY_TIMEOUT, async || {
        put().await;
        read().await.contains("compacted")
    })
    .await;
}
