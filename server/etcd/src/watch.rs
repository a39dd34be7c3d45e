//! `etcdserverpb.Watch`: many watches multiplexed on one stream. Each is a task that fetches the events after
//! its position, as native watches do (`quorate_gateway::watch`).
//!
//! The events of one revision are sent together, and fragmented only if the client allows it. A slow client
//! causes backpressure instead of buffering: a watch holds one page of events.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use prost::Message;
use quorate_gateway::access::{PermissionGuard, Principal};
use quorate_gateway::request::context::address_of;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::watch::limits::{WATCHES_PER_CONNECTION_MAX, WatchPermit};
use quorate_gateway::watch::{MESSAGE_BYTES_MAX, Page, PageRequest, WatchSpec};
use quorate_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::watch_server::Watch;
use quorate_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate_proto::etcd::mvccpb::event::EventType;
use quorate_proto::etcd::mvccpb::{Event, KeyValue};
use quorate_proto::internal::{EtcdLook, EtcdLooked};
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_raft::machine::etcd::Span;
use quorate_types::limits::KEY_MAX_BYTES;
use quorate_types::{RangeId, Reason, Revision};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::leader::requires_leader;
use super::streams::{ResponseStream, Sender, from_receiver};
use super::{EtcdStore, ReplicaReply, TIMEOUT_DEFAULT, errors, find_keyspace};

/// Maximum number of messages queued for a stream's client, across all its watches.
const QUEUE_MESSAGES: usize = 16;
/// The watch ID in a response that belongs to no watch: a failed creation, or progress of the whole stream.
const NO_WATCH: i64 = -1;
/// Maximum time to wait for the first event of a page.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The approximate size of a fragment, for clients that allow fragmentation.
const FRAGMENT_BYTES: usize = 1 << 20;
/// Maximum number of watch IDs that a stream remembers. A watch that the server ended keeps its ID
/// until the client cancels it, or until the stream reaches this limit.
const WATCH_IDS_MAX: usize = 2 * WATCHES_PER_CONNECTION_MAX;
/// Maximum size of a watch's `key` and `range_end` together. The watch keeps them while it runs.
const WATCHED_KEYS_MAX_BYTES: usize = 4 * KEY_MAX_BYTES;
/// The pause before a watch that is behind is asked for its progress again.
const PROGRESS_PAUSE: Duration = Duration::from_millis(10);
/// The pause after a failure to fetch a page.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The implementation of etcd's `Watch` service.
#[derive(Clone, Debug)]
pub(super) struct WatchService {
    pub(super) store: EtcdStore,
    /// The interval between progress notifications on an idle watch that requested them.
    pub(super) progress_interval: Duration,
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (responses, receiver) = mpsc::channel(QUEUE_MESSAGES);
        let session = WatchSession {
            store: self.store.clone(),
            progress_interval: self.progress_interval,
            principal: Principal::from_extensions(request.extensions()).audited_per_message(),
            connection: address_of(request.extensions()),
            is_linearizable: requires_leader(request.metadata().as_ref()),
            responses,
            watches: HashMap::new(),
            next: 0,
        };
        tokio::spawn(session.run(request.into_inner()));
        Ok(Response::new(from_receiver(receiver)))
    }
}

/// A stream's handle to one watch. Dropping it stops the watch.
struct WatchHandle {
    task: JoinHandle<()>,
    wakeup: Arc<Notify>,
    /// All events up to this timestamp have been sent.
    sent_through: watch::Receiver<Revision>,
}

impl Drop for WatchHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state of one stream and all its watches.
struct WatchSession {
    store: EtcdStore,
    progress_interval: Duration,
    principal: Principal,
    connection: Option<std::net::SocketAddr>,
    /// Whether a new watch must see all acknowledged writes as past. True if the client requires a leader.
    is_linearizable: bool,
    responses: Sender<WatchResponse>,
    watches: HashMap<i64, WatchHandle>,
    next: i64,
}

