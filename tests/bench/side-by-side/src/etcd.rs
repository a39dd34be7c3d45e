//! Load targets for etcd's API. All stores get the same client, so that only the servers differ.

use std::error::Error;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use futures::{StreamExt, stream};
use quorate_bench::{BenchError, Connection, Operation, Target};
use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{
    PutRequest, RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate_tls::{CoalescingConnector, tcp_connector};
use quorate_types::chain;
use tokio::sync::Mutex;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// Connect timeout. Hundreds of other connections may be queued on loopback.
const CONNECT_MAX: Duration = Duration::from_secs(30);
/// Rows per page of a paginated read.
const PAGE_ROWS: i64 = 1_000;
/// Maximum response size. All keys in one response exceed the default limit.
const RESPONSE_BYTES_MAX: usize = 256 << 20;

/// Opens a connection that sends each call in one packet, like Quorate's client and gRPC for Go, because
/// packets cost server time.
async fn open(endpoint: &str) -> Result<Channel, tonic::transport::Error> {
    let connector = CoalescingConnector(tcp_connector(CONNECT_MAX));
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?;
    endpoint.connect_with_connector(connector).await
}

/// Spreads the clients over the endpoints.
async fn open_for(client: usize, endpoints: &[String]) -> Result<Channel, BenchError> {
    let channel = open(&endpoints[client % endpoints.len()]).await;
    channel.map_err(|error| refused(client, &error))
}

fn refused(client: usize, error: &(dyn Error + 'static)) -> BenchError {
    let problem = chain(error);
    BenchError::Connect { client, problem }
}

fn message(status: Status) -> String {
    status.message().to_owned()
}

/// Returns the revision of the put.
async fn put(mut client: KvClient<Channel>, key: Bytes, value: Bytes) -> Result<i64, String> {
    let request = PutRequest { key, value, ..PutRequest::default() };
    let response = client.put(request).await.map_err(message)?.into_inner();
    Ok(response.header.map_or(0, |header| header.revision))
}

/// Puts and gets. Each client has one connection to one node.
pub struct EtcdTarget {
    endpoints: Vec<String>,
    serializable: bool,
}

impl EtcdTarget {
    /// Fails unless etcd has an equivalent of `level`.
    pub fn new(endpoints: &[String], level: &str) -> Result<Self, String> {
        match level {
            "linearizable" | "stale" => {
                Ok(Self { endpoints: endpoints.to_vec(), serializable: level == "stale" })
            }
            _ => Err(format!("invalid level `{level}` for etcd")),
        }
    }
}

/// One client.
pub struct EtcdConnection {
    client: KvClient<Channel>,
    serializable: bool,
}

impl Target for EtcdTarget {
    type Connection = EtcdConnection;

    async fn connect(&self, client: usize, _depth: usize) -> Result<EtcdConnection, BenchError> {
        Ok(EtcdConnection {
            client: KvClient::new(open_for(client, &self.endpoints).await?),
            serializable: self.serializable,
        })
    }
}

impl Connection for EtcdConnection {
    async fn perform(&self, operation: Operation) -> Result<(), String> {
        let mut client = self.client.clone();
        match operation {
            Operation::Put { key, value } => put(client, key, value).await.map(|_| ()),
            Operation::Get { key } => {
                let request = RangeRequest {
                    key,
                    serializable: self.serializable,
                    ..RangeRequest::default()
                };
                let response = client.range(request).await.map_err(message)?.into_inner();
                match response.kvs.is_empty() {
                    true => Err("key not found".to_owned()),
                    false => Ok(()),
                }
            }
            _ => Err("invalid workload: only puts and gets are supported".to_owned()),
        }
    }
}

/// Measures the time from a put to its watch event. Each client writes its own key through one of these
/// endpoints, and watches it through the next.
pub struct WatchTarget(pub Vec<String>);

/// One client. It has one request in flight, so the next event is that of its own put.
pub struct WatchConnection {
    client: KvClient<Channel>,
    key: Bytes,
    events: Mutex<Streaming<WatchResponse>>,
}

impl Target for WatchTarget {
    type Connection = WatchConnection;

    async fn connect(&self, client: usize, _depth: usize) -> Result<WatchConnection, BenchError> {
        let key = Bytes::from(format!("watched/{client}"));
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: key.clone(),
                ..WatchCreateRequest::default()
            })),
        };
        let requests = stream::iter([create]).chain(stream::pending());
        let mut watcher = WatchClient::new(open_for(client + 1, &self.0).await?);
        let failed = |status: Status| refused(client, &status);
        let mut events = watcher.watch(requests).await.map_err(failed)?.into_inner();
        // The first response confirms the watch. An earlier put would have no event.
        events.message().await.map_err(failed)?;
        Ok(WatchConnection {
            client: KvClient::new(open_for(client, &self.0).await?),
            key,
            events: Mutex::new(events),
        })
    }
}

impl Connection for WatchConnection {
    async fn perform(&self, operation: Operation) -> Result<(), String> {
        let Operation::Put { value, .. } = operation else {
            return Err("invalid workload: only puts are watched".to_owned());
        };
        let mut events = self.events.lock().await;
        let revision = put(self.client.clone(), self.key.clone(), value).await?;
        while let Some(response) = events.message().await.map_err(message)? {
            let mut kvs = response.events.iter().flat_map(|event| &event.kv);
            if kvs.any(|kv| kv.mod_revision >= revision) {
                return Ok(());
            }
        }
        Err("the watch has ended".to_owned())
    }
}

/// How all keys are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReadMethod {
    /// One streaming call
    Streamed,
    /// One call per 1,000 keys
    Pages,
    /// One call with a single response
    Whole,
}

/// Reads all keys, and counts them.
pub async fn read_all(endpoint: &str, method: ReadMethod) -> Result<usize, Box<dyn Error>> {
    let client = KvClient::new(open(endpoint).await?);
    let mut client = client.max_decoding_message_size(RESPONSE_BYTES_MAX);
    let mut request = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    };
    let mut rows = 0;
    match method {
        ReadMethod::Streamed => {
            let mut parts = client.range_stream(request).await?.into_inner();
            while let Some(part) = parts.message().await? {
                rows += part.range_response.map_or(0, |range| range.kvs.len());
            }
            return Ok(rows);
        }
        ReadMethod::Pages => request.limit = PAGE_ROWS,
        ReadMethod::Whole => {}
    }
    loop {
        let page = client.range(request.clone()).await?.into_inner();
        rows += page.kvs.len();
        match page.kvs.last() {
            Some(last) if page.more => request.key = [&last.key[..], &[0]].concat().into(),
            _ => return Ok(rows),
        }
    }
}
