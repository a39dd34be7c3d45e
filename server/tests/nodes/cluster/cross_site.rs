//! The etcd and HTTP ports refuse the requests that a browser sends for pages of other sites, and serve other clients.

use std::net::SocketAddr;

use quorate_proto::v1::change_access_request::Change;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::cluster::access::AuthCluster;

/// Sends an HTTP/1.1 request, given its method and path, and returns the open connection.
pub async fn send(address: SocketAddr, target: &str, headers: &[&str], body: &str) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    let (headers, length) = (headers.join("\r\n"), body.len());
    let request = format!(
        "{target} HTTP/1.1\r\n{headers}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    socket
}

/// Like [`send`], but returns the whole response.
pub async fn fetch(address: SocketAddr, target: &str, headers: &[&str], body: &str) -> String {
    let mut response = Vec::new();
    let mut socket = send(address, target, headers, body).await;
    socket.read_to_end(&mut response).await.unwrap();
    String::from_utf8_lossy(&response).into_owned()
}

#[test]
fn etcd_port_refuses_pages_of_other_sites() {
    AuthCluster::run(81, async |guarded| {
        guarded.change(Change::Enable(false)).await;
        let cases: [(&[&str], u16); 8] = [
            (&["host: 127.0.0.1"], 200),
            (&["host: etcd.default.svc:2379"], 200),
            (&["host: localhost:2379", "origin: http://localhost:2379"], 200),
            (&["host: localhost", "sec-fetch-site: cross-site"], 403),
            (&["host: localhost:2379", "origin: http://localhost:8080"], 403),
            (&["host: 127.0.0.1", "origin: null"], 403),
            (&["host: other.example", "origin: http://other.example"], 403),
            (&["host: other.example", "sec-fetch-site: same-origin"], 403),
        ];
        for (headers, status) in cases {
            let response =
                fetch(guarded.etcd, "POST /v3/kv/put", headers, r#"{"key":"YQ=="}"#).await;
            assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{headers:?}: {response}");
        }
        // The gRPC routes of this port also accept HTTP/1.1, with any content type.
        let headers =
            ["host: localhost", "origin: http://other.example", "content-type: text/plain"];
        let delete_a = "\0\0\0\0\x03\x0a\x01a";
        let response =
            fetch(guarded.etcd, "POST /etcdserverpb.KV/DeleteRange", &headers, delete_a).await;
        assert!(response.contains("grpc-status: 7"), "{response}");
        let response =
            fetch(guarded.etcd, "POST /v3/kv/range", &["host: x"], r#"{"key":"YQ=="}"#).await;
        assert!(response.contains(r#""version":"3""#), "{response}");
    });
}

#[test]
fn metrics_and_debug_pages_need_a_known_host() {
    AuthCluster::run(82, async |guarded| {
        guarded.change(Change::Enable(false)).await;
        for (path, host, status) in [
            ("/metrics", "rebound.example:7451", 403),
            ("/debug/ranges", "rebound.example:7451", 403),
            ("/metrics", "10.0.0.7:7451", 200),
            ("/debug/ranges", "localhost", 200),
            ("/healthz", "rebound.example:7451", 200),
        ] {
            let (target, host) = (format!("GET {path}"), format!("host: {host}"));
            let response = fetch(guarded.http, &target, &[&host], "").await;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{path}, {host}: {response}"
            );
        }
    });
}