impl WatchSession {
    async fn run<S>(mut self, mut requests: S)
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin,
    {
        let mut stopping = self.store.gateway.watch_stop();
        loop {
            let responses = self.responses.clone();
            let request = tokio::select! {
                // A client that has closed its sending side still receives events.
                Some(request) = requests.next() => request,
                () = responses.closed() => return,
                () = wait_for_stop(&mut stopping) => Err(errors::stopped()),
            };
            let request = match request {
                Ok(request) => request,
                Err(status) => {
                    // Ignore a send error: the client has disconnected.
                    let _ = self.responses.send(Err(status)).await;
                    return;
                }
            };
            let result = match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
                Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
                Some(RequestUnion::ProgressRequest(_)) => tokio::select! {
                    result = self.progress() => result,
                    () = responses.closed() => return,
                },
                None => Ok(()),
            };
            if let Err(status) = result {
                // Ignore a send error: the client has disconnected.
                let _ = self.responses.send(Err(status)).await;
                return;
            }
        }
    }

    async fn send_response(&self, response: WatchResponse) {
        // Ignore a send error: `run` returns when the client disconnects.
        let _ = self.responses.send(Ok(response)).await;
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Result<(), Status> {
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let query = EtcdLook {
            linearizable: self.is_linearizable,
            moment: 0,
            revision: create.start_revision,
        };
        let (reply, state) = self.store.query_state(query, deadline).await?;
        let mut response = WatchResponse {
            header: Some(self.store.header(reply.revision, reply.term)),
            watch_id: NO_WATCH,
            created: true,
            ..WatchResponse::default()
        };
        let mut refuse = |reason: &str| {
            response.canceled = true;
            response.cancel_reason = reason.to_owned();
            response.clone()
        };
        let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key.clone() };
        let span = Span::from_request(&key, &create.range_end);
        let permission = match self.store.authorize_watch(&self.principal, &create) {
            Ok(permission) => permission,
            Err(status) => {
                // Use Go's status format: etcd clients compare it to decide when to log in again.
                let (code, message) = (status.code(), status.message());
                let response = refuse(&format!("rpc error: code = {code:?} desc = {message}"));
                self.send_response(response).await;
                return Ok(());
            }
        };
        if create.key.len() + create.range_end.len() > WATCHED_KEYS_MAX_BYTES {
            let response = refuse(errors::request_too_large().message());
            self.send_response(response).await;
            return Ok(());
        }
        if create.start_revision < 0 {
            let response = refuse(errors::compacted().message());
            self.send_response(response).await;
            return Ok(());
        }
        if span.is_empty() {
            let response = refuse("mvcc: watcher range is empty");
            self.send_response(response).await;
            return Ok(());
        }
        if create.watch_id != 0 && self.watches.contains_key(&create.watch_id) {
            let response = refuse("mvcc: duplicate watch ID provided on the WatchStream");
            self.send_response(response).await;
            return Ok(());
        }
        let opened = match self.store.gateway.watches().limits().open(self.connection) {
            Ok(opened) => opened,
            Err(error) => {
                let response = refuse(&format!("etcdserver: {error}"));
                self.send_response(response).await;
                return Ok(());
            }
        };
        let id = match create.watch_id {
            0 => self.free_id(),
            id => id,
        };
        response.watch_id = id;
        self.send_response(response.clone()).await;
        if create.start_revision > 0 && create.start_revision < state.compacted {
            let canceled = WatchResponse {
                // As in etcd, the header's revision is 0.
                header: Some(self.store.header(0, reply.term)),
                created: false,
                canceled: true,
                compact_revision: state.compacted,
                ..response
            };
            self.send_response(canceled).await;
            return Ok(());
        }
        let position = start_position(create.start_revision, &reply, &state);
        let handle = self.start(id, &create, span, position, opened, permission)?;
        if self.watches.len() >= WATCH_IDS_MAX {
            self.watches.retain(|_, watch| !watch.task.is_finished());
        }
        self.watches.insert(id, handle);
        Ok(())
    }

    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next) {
            self.next += 1;
        }
        self.next += 1;
        self.next - 1
    }

    fn start(
        &self,
        id: i64,
        create: &WatchCreateRequest,
        span: Span,
        position: EventPosition,
        opened: WatchPermit,
        permission: PermissionGuard,
    ) -> Result<WatchHandle, Status> {
        let catalog = self.store.gateway.node().catalog();
        let (keyspace, range) = find_keyspace(&catalog, &self.store.keyspace)?;
        let filters = |filter: FilterType| create.filters.contains(&filter.into());
        let query = PageRequest {
            start: span.start.clone(),
            end: span.end.clone().unwrap_or_default(),
            after: Some(position.clone()),
            events_max: self.store.gateway.admission().watch_events_max(),
            bytes_max: MESSAGE_BYTES_MAX,
            no_puts: filters(FilterType::Noput),
            no_deletes: filters(FilterType::Nodelete),
            previous: create.prev_kv,
            tentative: None,
            through: None,
            wait: WAIT_MAX,
        };
        let (sent_through, receiver) = watch::channel(Revision::ZERO);
        let wakeup = Arc::new(Notify::new());
        let watcher = Watcher {
            store: self.store.clone(),
            watched: WatchSpec::for_etcd(keyspace, &query),
            range: range.id,
            id,
            start_revision: create.start_revision,
            query,
            position,
            pending: Vec::new(),
            pending_bytes: 0,
            opened,
            sent_through,
            wakeup: wakeup.clone(),
            responses: self.responses.clone(),
            allow_fragments: create.fragment,
            notify_interval: create.progress_notify.then_some(self.progress_interval),
            last_sent_at: Instant::now(),
        };
        let task = tokio::spawn(async move {
            let _permission = permission;
            watcher.run().await;
        });
        Ok(WatchHandle { task, wakeup, sent_through: receiver })
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        let Some(mut handle) = self.watches.remove(&id) else {
            return Ok(());
        };
        handle.task.abort();
        // Once the task has ended, the watch counts against no limit and sends no more events.
        let _ = (&mut handle.task).await;
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let (reply, _) = self.store.query_state(EtcdLook::default(), deadline).await?;
        self.send_response(WatchResponse {
            header: Some(self.store.header(reply.revision, reply.term)),
            watch_id: id,
            canceled: true,
            ..WatchResponse::default()
        })
        .await;
        Ok(())
    }

    /// Handles a progress request. Responds once every watch of the stream has sent all events up to the
    /// current revision.
    async fn progress(&mut self) -> Result<(), Status> {
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let query = EtcdLook { linearizable: true, ..EtcdLook::default() };
        let (reply, state) = self.store.query_state(query, deadline).await?;
        let now = Revision(state.moment);
        for handle in self.watches.values_mut() {
            while *handle.sent_through.borrow_and_update() < now {
                handle.wakeup.notify_one();
                // The watch has ended, so it will make no further progress.
                if handle.sent_through.changed().await.is_err() {
                    break;
                }
                if *handle.sent_through.borrow() < now {
                    tokio::time::sleep(PROGRESS_PAUSE).await;
                }
            }
        }
        self.send_response(WatchResponse {
            header: Some(self.store.header(reply.revision, reply.term)),
            watch_id: NO_WATCH,
            ..WatchResponse::default()
        })
        .await;
        Ok(())
    }
}

