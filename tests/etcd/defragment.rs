//! Defragment returns the space of compacted keys, and the tools for stopped nodes can use the sparse files.

use serde_json::{Value, json};

use super::servers::start_cluster;
use crate::http::{post, send_open};

const MIB: u64 = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_shrinks_files_that_can_then_be_inspected_and_salvaged() {
    let (mut cluster, etcd) = start_cluster(&[&[]]).await;
    let call = async |path: &str, body: Value| {
        let reply = post(&etcd[0], &format!("/v3/{path}"), &body.to_string()).await;
        reply.expect(200).json()
    };
    let defragment = async || {
        call("maintenance/defragment", json!({})).await;
        let status = call("maintenance/status", json!({})).await;
        ["dbSize", "dbSizeInUse"].map(|name| status[name].as_str().unwrap().parse::<u64>().unwrap())
    };
    // Keys and values are in base64.
    let value = "dmFs".repeat(80_000);
    for number in 0..40 {
        call("kv/put", json!({"key": format!("a{number:03}"), "value": value})).await;
    }
    let [size, in_use] = defragment().await;
    assert!(9 * MIB < in_use && in_use <= size, "{in_use} of {size}");

    let deleted = call("kv/deleterange", json!({"key": "a000", "range_end": "a039"})).await;
    let revision = &deleted["header"]["revision"];
    // The deleted values reach the history on disk before the compaction.
    assert!(defragment().await[1] > 9 * MIB);
    call("kv/compaction", json!({"revision": revision})).await;
    let [size, in_use] = defragment().await;
    assert!(in_use <= size && size < 2 * MIB, "{in_use} of {size}");

    cluster.restart(&[1]).await;
    let watch =
        json!({"key": "a000", "range_end": "a040", "start_revision": revision, "prev_kv": true});
    let watch = json!({"create_request": watch}).to_string();
    let (_open, mut response) = send_open(&etcd[0], "POST /v3/watch", &watch).await;
    let lines = response.lines(2).await;
    let deletes: Vec<Value> = (0..39)
        .map(|number| json!({"key": format!("a{number:03}"), "mod_revision": revision}))
        .map(|row| json!({"type": "DELETE", "kv": row}))
        .collect();
    let response: Value = serde_json::from_str(&lines[1]).unwrap();
    assert_eq!(response["result"]["events"], json!(deletes), "{response}");

    cluster.node(1).kill();
    let [dir, to] = ["node-1", "new"].map(|name| cluster.dir().join(name).display().to_string());
    let report = cluster.expect(0, &["storage", "inspect", &dir, "--output=json"]).await.json();
    for file in report["engine"]["files"].as_array().unwrap() {
        assert!(file["bytes"].as_u64().unwrap() < 2 * MIB, "{file}");
    }
    cluster.expect(0, &["salvage", &dir, "--to", &to, "--nodes=1"]).await;
    std::fs::remove_dir_all(&dir).unwrap();
    std::fs::rename(format!("{to}/node-1"), &dir).unwrap();
    cluster.restart(&[1]).await;
    let left = call("kv/range", json!({"key": "a000", "range_end": "a040"})).await;
    assert!(left["count"] == "1" && left["kvs"][0]["value"] == value);
}
