//! More clients than a node has file descriptors: it keeps serving probes, peers and the clients that it has.

use std::net::SocketAddr;

use quorate_proto::v1::WatchRequest;
use quorate_proto::v1::watch_client::WatchClient;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::harness::{Cluster, READY_TIMEOUT, wait_until};
use crate::http::{expect, fetch, send, wait_for_response};

const SOFT_LIMIT: usize = 64;
const HARD_LIMIT: usize = 256;
/// The clients of each port at that hard limit.
const CLIENTS: usize = 64;

/// Starts a cluster whose first node has few file descriptors.
async fn small_cluster(nodes: u64) -> Cluster {
    let mut cluster = Cluster::start(nodes).await;
    cluster.node(1).kill();
    cluster.node(1).start_with_file_limits(SOFT_LIMIT, HARD_LIMIT);
    cluster.ready().await;
    cluster
}

/// Opens connections that never complete a request.
async fn silent_clients(address: SocketAddr, count: usize) -> Vec<TcpStream> {
    let mut streams = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(address).await.unwrap();
        // The node may have closed the connection.
        let _ = stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        streams.push(stream);
    }
    streams
}

#[tokio::test]
async fn full_http_port_keeps_its_watches_and_serves_probes() {
    let mut cluster = small_cluster(1).await;
    let http = cluster.node(1).http;
    let mut watches = Vec::new();
    for _ in 0..CLIENTS {
        let mut watch = send(http, "GET /v1/watch?key=k", &[], "").await;
        watch.read_until("event: progress").await;
        watches.push(watch);
    }
    let _http = silent_clients(http, CLIENTS).await;
    let _grpc = silent_clients(cluster.node(1).listen, HARD_LIMIT).await;
    for line in ["GET /healthz", "GET /readyz", "GET /metrics"] {
        expect(200, http, line, &[]).await;
    }
    let refused = expect(503, http, "PUT /v1/kv/k", &[]).await;
    assert!(refused.contains("retry-after: 1") && refused.contains("OVERLOADED"), "{refused}");
    let refused = expect(200, http, "GET /v1/watch", &["Accept: text/event-stream"]).await;
    assert!(refused.contains("event: failure"), "{refused}");

    // These writes need new WAL segments.
    let client = cluster.client();
    for _ in 0..16 {
        client.put("large", vec![7; 1 << 20]).await.unwrap();
    }
    client.put("k", "changed").await.unwrap();
    for watch in &mut watches {
        watch.read_until("changed").await;
    }
    watches.pop();
    wait_until("a free slot", READY_TIMEOUT, async || {
        fetch(http, "GET /v1/kv/k", &[]).await.body.ends_with(b"changed")
    })
    .await;
}

#[tokio::test]
async fn stalled_watchers_are_closed_when_they_hold_too_much() {
    const STALLED: usize = 100;
    let mut cluster = Cluster::start(1).await;
    let (http, grpc) = (cluster.node(1).http, cluster.node(1).listen);
    let endpoint =
        Endpoint::from_shared(format!("http://{grpc}")).unwrap().initial_stream_window_size(1024);
    let watch = async |key: &'static str| {
        let request = WatchRequest {
            keyspace: "default".to_owned(),
            key: key.into(),
            ..WatchRequest::default()
        };
        let mut client = WatchClient::new(endpoint.connect_lazy());
        let mut stream = client.watch(request).await.unwrap().into_inner();
        stream.message().await.unwrap();
        stream
    };
    let (mut reading, mut stalled) = (watch("small").await, Vec::new());
    for _ in 0..STALLED {
        stalled.push(watch("large").await);
    }
    let client = cluster.client();
    for _ in 0..2 {
        client.put("large", vec![7; 1 << 20]).await.unwrap();
    }
    wait_until("fewer watches", READY_TIMEOUT, async || {
        let metrics = fetch(http, "GET /metrics", &[]).await.text();
        let open = metrics.lines().find_map(|it| it.strip_prefix("quorate_watches "));
        open.unwrap().parse::<usize>().unwrap() < STALLED * 3 / 4
    })
    .await;
    client.put("small", "changed").await.unwrap();
    let changed = async { while reading.message().await.unwrap().unwrap().events.is_empty() {} };
    timeout(READY_TIMEOUT, changed).await.unwrap();
}

#[tokio::test]
async fn full_grpc_port_admits_peers_and_probes() {
    let mut cluster = small_cluster(3).await;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.node(1).listen)).unwrap();
    let watch = async || {
        let request = WatchRequest { keyspace: "default".to_owned(), ..WatchRequest::default() };
        WatchClient::new(endpoint.connect_lazy()).watch(request).await
    };
    let mut watches = Vec::new();
    wait_until("a full port", READY_TIMEOUT, async || {
        watches.extend(watch().await);
        watches.len() == CLIENTS
    })
    .await;
    assert_eq!(watch().await.unwrap_err().code(), Code::Unavailable);
    let mut health = HealthClient::new(endpoint.connect_lazy());
    health.check(HealthCheckRequest::default()).await.unwrap();
    // The client library moves to another node.
    cluster.expect(0, "put k v").await;

    // Afterwards, a majority needs the new connections of node 2.
    cluster.node(2).terminate().await;
    cluster.node(2).start();
    cluster.node(3).kill();
    let http = cluster.node(1).http;
    wait_for_response(http, "PUT /v1/kv/k", "HTTP/1.1 204").await;
}