/// The state of one running watch.
struct Watcher {
    store: EtcdStore,
    watched: WatchSpec,
    range: RangeId,
    id: i64,
    /// The start revision. Earlier events are skipped.
    start_revision: i64,
    query: PageRequest,
    position: EventPosition,
    /// Events held back because the next page may have more of the same revision.
    pending: Vec<Event>,
    /// The approximate memory of `pending`.
    pending_bytes: usize,
    opened: WatchPermit,
    sent_through: watch::Sender<Revision>,
    wakeup: Arc<Notify>,
    responses: Sender<WatchResponse>,
    allow_fragments: bool,
    /// The interval between progress notifications, if the client requested them.
    notify_interval: Option<Duration>,
    last_sent_at: Instant,
}

impl Watcher {
    async fn run(mut self) {
        loop {
            self.query.after = Some(self.position.clone());
            if let Some(interval) = self.notify_interval {
                let left = interval.saturating_sub(self.last_sent_at.elapsed());
                self.query.wait = self.query.wait.min(left);
            }
            let fetch =
                self.store.gateway.watches().next_page(&self.watched, self.range, &self.query);
            let page = tokio::select! {
                page = fetch => page,
                () = self.wakeup.notified() => {
                    self.query.wait = Duration::ZERO;
                    continue;
                }
            };
            self.query.wait = WAIT_MAX;
            let final_message = match page {
                Ok(page) => match self.process_page(page).await {
                    Ok(()) => self.reserve_pending().err().map(|last| Ok(*last)),
                    Err(status) => Some(Err(status)),
                },
                Err(error) => self.handle_fetch_error(error).await,
            };
            if let Some(last) = final_message {
                // Ignore a send error: the client has disconnected.
                let _ = self.responses.send(last).await;
                return;
            }
        }
    }

