//! Sends an operation to one store and formats the response as text, without the masked fields that
//! `differential` lists.

use std::fmt::Debug;
use std::time::Duration;

use quorate_proto::etcd::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcd::etcdserverpb::request_op::Request;
use quorate_proto::etcd::etcdserverpb::response_op::Response;
use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, LeaseTimeToLiveRequest, ResponseHeader, TxnRequest, TxnResponse,
    WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

use super::generate::Operation;
use super::live_watch::LiveWatch;

/// A store that does not respond within this time is considered hung.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between progress requests. They are repeated because etcd ignores them while a watch lags.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(25);
/// A lease with a shorter TTL could expire during a sequence on a busy machine, so it is revoked
/// immediately.
const SHORT_TTL_SECONDS: i64 = 60;
/// The watch ID of a response that belongs to no particular watch.
const NO_WATCH: i64 = -1;

/// A connection to one store.
#[derive(Clone, Debug)]
pub struct Store {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
}

/// A store's response in comparable form.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub text: String,
    /// The store's revision, or 0 if the response has none.
    pub revision: i64,
}

/// Only the revision of a header is compared.
fn mask(header: &mut Option<ResponseHeader>) -> i64 {
    let revision = header.as_ref().map_or(0, |header| header.revision);
    if let Some(header) = header {
        *header = ResponseHeader { revision, ..ResponseHeader::default() };
    }
    revision
}

fn mask_inner(txn: &mut TxnResponse) {
    for operation in &mut txn.responses {
        match operation.response.as_mut() {
            Some(Response::ResponseRange(range)) => mask(&mut range.header),
            Some(Response::ResponsePut(put)) => mask(&mut put.header),
            Some(Response::ResponseDeleteRange(delete)) => mask(&mut delete.header),
            Some(Response::ResponseTxn(inner)) => {
                mask_inner(inner);
                mask(&mut inner.header)
            }
            None => 0,
        };
    }
}

/// Whether a transaction has operations, and all of them are serializable ranges.
fn is_serializable(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).peekable();
    operations.peek().is_some()
        && operations
            .all(|it| matches!(&it.request, Some(Request::RequestRange(it)) if it.serializable))
}

fn to_outcome<T: Debug>(
    response: Result<tonic::Response<T>, Status>,
    header: impl Fn(&mut T) -> i64,
) -> Outcome {
    match response {
        Ok(response) => {
            let mut response = response.into_inner();
            let revision = header(&mut response);
            Outcome { text: format!("{response:?}"), revision }
        }
        Err(status) => {
            Outcome { text: format!("{:?}: {}", status.code(), status.message()), revision: 0 }
        }
    }
}

impl Store {
    pub async fn connect(endpoint: &str) -> Store {
        let endpoint = Endpoint::from_shared(endpoint.to_owned()).unwrap();
        let channel = endpoint.clone().timeout(RESPONSE_TIMEOUT).connect_lazy();
        let store = Store {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel.clone()),
            watch: WatchClient::new(channel),
        };
        let deadline = tokio::time::Instant::now() + RESPONSE_TIMEOUT;
        while store.send(Operation::Range(probe_request())).await.revision == 0 {
            assert!(tokio::time::Instant::now() < deadline, "{endpoint:?} is not ready");
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
        store
    }

    /// Watches all keys with a prefix from now on.
    pub async fn follow(&self, prefix: &str) -> LiveWatch {
        self.read_barrier().await;
        let following = LiveWatch::new(self.watch.clone(), prefix);
        let follower = tokio::time::timeout(RESPONSE_TIMEOUT, following).await;
        follower.expect("the watch starts in time").unwrap()
    }

    /// Performs a linearizable read, so that later local reads on this node are up to date.
    async fn read_barrier(&self) {
        drop(self.kv.clone().range(probe_request()).await);
    }

    pub async fn send(&self, operation: Operation) -> Outcome {
        let mut kv = self.kv.clone();
        match operation {
            Operation::Range(range) => {
                if range.serializable {
                    self.read_barrier().await;
                }
                to_outcome(kv.range(range).await, |a| mask(&mut a.header))
            }
            Operation::Put(put) => to_outcome(kv.put(put).await, |a| mask(&mut a.header)),
            Operation::Delete(delete) => {
                to_outcome(kv.delete_range(delete).await, |a| mask(&mut a.header))
            }
            Operation::Txn(txn) => {
                if is_serializable(&txn) {
                    self.read_barrier().await;
                }
                to_outcome(kv.txn(txn).await, |a| {
                    mask_inner(a);
                    mask(&mut a.header)
                })
            }
            Operation::Compact { revision, physical } => {
                let request = CompactionRequest { revision, physical };
                to_outcome(kv.compact(request).await, |a| mask(&mut a.header))
            }
            Operation::Watch(create) => {
                self.read_barrier().await;
                self.watch(create).await
            }
            lease => self.lease(lease).await,
        }
    }

