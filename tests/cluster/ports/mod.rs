//! A node's ports: their connection limits, their protocols, and what each exposes.

mod browsers;
mod crowds;
mod http2;

use crate::harness::{Cluster, free_address};
use crate::http::{expect, wait_for_response};

#[tokio::test]
async fn metrics_port_serves_no_data() {
    let address = free_address();
    let _cluster = Cluster::start_with(1, &[format!("--metrics-listen={address}")]).await;
    for line in ["GET /healthz", "GET /readyz", "GET /metrics"] {
        expect(200, address, line, &[]).await;
    }
    for (path, _) in quorate_server::http_paths() {
        if !["/healthz", "/readyz", "/metrics"].contains(&path.as_str()) {
            let response = expect(404, address, &format!("GET {path}"), &[]).await;
            assert!(response.contains("content-length: 0"), "{path}: {response}");
        }
    }
}

#[tokio::test]
async fn partial_put_is_refused_and_large_headers_are_served() {
    let mut cluster = Cluster::start(1).await;
    let http = cluster.node(1).http;
    expect(400, http, "PUT /v1/kv/file", &["Content-Range: bytes 6-9/10"]).await;
    let padding = format!("Padding: {}", "x".repeat(180_000));
    expect(404, http, "GET /v1/kv/file", &[&padding]).await;
}

#[tokio::test]
async fn caught_up_follows_other_nodes_except_for_load_balancers() {
    const PROBE: &str = "GET /readyz?caught-up";
    let mut cluster = Cluster::start(3).await;
    let http = cluster.node(1).http;
    let await_response = async |text: &str| wait_for_response(http, PROBE, text).await;
    await_response("200 OK").await;
    cluster.node(3).kill();
    await_response("no majority if another node stopped").await;
    expect(200, http, &format!("{PROBE}&once"), &[]).await;
    expect(200, http, PROBE, &["User-Agent: kube-probe/1.34"]).await;
    cluster.node(3).start();
    await_response("200 OK").await;
}
