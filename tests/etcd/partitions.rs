//! etcd's API at a node that has lost some or all of its links: `hasleader`, and transactions that only read.

use serde_json::Value;

use super::servers::start_quorate;
use crate::harness::{READY_TIMEOUT, wait_until};
use crate::http::{Response, post, send};

const NO_LEADER: &str = "etcdserver: no leader";
const PUT: &str = r#"{"key":"YQ==","value":"Yg=="}"#;

/// Sends a call that requires a leader.
async fn require_leader(endpoint: &str, path: &str, body: &str) -> Response {
    send(endpoint, &format!("POST /v3/{path}"), &["Grpc-Metadata-Hasleader: true"], body).await
}

async fn status(endpoint: &str, field: &str) -> usize {
    let status: Value = post(endpoint, "/v3/maintenance/status", "{}").await.json();
    status[field].as_str().unwrap_or("0").parse().unwrap()
}

fn read_in_txn(serializable: bool) -> String {
    format!(r#"{{"success":[{{"request_range":{{"key":"YQ==","serializable":{serializable}}}}}]}}"#)
}

#[tokio::test]
async fn reads_need_no_log_entry_and_calls_can_require_a_leader() {
    const READS: usize = 50;
    let cluster = start_quorate(3).await;
    post(&cluster.etcd[0], "/v3/kv/put", PUT).await.expect(200);
    let leader = status(&cluster.etcd[0], "leader").await;
    let follower = leader % 3 + 1;
    let endpoint = &cluster.etcd[follower - 1];

    let index = status(endpoint, "raftIndex").await;
    for _ in 0..READS {
        assert!(post(endpoint, "/v3/kv/txn", &read_in_txn(false)).await.contains("Yg=="));
    }
    assert!(status(endpoint, "raftIndex").await < index + READS);

    // Only the third node connects the follower to the leader.
    cluster.expect(0, &format!("dev --dir data partition {follower} {leader}")).await;
    let is_served =
        async || require_leader(endpoint, "kv/put", PUT).await.whole().await.contains("revision");
    wait_until("a put through the relay", READY_TIMEOUT, is_served).await;
    let mut watch = require_leader(endpoint, "watch", r#"{"create_request":{"key":"eg=="}}"#).await;
    watch.read_until("created").await;
    post(endpoint, "/v3/election/campaign", r#"{"name":"ZQ=="}"#).await.expect(200);
    let mut observer = require_leader(endpoint, "election/observe", r#"{"name":"ZQ=="}"#).await;

    cluster.expect(0, &format!("dev --dir data partition {follower}")).await;
    watch.read_until(NO_LEADER).await;
    observer.read_until(NO_LEADER).await;
    for (path, body) in [
        ("kv/put", PUT),
        ("kv/txn", &read_in_txn(true)),
        ("lease/keepalive", r#"{"ID":7}"#),
        ("cluster/member/list", "{}"),
    ] {
        let reply = require_leader(endpoint, path, body).await.whole().await;
        assert!(reply.contains(NO_LEADER), "{path}: {reply}");
    }
    assert!(post(endpoint, "/v3/kv/txn", &read_in_txn(true)).await.contains("Yg=="));
    let linearizable = read_in_txn(false);
    let refused = send(endpoint, "POST /v3/kv/txn", &["Grpc-Timeout: 300m"], &linearizable).await;
    assert!(!refused.whole().await.contains("Yg=="));
}