    async fn lease(&self, operation: Operation) -> Outcome {
        let mut client = self.lease.clone();
        match operation {
            Operation::Grant { lease, ttl } => {
                let request = LeaseGrantRequest { ttl, id: lease };
                let response = client.lease_grant(request).await;
                // A lease that expires during the sequence would do so at a different time in each
                // store.
                let should_revoke = |granted: i64| lease == 0 || granted < SHORT_TTL_SECONDS;
                if let Ok(response) = &response
                    && should_revoke(response.get_ref().ttl)
                {
                    let id = response.get_ref().id;
                    let request = LeaseRevokeRequest { id };
                    client.lease_revoke(request).await.unwrap();
                }
                to_outcome(response, |a| {
                    if lease == 0 {
                        a.id = 0;
                    }
                    mask(&mut a.header)
                })
            }
            Operation::Revoke { lease } => {
                let request = LeaseRevokeRequest { id: lease };
                to_outcome(client.lease_revoke(request).await, |a| mask(&mut a.header))
            }
            Operation::TimeToLive { lease, keys } => {
                let request = LeaseTimeToLiveRequest { id: lease, keys };
                to_outcome(client.lease_time_to_live(request).await, |a| {
                    a.ttl = a.ttl.min(1);
                    a.keys.sort();
                    mask(&mut a.header)
                })
            }
            Operation::KeepAlive { lease } => {
                let request = LeaseKeepAliveRequest { id: lease };
                let stream = client.lease_keep_alive(tokio_stream::once(request)).await;
                let response = match stream {
                    Ok(mut stream) => match stream.get_mut().message().await {
                        Ok(first) => Ok(tonic::Response::new(first)),
                        Err(status) => Err(status),
                    },
                    Err(status) => Err(status),
                };
                to_outcome(response, |a| a.as_mut().map_or(0, |a| mask(&mut a.header)))
            }
            _ => to_outcome(client.lease_leases(LeaseLeasesRequest {}).await, |a| {
                a.leases.sort_by_key(|lease| lease.id);
                mask(&mut a.header)
            }),
        }
    }

    /// Collects a watch's responses until it has caught up, then cancels it.
    async fn watch(&self, create: WatchCreateRequest) -> Outcome {
        match tokio::time::timeout(RESPONSE_TIMEOUT, self.collect_watch(create)).await {
            Ok(Ok(text)) => Outcome { text, revision: 0 },
            Ok(Err(status)) => to_outcome::<()>(Err(status), |()| 0),
            Err(_) => Outcome { text: "hangs".to_owned(), revision: 0 },
        }
    }

    async fn collect_watch(&self, create: WatchCreateRequest) -> Result<String, Status> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let send_request = |union| {
            let request_union = Some(union);
            // The receiver lives as long as the response stream, which is read next.
            let _ = requests.send(WatchRequest { request_union });
        };
        let from = create.start_revision;
        send_request(RequestUnion::CreateRequest(create));
        let request_stream = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
        let mut responses = self.watch.clone().watch(request_stream).await?.into_inner();
        let mut text = String::new();
        let created = next(&mut responses).await?;
        let id = created.watch_id;
        let now = created.header.as_ref().map_or(0, |header| header.revision);
        append_response(&mut text, created.clone());
        if created.canceled {
            return Ok(text);
        }
        // etcd reports no progress for a watch that starts at a future revision.
        let was_cancelled =
            from <= now && self.catch_up(&send_request, &mut responses, &mut text).await?;
        send_request(RequestUnion::CancelRequest(WatchCancelRequest { watch_id: id }));
        if was_cancelled {
            return Ok(text);
        }
        loop {
            let response = next(&mut responses).await?;
            if response.watch_id != NO_WATCH {
                let is_canceled = response.canceled;
                append_response(&mut text, response);
                if is_canceled {
                    return Ok(text);
                }
            }
        }
    }

    /// Reads until the watch has caught up. Returns whether it was cancelled.
    async fn catch_up(
        &self,
        send_request: &impl Fn(RequestUnion),
        responses: &mut Streaming<WatchResponse>,
        text: &mut String,
    ) -> Result<bool, Status> {
        let mut events = Vec::new();
        let last = loop {
            send_request(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            let response = tokio::time::timeout(PROGRESS_INTERVAL, next(responses)).await;
            let Ok(response) = response else { continue };
            let mut response = response?;
            events.append(&mut response.events);
            if response.watch_id == NO_WATCH || response.canceled {
                break response;
            }
        };
        // etcd orders the events of one revision by operation, Quorate by key.
        events.sort_by_key(|event| {
            let kv = event.kv.clone().unwrap_or_default();
            (kv.mod_revision, kv.key)
        });
        text.push_str(&format!("{events:?}; "));
        let is_canceled = last.canceled;
        append_response(text, last);
        Ok(is_canceled)
    }
}

fn probe_request() -> quorate_proto::etcd::etcdserverpb::RangeRequest {
    quorate_proto::etcd::etcdserverpb::RangeRequest {
        key: bytes::Bytes::from_static(b"ready"),
        ..Default::default()
    }
}

fn append_response(text: &mut String, mut response: WatchResponse) {
    mask(&mut response.header);
    text.push_str(&format!("{response:?}; "));
}

async fn next(responses: &mut Streaming<WatchResponse>) -> Result<WatchResponse, Status> {
    let ended = || Status::unknown("the stream ended");
    responses.message().await?.ok_or_else(ended)
}
