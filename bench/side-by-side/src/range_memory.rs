//! Measures the server memory used by a read of many keys through the etcd API.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::{RangeRequest, RangeStreamResponse};
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::error::CompareError;
use crate::process::{forget_peak, peak_bytes, resident_bytes};
use crate::store::Store;

/// Rows per page of a paginated read.
const PAGE_ROWS: i64 = 1_000;
/// Maximum response size. All keys in one response exceed the default limit.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// Time for freed memory to be returned to the system.
const SETTLE: Duration = Duration::from_secs(2);

/// How all keys are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reading {
    /// One streaming call.
    Streamed,
    /// One call per page.
    Pages,
    /// One call with a single response.
    Whole,
}

impl Reading {
    /// Cheapest first, because memory retained after an expensive read would hide a cheap one's usage.
    const ALL: [Reading; 3] = [Reading::Streamed, Reading::Pages, Reading::Whole];
}

/// Reads all keys with each method and returns the largest memory growth of any node. Skips methods
/// that the store does not support.
///
/// # Errors
///
/// Fails if a read fails or returns too few keys, or if a node exits.
pub async fn measure_range<S: Store>(
    store: &S,
    keys: u64,
) -> Result<BTreeMap<Reading, u64>, CompareError> {
    let endpoint = store.etcd_endpoints().first().cloned().unwrap_or_default();
    let address = endpoint.trim_start_matches("http://");
    let failed = |source: Status| CompareError::Range {
        store: S::NAME,
        source: Box::new(source),
    };
    let channel = Endpoint::from_shared(format!("http://{address}"));
    let channel = async { channel?.connect().await }.await;
    let channel = channel.map_err(|error| failed(Status::from_error(Box::new(error))))?;
    let mut client = KvClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
    // The first read fills caches, so it is not measured.
    read(&mut client, Reading::Pages).await.map_err(failed)?;
    let mut grown = BTreeMap::new();
    for reading in Reading::ALL {
        sleep(SETTLE).await;
        let mut before = BTreeMap::new();
        for &pid in store.pids() {
            forget_peak(pid).map_err(CompareError::io("reset a node's peak memory"))?;
            before.insert(pid, resident(pid)?);
        }
        match read(&mut client, reading).await {
            // The key of the readiness probe is also present.
            Ok(rows) if rows >= keys => {}
            Ok(rows) => {
                let problem = format!("{rows} of {keys} keys were returned");
                return Err(failed(Status::data_loss(problem)));
            }
            Err(status) if status.code() == Code::Unimplemented => continue,
            Err(status) => return Err(failed(status)),
        }
        let mut most = 0;
        for (pid, before) in before {
            let peak = peak_bytes(pid).map_err(CompareError::io("read a node's memory"))?;
            most = most.max(peak.saturating_sub(before));
        }
        grown.insert(reading, most);
    }
    Ok(grown)
}

fn resident(pid: u32) -> Result<u64, CompareError> {
    resident_bytes(pid).map_err(CompareError::io("read a node's memory"))
}

/// Reads all keys, and counts them.
async fn read(client: &mut KvClient<Channel>, reading: Reading) -> Result<u64, Status> {
    let all = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    };
    match reading {
        Reading::Whole => Ok(client.range(all).await?.into_inner().kvs.len() as u64),
        Reading::Streamed => count(client.range_stream(all).await?.into_inner()).await,
        Reading::Pages => {
            let mut next = RangeRequest {
                limit: PAGE_ROWS,
                ..all
            };
            let mut rows = 0;
            loop {
                let page = client.range(next.clone()).await?.into_inner();
                rows += page.kvs.len() as u64;
                match page.kvs.last() {
                    Some(last) if page.more => next.key = [&last.key[..], &[0]].concat().into(),
                    _ => return Ok(rows),
                }
            }
        }
    }
}

async fn count(mut stream: Streaming<RangeStreamResponse>) -> Result<u64, Status> {
    let mut rows = 0;
    while let Some(part) = stream.message().await? {
        let part = part.range_response.unwrap_or_default();
        rows += part.kvs.len() as u64;
    }
    Ok(rows)
}
