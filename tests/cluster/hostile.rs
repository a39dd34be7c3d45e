//! Misbehaving clients: the node stays up, serves other clients, and uses bounded memory.

use std::time::{Duration, Instant};

use futures::StreamExt;
use quorate_gateway::ConnectionLimits;
use quorate_proto::v1;
use quorate_proto::v1::kv_client::KvClient;
use quorate_types::limits::MESSAGE_MAX_BYTES;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic_types::StatusExt;

use crate::harness::{Cluster, retry};

const CONNECTIONS_MAX: usize = ConnectionLimits::GRPC.clients;
/// More than a node's connection limit.
const IDLE_CONNECTIONS: usize = 10_000;
/// Allowance for open files other than connections.
const OTHER_FILES: usize = 500;
const TIMEOUT: Duration = Duration::from_secs(30);
/// More than a node buffers within its limits, and far less than the data transferred.
const MEMORY_GROWTH_MAX_KIB: u64 = 200 << 10;
const VALUE_BYTES: usize = 512 << 10;
/// Gets whose responses are never read: 1 GiB in total.
const UNREAD_REQUESTS: u64 = 2000;
const UNREAD_FOR: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn node_survives_garbage_partial_requests_and_idle_connections() {
    let mut cluster = Cluster::start(1).await;
    let listen = cluster.node(1).listen;
    let before = cluster.node(1).resident_kib();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let partial_frame = [&preface[..], &[0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0, 40, 1]].concat();
    let headers = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec();
    let frame_too_large = [&preface[..], &[255; 64]].concat();
    for garbage in [vec![0; 1 << 16], headers, partial_frame.clone(), frame_too_large] {
        let mut stream = TcpStream::connect(listen).await.unwrap();
        // The node may close the connection during the write.
        let _ = stream.write_all(&garbage).await;
        let _ = stream.shutdown().await;
        let mut response = Vec::new();
        let closed = stream.read_to_end(&mut response);
        let closed = tokio::time::timeout(Duration::from_secs(30), closed).await;
        assert!(closed.is_ok(), "the node keeps a connection whose client has hung up");
    }
    let mut connections = Vec::new();
    for number in 0..IDLE_CONNECTIONS {
        // This process may hit its open file limit first.
        let Ok(mut stream) = TcpStream::connect(listen).await else {
            break;
        };
        if number % 2 == 0 {
            // The node may have closed the connection.
            let _ = stream.write_all(&partial_frame).await;
        }
        connections.push(stream);
    }
    assert!(connections.len() > CONNECTIONS_MAX, "{} connections", connections.len());
    // Idle connections are evicted in favour of active ones.
    let client = cluster.client();
    retry("a put", TIMEOUT, || client.put("k", "v")).await;
    cluster.expect(0, "put k v").await;
    cluster.expect(0, "get k").await;
    let after = cluster.node(1).resident_kib();
    let files = cluster.node(1).open_files();
    eprintln!(
        "{} idle connections: {before} KiB before, {after} KiB with them, {files} files open",
        connections.len()
    );
    assert!(files < CONNECTIONS_MAX + OTHER_FILES, "{files} files");
    assert!(after < before + MEMORY_GROWTH_MAX_KIB, "{before} to {after} KiB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_responses_use_bounded_memory() {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.put("large", vec![7; VALUE_BYTES]).await.unwrap();
    let before = cluster.node(1).resident_kib();
    let endpoint = format!("http://{}", cluster.node(1).listen);
    let mut kv = KvClient::connect(endpoint).await.unwrap();
    let requests = futures::stream::iter(1..=UNREAD_REQUESTS).map(large_get);
    let responses = kv.pipeline(requests.chain(futures::stream::pending())).await;
    let unread = responses.unwrap().into_inner();
    let end = Instant::now() + UNREAD_FOR;
    let mut peak = 0;
    while Instant::now() < end {
        client.put("k", "v").await.unwrap();
        peak = peak.max(cluster.node(1).resident_kib());
    }
    eprintln!("a client that reads nothing: {before} KiB before, at most {peak} KiB");
    assert!(peak < before + MEMORY_GROWTH_MAX_KIB, "{before} to {peak} KiB");
    drop(unread);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_over_the_limit_is_refused_with_both_sizes() {
    let mut cluster = Cluster::start(1).await;
    let endpoint = format!("http://{}", cluster.node(1).listen);
    let mut kv = KvClient::connect(endpoint).await.unwrap();
    let oversized = v1::PutRequest {
        keyspace: "default".to_owned(),
        key: bytes::Bytes::from_static(b"over"),
        value: vec![7; MESSAGE_MAX_BYTES + 1].into(),
        ..v1::PutRequest::default()
    };
    let refused = kv.put(oversized).await.unwrap_err();
    let limit = MESSAGE_MAX_BYTES.to_string();
    assert!(refused.message().contains(&limit), "{refused:?}");
    assert_eq!(refused.code(), Code::InvalidArgument);
    let details = refused.get_error_details();
    let info = details.error_info().expect("every error must have a reason");
    assert_eq!(info.reason, "FIELD_INVALID");
    assert_eq!(info.metadata["effect"], "none");
    // The connection is still usable.
    let get = v1::GetRequest {
        keyspace: "default".to_owned(),
        key: bytes::Bytes::from_static(b"over"),
        ..v1::GetRequest::default()
    };
    assert!(!kv.get(get).await.unwrap().into_inner().found);
}

/// Each branch and the request are within their limits, but the log entry for both branches is too large.
/// If accepted, it could not be replicated to any follower and would stall the range.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_too_large_to_replicate_is_rejected() {
    const PUTS: u32 = 10_000;
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let endpoint = format!("http://{}", cluster.node(leader).listen);
    let mut kv = KvClient::connect(endpoint).await.unwrap();
    let put = |number: u32| v1::Operation {
        operation: Some(v1::operation::Operation::Put(v1::operation::Put {
            key: format!("k{number:05}").into(),
            value: vec![7; 1236].into(),
            ..v1::operation::Put::default()
        })),
    };
    let request = v1::TxnRequest {
        keyspace: "default".to_owned(),
        then: (0..PUTS).map(put).collect(),
        otherwise: (0..PUTS).map(put).collect(),
        ..v1::TxnRequest::default()
    };
    let refused = kv.txn(request).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused:?}");
    let limit = quorate_cluster::transport::ENTRY_MAX_BYTES.to_string();
    assert!(refused.message().contains(&limit), "{refused:?}");
    let details = refused.get_error_details();
    assert_eq!(details.error_info().unwrap().metadata["effect"], "none");
    cluster.expect(0, "put k v").await;
    cluster.expect(3, "get k00000").await;
}

fn large_get(id: u64) -> v1::PipelineRequest {
    use v1::pipeline_request::Request;
    v1::PipelineRequest {
        id,
        request: Some(Request::Get(v1::GetRequest {
            keyspace: "default".to_owned(),
            key: bytes::Bytes::from_static(b"large"),
            ..v1::GetRequest::default()
        })),
        ..v1::PipelineRequest::default()
    }
}
