//! Large responses over the etcd API: streams stay open while they make progress, their parts are
//! small, and a node without a replica returns the same responses as the others.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, RequestOp, SnapshotRequest, TxnRequest, request_op,
};
use quorate_proto::etcd::mvccpb::KeyValue;
use tonic::Code;
use tonic::transport::Channel;

use super::servers::{connect, start_quorate};
use crate::harness::{READY_TIMEOUT, retry};

/// More data than fits into one message between nodes.
const ROWS: usize = 40;
const ROW_BYTES: usize = 1 << 20;
/// A part holds a page of about 1 MiB, plus at most one row.
const PART_MAX_BYTES: usize = 3 << 20;
/// Longer than the timeout of a unary call.
const PAUSE: Duration = Duration::from_secs(8);

async fn fill(client: &mut KvClient<Channel>) {
    for row in 0..ROWS {
        let put = PutRequest {
            key: Bytes::from(format!("large/{row:02}")),
            value: vec![row as u8; ROW_BYTES].into(),
            ..PutRequest::default()
        };
        client.put(put).await.unwrap();
    }
}

fn all_rows_request() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(b"large/"),
        range_end: Bytes::from_static(b"large0"),
        ..RangeRequest::default()
    }
}

/// Reads a range stream, pausing after the first part.
async fn read_stream(mut client: KvClient<Channel>) -> Vec<KeyValue> {
    let mut stream = client.range_stream(all_rows_request()).await.unwrap().into_inner();
    let mut rows = Vec::new();
    while let Some(part) = stream.message().await.unwrap() {
        let part = part.range_response.unwrap().kvs;
        let size: usize = part.iter().map(|row| row.value.len()).sum();
        assert!(size <= PART_MAX_BYTES, "a part of {size} bytes");
        if rows.is_empty() {
            tokio::time::sleep(PAUSE).await;
        }
        rows.extend(part);
    }
    rows
}

/// Reads a snapshot, pausing after the first part, and returns its size in bytes.
async fn snapshot(endpoint: String) -> usize {
    let client = MaintenanceClient::connect(endpoint).await;
    let mut client = client.unwrap().max_decoding_message_size(usize::MAX);
    let stream = client.snapshot(SnapshotRequest {}).await;
    let mut stream = stream.unwrap().into_inner();
    let mut bytes = 0;
    while let Some(part) = stream.message().await.unwrap() {
        if bytes == 0 {
            tokio::time::sleep(PAUSE).await;
        }
        bytes += part.blob.len();
    }
    bytes
}

async fn range(client: &mut KvClient<Channel>, request: RangeRequest) -> RangeResponse {
    // A node that has just been started may not know the keyspace.
    let attempt = async || client.range(request.clone()).await;
    let response = retry("a response", READY_TIMEOUT, attempt).await.into_inner();
    RangeResponse { header: None, ..response }
}

/// Sends a transaction with a put and with ranges that exceed the response size limit.
async fn check_oversized_txn_changes_nothing(client: &mut KvClient<Channel>) {
    let key = Bytes::from_static(b"written");
    let put =
        request_op::Request::RequestPut(PutRequest { key: key.clone(), ..PutRequest::default() });
    let range = request_op::Request::RequestRange(all_rows_request());
    let success = [put, range.clone(), range].map(|request| RequestOp { request: Some(request) });
    let txn = TxnRequest { success: success.into(), ..TxnRequest::default() };
    let status = client.txn(txn).await.map(drop).unwrap_err();
    assert_eq!(status.code(), Code::OutOfRange, "{status}");
    assert!(status.message().contains("nothing was changed"), "{status}");
    let written = RangeRequest { key, ..RangeRequest::default() };
    assert_eq!(self::range(client, written).await.count, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn large_reads_stream_in_small_parts_without_timing_out() {
    let quorate = start_quorate(4).await;
    let mut clients = Vec::new();
    for endpoint in &quorate.etcd {
        let client = connect(endpoint).await;
        clients.push(client.max_decoding_message_size(usize::MAX));
    }
    fill(&mut clients[0]).await;

    let last_by_value = RangeRequest {
        limit: 2,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Value.into(),
        keys_only: true,
        ..all_rows_request()
    };
    let first = RangeRequest { limit: 3, ..all_rows_request() };
    for request in [all_rows_request(), first, last_by_value] {
        let expected = range(&mut clients[0], request.clone()).await;
        assert_eq!(expected.count, ROWS as i64);
        for client in &mut clients[1..] {
            assert!(range(client, request.clone()).await == expected, "{request:?}");
        }
    }

    for client in &mut clients {
        check_oversized_txn_changes_nothing(client).await;
    }

    // Stream from every node, because only the leader reads a page without asking another node.
    let streams = join_all(clients.into_iter().map(read_stream));
    let snapshots = join_all(quorate.etcd.iter().cloned().map(snapshot));
    let (streams, snapshots) = tokio::join!(streams, snapshots);
    for rows in streams {
        assert_eq!(rows.len(), ROWS);
        assert!(rows.iter().all(|row| row.value.len() == ROW_BYTES));
    }
    for copied in snapshots {
        assert!(copied > ROWS * ROW_BYTES, "{copied} bytes");
    }
}
