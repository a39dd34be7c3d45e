//! A streamed range returns the same result as a unary range for any limit and order, in Quorate and in etcd.

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcd::etcdserverpb::{
    PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, request_op,
};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::servers::{ETCD_3_5, Etcd, connect, start_etcd, start_quorate};

/// More than two pages.
const ROWS: i64 = 2_500;
/// Puts per transaction. etcd allows at most 128.
const PUTS: i64 = 100;
const LIMITS: [i64; 9] = [0, 1, 999, 1_000, 1_001, 2_000, 2_499, 2_500, 2_501];

async fn fill(client: &mut KvClient<Channel>) {
    for first in (0..ROWS).step_by(PUTS as usize) {
        let put = |row: i64| RequestOp {
            request: Some(request_op::Request::RequestPut(PutRequest {
                key: Bytes::from(format!("row/{row:05}")),
                value: Bytes::from(row.to_string()),
                ..PutRequest::default()
            })),
        };
        let txn = TxnRequest {
            success: (first..first + PUTS).map(put).collect(),
            ..TxnRequest::default()
        };
        client.txn(txn).await.unwrap();
    }
}

/// Merges all parts into one response without a header. Also returns the number of parts.
async fn collect_stream(
    client: &mut KvClient<Channel>,
    request: RangeRequest,
) -> Result<(RangeResponse, usize), Status> {
    let mut stream = client.range_stream(request).await?.into_inner();
    let (mut all, mut parts) = (RangeResponse::default(), 0);
    while let Some(part) = stream.message().await? {
        let mut part = part.range_response.unwrap();
        parts += 1;
        all.kvs.append(&mut part.kvs);
        all.count = part.count;
        all.more = part.more;
    }
    Ok((all, parts))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_streamed_range_matches_a_unary_range() {
    check_streamed_ranges(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs etcd 3.5"]
async fn a_streamed_range_matches_etcd() {
    check_streamed_ranges(Some(start_etcd(ETCD_3_5).await)).await;
}

async fn check_streamed_ranges(etcd: Option<Etcd>) {
    let quorate = start_quorate(1).await;
    let mut client = connect(&quorate.etcd[0]).await;
    fill(&mut client).await;
    let mut other = None;
    if let Some(etcd) = &etcd {
        let mut client = connect(&etcd.endpoint).await;
        fill(&mut client).await;
        other = Some(client);
    }
    let rows =
        || RangeRequest { key: "row/".into(), range_end: "row0".into(), ..Default::default() };
    let limited = LIMITS.map(|limit| RangeRequest { limit, ..rows() });
    let sorted = [
        RangeRequest { sort_target: SortTarget::Value.into(), ..rows() },
        RangeRequest { sort_order: SortOrder::Descend.into(), limit: 1_500, ..rows() },
        RangeRequest { min_mod_revision: 20, ..rows() },
    ];
    for request in limited.iter().chain(&sorted).cloned() {
        let limit = request.limit;
        let whole = client.range(request.clone()).await.unwrap().into_inner();
        let whole = RangeResponse { header: None, ..whole };
        let (all, parts) = collect_stream(&mut client, request.clone()).await.unwrap();
        assert_eq!(all, whole, "limit {limit}");
        assert!(parts >= all.kvs.len().div_ceil(1_000), "{parts} parts");
        // etcd streams only in key order.
        let Some(other) = other.as_mut().filter(|_| limited.contains(&request)) else { continue };
        match collect_stream(other, request).await {
            Ok((from_etcd, _)) => assert_eq!(all, from_etcd, "limit {limit}, versus etcd"),
            // etcd before 3.7 has no range streams.
            Err(status) => assert_eq!(status.code(), Code::Unimplemented, "{status}"),
        }
    }
}