    /// Counts the events of an incomplete revision against the node's limit. Returns the response that
    /// cancels the watch if they do not fit.
    fn reserve_pending(&mut self) -> Result<(), Box<WatchResponse>> {
        self.opened.set_buffered_bytes(self.pending_bytes).map_err(|error| {
            let cancel_reason = format!("etcdserver: {error}");
            Box::new(WatchResponse { cancel_reason, ..self.cancellation(0) })
        })
    }

    /// Sends the complete revisions of a page, and advances the watch's position past it.
    async fn process_page(&mut self, page: Page) -> Result<(), Status> {
        for event in page.events {
            let event = to_etcd_event(event)?;
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision >= self.start_revision {
                self.pending_bytes += memory_bytes(&event);
                self.pending.push(event);
            }
        }
        self.position = page.position;
        let events: Vec<Event> = match self.position.key {
            None => std::mem::take(&mut self.pending),
            // The last revision continues in the next page.
            Some(_) => {
                let last = self.pending.last().map_or(0, revision_of);
                let complete = self.pending.partition_point(|event| revision_of(event) < last);
                self.pending.drain(..complete).collect()
            }
        };
        self.pending_bytes -= events.iter().map(memory_bytes).sum::<usize>();
        let is_due =
            self.notify_interval.is_some_and(|interval| self.last_sent_at.elapsed() >= interval);
        if !events.is_empty() || is_due {
            self.send_events(events).await?;
        }
        self.sent_through.send_replace(self.position.complete_revision());
        Ok(())
    }

    async fn send_events(&mut self, events: Vec<Event>) -> Result<(), Status> {
        let query = EtcdLook { moment: self.position.complete_revision().0, ..EtcdLook::default() };
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let (reply, state) = self.store.query_state(query, deadline).await?;
        let min_revision = events.last().map_or(0, revision_of);
        let response = WatchResponse {
            header: Some(self.store.header(state.revision.max(min_revision), reply.term)),
            watch_id: self.id,
            ..WatchResponse::default()
        };
        self.last_sent_at = Instant::now();
        // The position has been compacted, so no revision is known to be complete.
        if events.is_empty() && state.revision == 0 {
            return Ok(());
        }
        for (fragment, events) in self.split_fragments(events) {
            let part = WatchResponse { fragment, events, ..response.clone() };
            // Ignore a send error: the stream's loop notices the disconnect.
            let _ = self.responses.send(Ok(part)).await;
        }
        Ok(())
    }

