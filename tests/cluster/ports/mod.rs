//! A node's ports: their connection limits, their protocols, and what each exposes.

mod browsers;
mod crowds;
mod http2;

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::harness::{Cluster, READY_TIMEOUT, free_address, wait_until};

/// Opens a connection and sends a request without a body, given as `METHOD PATH`.
async fn send(address: SocketAddr, line: &str, headers: &[&str]) -> TcpStream {
    let mut lines = headers.to_vec();
    if !lines.iter().any(|header| header.starts_with("Host:")) {
        lines.push("Host: localhost");
    }
    let request = format!("{line} HTTP/1.1\r\n{}\r\n\r\n", lines.join("\r\n"));
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

/// Returns the whole response to a request, with its status line and headers.
pub async fn fetch(address: SocketAddr, line: &str, headers: &[&str]) -> String {
    let mut stream = send(address, line, &[headers, &["Connection: close"]].concat()).await;
    let mut response = String::new();
    timeout(READY_TIMEOUT, stream.read_to_string(&mut response))
        .await
        .expect(line)
        .expect(line);
    response
}

/// Like `fetch`, and asserts the status.
pub async fn expect(status: u16, address: SocketAddr, line: &str, headers: &[&str]) -> String {
    let response = fetch(address, line, headers).await;
    assert!(
        response.starts_with(&format!("HTTP/1.1 {status}")),
        "{line}: {response}"
    );
    response
}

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
    expect(
        400,
        http,
        "PUT /v1/kv/file",
        &["Content-Range: bytes 6-9/10"],
    )
    .await;
    let padding = format!("Padding: {}", "x".repeat(180_000));
    expect(404, http, "GET /v1/kv/file", &[&padding]).await;
}

#[tokio::test]
async fn caught_up_follows_other_nodes_except_for_load_balancers() {
    const PROBE: &str = "GET /readyz?caught-up";
    let mut cluster = Cluster::start(3).await;
    let http = cluster.node(1).http;
    let await_response = async |text: &str| {
        wait_until(text, READY_TIMEOUT, async || {
            fetch(http, PROBE, &[]).await.contains(text)
        })
        .await;
    };
    await_response("200 OK").await;
    cluster.node(3).kill();
    await_response("no majority if another node stopped").await;
    expect(200, http, &format!("{PROBE}&once"), &[]).await;
    expect(200, http, PROBE, &["User-Agent: kube-probe/1.34"]).await;
    cluster.node(3).start();
    await_response("200 OK").await;
}
