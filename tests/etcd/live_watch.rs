//! A watch that stays open for a whole sequence of operations and receives their events live.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcd::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate_proto::etcd::mvccpb::Event;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::send::Outcome;

/// Maximum time to wait for an event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

/// A watch of all keys with one prefix.
pub struct LiveWatch {
    /// Dropping this closes the stream.
    _requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    events: Vec<Event>,
}

impl LiveWatch {
    /// Creates the watch and waits for the store to confirm it.
    pub async fn new(mut client: WatchClient<Channel>, prefix: &str) -> Result<LiveWatch, Status> {
        let (requests, receiver) = mpsc::unbounded_channel();
        let create = WatchCreateRequest {
            key: Bytes::from(prefix.to_owned()),
            range_end: quorate_types::prefix_end(prefix.as_bytes()),
            prev_kv: true,
            ..WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        // Cannot fail: the receiver is still in scope.
        let _ = requests.send(WatchRequest { request_union });
        let request_stream = tokio_stream::wrappers::UnboundedReceiverStream::new(receiver);
        let mut responses = client.watch(request_stream).await?.into_inner();
        let created = responses.message().await?;
        assert!(created.is_some_and(|created| created.created));
        Ok(LiveWatch { _requests: requests, responses, events: Vec::new() })
    }

    /// Returns all events up to the put of `key` at `revision`.
    pub async fn events_until(&mut self, key: &[u8], revision: i64) -> Outcome {
        let receiving = tokio::time::timeout(EVENT_TIMEOUT, self.receive_until(key, revision));
        let end = match receiving.await {
            Ok(Ok(())) => String::new(),
            Ok(Err(status)) => format!("{:?}: {}", status.code(), status.message()),
            Err(_) => "hangs".to_owned(),
        };
        // etcd orders the events of one revision by operation, Quorate by key.
        self.events.sort_by_key(|event| {
            let kv = event.kv.clone().unwrap_or_default();
            (kv.mod_revision, kv.key)
        });
        let text = format!("{:?} {end}", std::mem::take(&mut self.events));
        Outcome { text, revision }
    }

    async fn receive_until(&mut self, key: &[u8], revision: i64) -> Result<(), Status> {
        loop {
            let response = self.responses.message().await?;
            let response = response.ok_or_else(|| Status::unknown("the stream ended"))?;
            if response.canceled {
                return Err(Status::unknown(response.cancel_reason));
            }
            let is_last = response.events.iter().any(|event| {
                let kv = event.kv.as_ref();
                kv.is_some_and(|kv| kv.key == key && kv.mod_revision >= revision)
            });
            self.events.extend(response.events);
            if is_last {
                return Ok(());
            }
        }
    }
}