    /// Splits events into messages. Each has a flag that is true if more fragments follow.
    fn split_fragments(&self, events: Vec<Event>) -> Vec<(bool, Vec<Event>)> {
        if !self.allow_fragments {
            return vec![(false, events)];
        }
        let mut parts = vec![Vec::new()];
        let mut bytes = 0;
        for event in events {
            let size = event.encoded_len();
            if bytes > 0 && bytes + size > FRAGMENT_BYTES {
                parts.push(Vec::new());
                bytes = 0;
            }
            bytes += size;
            if let Some(part) = parts.last_mut() {
                part.push(event);
            }
        }
        let last = parts.len() - 1;
        let marked = parts.into_iter().enumerate();
        marked.map(|(at, part)| (at < last, part)).collect()
    }

    /// Handles a failure to fetch a page. Returns the watch's final message, or `None` to retry.
    async fn handle_fetch_error(
        &mut self,
        error: GatewayError,
    ) -> Option<Result<WatchResponse, Status>> {
        let last = match error.reason() {
            Some(Reason::RevisionCollected) => self.handle_compaction().await.transpose(),
            Some(Reason::KeyspaceNotFound) => Some(Ok(WatchResponse {
                cancel_reason: format!("etcdserver: {error}"),
                ..self.cancellation(0)
            })),
            Some(Reason::NodeStopping) => Some(Err(errors::stopped())),
            _ => None,
        };
        if last.is_none() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        last
    }

    /// Returns the response that cancels a watch whose position a replica has compacted, or `None` to retry.
    /// That replica may be ahead of the local one.
    async fn handle_compaction(&mut self) -> Result<Option<WatchResponse>, Status> {
        let (moment, start) = (self.position.complete_revision(), self.start_revision);
        let linearizable = self.store.has_leader() == Some(true);
        let query = EtcdLook { linearizable, moment: moment.0, revision: start };
        let (reply, state) =
            self.store.query_state(query, Instant::now() + TIMEOUT_DEFAULT).await?;
        let first = start_position(start, &reply, &state);
        // The watch was created on a replica that had not reached its start revision.
        if start >= state.compacted.max(1) && first.complete_revision() > moment {
            self.position = first;
            return Ok(None);
        }
        let knows_compaction = linearizable || state.revision == 0 && state.compacted > start;
        let canceled = self.cancellation(reply.term);
        Ok(knows_compaction
            .then_some(WatchResponse { compact_revision: state.compacted, ..canceled }))
    }

    /// The response that ends this watch. As in etcd, the header's revision is 0.
    fn cancellation(&self, term: u64) -> WatchResponse {
        let header = Some(self.store.header(0, term));
        WatchResponse { header, watch_id: self.id, canceled: true, ..WatchResponse::default() }
    }
}

/// The position before a watch's first event, from the store's state at its start revision.
fn start_position(start_revision: i64, reply: &ReplicaReply, state: &EtcdLooked) -> EventPosition {
    // Revision 1 has no events.
    let is_past = (2..=reply.revision).contains(&start_revision);
    EventPosition::after(Revision(state.moment.saturating_sub(is_past.into())))
}

/// Waits until the node is about to stop.
async fn wait_for_stop(stopping: &mut watch::Receiver<bool>) {
    // An error means that the node has already stopped.
    let _ = stopping.wait_for(|stop| *stop).await;
}

fn memory_bytes(event: &Event) -> usize {
    size_of::<Event>() + event.encoded_len()
}

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Converts a native watch event to an etcd event.
fn to_etcd_event(event: v1::WatchEvent) -> Result<Event, Status> {
    let row = |entry: v1::KeyValue| {
        let decoded = KeyValue::decode(entry.value);
        let decoded = decoded.map_err(|_| Status::data_loss("etcdserver: failed to decode event"));
        Ok::<_, Status>(KeyValue { key: entry.key, ..decoded? })
    };
    let is_delete = event.kind == i32::from(v1::watch_event::Kind::Delete);
    Ok(Event {
        r#type: if is_delete { EventType::Delete.into() } else { EventType::Put.into() },
        kv: event.entry.map(row).transpose()?,
        prev_kv: event.previous.map(row).transpose()?,
    })
}
