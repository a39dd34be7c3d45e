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
use quorate_gateway::access::{Asker, Hold};
use quorate_gateway::request::context::address_of;
use quorate_gateway::request::errors::GatewayError;
use quorate_gateway::state::watch::limits::{Opened, WATCHES_PER_CONNECTION_MAX};
use quorate_gateway::watch::{Asked, MESSAGE_BYTES_MAX, Page, Watched};
use quorate_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use quorate_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcd::etcdserverpb::watch_server::Watch;
use quorate_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate_proto::etcd::mvccpb::event::EventType;
use quorate_proto::etcd::mvccpb::{Event, KeyValue};
use quorate_proto::internal::EtcdLook;
use quorate_proto::v1;
use quorate_raft::EventPosition;
use quorate_raft::machine::etcd::Span;
use quorate_types::limits::KEY_MAX_BYTES;
use quorate_types::{RangeId, Reason, Revision};
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use super::streams::{Answers, Sender, received};
use super::{EtcdStore, TIMEOUT_DEFAULT, errors, find};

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
/// The metadata key with which a client asks for an error when there is no leader.
const REQUIRE_LEADER: &str = "hasleader";

/// The implementation of etcd's `Watch` service.
#[derive(Clone, Debug)]
pub(super) struct WatchService {
    pub(super) store: EtcdStore,
    /// The interval between progress notifications on an idle watch that requested them.
    pub(super) progress_interval: Duration,
}

#[tonic::async_trait]
impl Watch for WatchService {
    type WatchStream = Answers<WatchResponse>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (answers, receiver) = mpsc::channel(QUEUE_MESSAGES);
        let session = Session {
            store: self.store.clone(),
            progress_interval: self.progress_interval,
            asker: Asker::of_call(request.extensions()),
            connection: address_of(request.extensions()),
            requires_leader: request.metadata().contains_key(REQUIRE_LEADER),
            answers,
            watches: HashMap::new(),
            next: 0,
        };
        tokio::spawn(session.run(request.into_inner()));
        Ok(Response::new(received(receiver)))
    }
}

/// A stream's handle to one watch. Dropping it stops the watch.
struct Running {
    task: JoinHandle<()>,
    nudge: Arc<Notify>,
    /// All events up to this timestamp have been sent.
    told: watch::Receiver<Revision>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The state of one stream and all its watches.
struct Session {
    store: EtcdStore,
    progress_interval: Duration,
    asker: Asker,
    connection: Option<std::net::SocketAddr>,
    requires_leader: bool,
    answers: Sender<WatchResponse>,
    watches: HashMap<i64, Running>,
    next: i64,
}

impl Session {
    async fn run<S>(mut self, mut requests: S)
    where
        S: Stream<Item = Result<WatchRequest, Status>> + Send + Unpin,
    {
        let mut stopping = self.store.gateway.watch_stop();
        loop {
            let answers = self.answers.clone();
            let request = tokio::select! {
                // A client that has closed its sending side still receives events.
                Some(request) = requests.next() => request,
                () = answers.closed() => return,
                () = stops(&mut stopping) => Err(errors::stopped()),
            };
            let request = match request {
                Ok(request) => request,
                Err(status) => {
                    // Ignore a send error: the client has disconnected.
                    let _ = self.answers.send(Err(status)).await;
                    return;
                }
            };
            let answered = match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => self.create(create).await,
                Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
                Some(RequestUnion::ProgressRequest(_)) => self.progress().await,
                None => Ok(()),
            };
            if let Err(status) = answered {
                // Ignore a send error: the client has disconnected.
                let _ = self.answers.send(Err(status)).await;
                return;
            }
        }
    }

    async fn answer(&self, response: WatchResponse) {
        // Ignore a send error: `run` returns when the client disconnects.
        let _ = self.answers.send(Ok(response)).await;
    }

    async fn create(&mut self, create: WatchCreateRequest) -> Result<(), Status> {
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let look = EtcdLook {
            linearizable: self.requires_leader,
            moment: 0,
            revision: create.start_revision,
        };
        let (answered, looked) = self.store.look(look, deadline).await?;
        let mut response = WatchResponse {
            header: Some(self.store.header(answered.revision, answered.term)),
            watch_id: NO_WATCH,
            created: true,
            ..WatchResponse::default()
        };
        let mut refuse = |reason: &str| {
            response.canceled = true;
            response.cancel_reason = reason.to_owned();
            response.clone()
        };
        let key = if create.key.is_empty() {
            Bytes::from_static(&[0])
        } else {
            create.key.clone()
        };
        let span = Span::of(&key, &create.range_end);
        let hold = match self.store.permit_watch(&self.asker, &create) {
            Ok(hold) => hold,
            Err(status) => {
                // Use Go's status format: etcd clients compare it to decide when to log in again.
                let (code, words) = (status.code(), status.message());
                let response = refuse(&format!("rpc error: code = {code:?} desc = {words}"));
                self.answer(response).await;
                return Ok(());
            }
        };
        if create.key.len() + create.range_end.len() > WATCHED_KEYS_MAX_BYTES {
            let response = refuse(errors::request_too_large().message());
            self.answer(response).await;
            return Ok(());
        }
        if create.start_revision < 0 {
            let response = refuse(errors::compacted().message());
            self.answer(response).await;
            return Ok(());
        }
        if span.is_empty() {
            let response = refuse("mvcc: watcher range is empty");
            self.answer(response).await;
            return Ok(());
        }
        if create.watch_id != 0 && self.watches.contains_key(&create.watch_id) {
            let response = refuse("mvcc: duplicate watch ID provided on the WatchStream");
            self.answer(response).await;
            return Ok(());
        }
        let opened = match self.store.gateway.watches().open(self.connection) {
            Ok(opened) => opened,
            Err(error) => {
                let response = refuse(&format!("etcdserver: {error}"));
                self.answer(response).await;
                return Ok(());
            }
        };
        let id = match create.watch_id {
            0 => self.free_id(),
            id => id,
        };
        response.watch_id = id;
        self.answer(response.clone()).await;
        if create.start_revision > 0 && create.start_revision < looked.compacted {
            let canceled = WatchResponse {
                // As in etcd, the header's revision is 0.
                header: Some(self.store.header(0, answered.term)),
                created: false,
                canceled: true,
                compact_revision: looked.compacted,
                ..response
            };
            self.answer(canceled).await;
            return Ok(());
        }
        let place = match create.start_revision {
            1.. if create.start_revision <= answered.revision => {
                EventPosition::behind(Revision(looked.moment.saturating_sub(1)))
            }
            _ => EventPosition::behind(Revision(looked.moment)),
        };
        let running = self.start(id, &create, span, place, opened, hold)?;
        if self.watches.len() >= WATCH_IDS_MAX {
            self.watches.retain(|_, watch| !watch.task.is_finished());
        }
        self.watches.insert(id, running);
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
        place: EventPosition,
        opened: Opened,
        hold: Hold,
    ) -> Result<Running, Status> {
        let catalog = self.store.gateway.node().catalog();
        let (keyspace, range) = find(&catalog, &self.store.keyspace)?;
        let filters = |filter: FilterType| create.filters.contains(&filter.into());
        let asked = Asked {
            start: span.start.clone(),
            end: span.end.clone().unwrap_or_default(),
            after: Some(place.clone()),
            events_max: self.store.gateway.admission().watch_events_max(),
            bytes_max: MESSAGE_BYTES_MAX,
            no_puts: filters(FilterType::Noput),
            no_deletes: filters(FilterType::Nodelete),
            previous: create.prev_kv,
            tentative: None,
            wait: WAIT_MAX,
        };
        let (told, receiver) = watch::channel(Revision::ZERO);
        let nudge = Arc::new(Notify::new());
        let one = One {
            store: self.store.clone(),
            watched: Watched::keys(keyspace, &asked),
            range: range.id,
            id,
            from: create.start_revision,
            asked,
            place,
            held: Vec::new(),
            held_bytes: 0,
            opened,
            told,
            nudge: nudge.clone(),
            answers: self.answers.clone(),
            fragments: create.fragment,
            notifies: create.progress_notify.then_some(self.progress_interval),
            requires_leader: self.requires_leader,
            said_at: Instant::now(),
        };
        let task = tokio::spawn(async move {
            let _hold = hold;
            one.run().await;
        });
        Ok(Running {
            task,
            nudge,
            told: receiver,
        })
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        let Some(mut running) = self.watches.remove(&id) else {
            return Ok(());
        };
        running.task.abort();
        // Once the task has ended, the watch counts against no limit and sends no more events.
        let _ = (&mut running.task).await;
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let (answered, _) = self.store.look(EtcdLook::default(), deadline).await?;
        self.answer(WatchResponse {
            header: Some(self.store.header(answered.revision, answered.term)),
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
        let look = EtcdLook {
            linearizable: true,
            ..EtcdLook::default()
        };
        let (answered, looked) = self.store.look(look, deadline).await?;
        let now = Revision(looked.moment);
        for running in self.watches.values_mut() {
            while *running.told.borrow_and_update() < now {
                running.nudge.notify_one();
                // The watch has ended, so it will make no further progress.
                if running.told.changed().await.is_err() {
                    break;
                }
            }
        }
        self.answer(WatchResponse {
            header: Some(self.store.header(answered.revision, answered.term)),
            watch_id: NO_WATCH,
            ..WatchResponse::default()
        })
        .await;
        Ok(())
    }
}

/// The state of one running watch.
struct One {
    store: EtcdStore,
    watched: Watched,
    range: RangeId,
    id: i64,
    /// The start revision. Earlier events are skipped.
    from: i64,
    asked: Asked,
    place: EventPosition,
    /// Events held back because the next page may have more of the same revision.
    held: Vec<Event>,
    /// The approximate memory of `pending`.
    held_bytes: usize,
    opened: Opened,
    told: watch::Sender<Revision>,
    nudge: Arc<Notify>,
    answers: Sender<WatchResponse>,
    fragments: bool,
    /// The interval between progress notifications, if the client requested them.
    notifies: Option<Duration>,
    requires_leader: bool,
    said_at: Instant,
}

impl One {
    async fn run(mut self) {
        loop {
            self.asked.after = Some(self.place.clone());
            if let Some(interval) = self.notifies {
                let left = interval.saturating_sub(self.said_at.elapsed());
                self.asked.wait = self.asked.wait.min(left);
            }
            let asking =
                self.store
                    .gateway
                    .boxed()
                    .next_page(&self.watched, self.range, &self.asked);
            let page = tokio::select! {
                page = asking => page,
                () = self.nudge.notified() => {
                    self.asked.wait = Duration::ZERO;
                    continue;
                }
            };
            self.asked.wait = WAIT_MAX;
            let over = match page {
                Ok(page) if page.is_cut_off && self.requires_leader && page.events.is_empty() => {
                    Some(Err(errors::no_leader()))
                }
                Ok(page) => match self.take(page).await {
                    Ok(()) => self.reserve_held().err().map(|last| Ok(*last)),
                    Err(status) => Some(Err(status)),
                },
                Err(error) => self.missed(error).await,
            };
            if let Some(last) = over {
                // Ignore a send error: the client has disconnected.
                let _ = self.answers.send(last).await;
                return;
            }
        }
    }

    /// Counts the events of an incomplete revision against the node's limit. Returns the response that
    /// cancels the watch if they do not fit.
    fn reserve_held(&mut self) -> Result<(), Box<WatchResponse>> {
        self.opened.buffer(self.held_bytes).map_err(|error| {
            Box::new(WatchResponse {
                header: Some(self.store.header(0, 0)),
                watch_id: self.id,
                canceled: true,
                cancel_reason: format!("etcdserver: {error}"),
                ..WatchResponse::default()
            })
        })
    }

    /// Sends the complete revisions of a page, and advances the watch's position past it.
    async fn take(&mut self, page: Page) -> Result<(), Status> {
        for event in page.events {
            let event = told(event)?;
            let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision >= self.from {
                self.held_bytes += memory_bytes(&event);
                self.held.push(event);
            }
        }
        self.place = page.place;
        let events: Vec<Event> = match self.place.key {
            None => std::mem::take(&mut self.held),
            // The last revision continues in the next page.
            Some(_) => {
                let last = self.held.last().map_or(0, revision_of);
                let whole = self.held.partition_point(|event| revision_of(event) < last);
                self.held.drain(..whole).collect()
            }
        };
        self.held_bytes -= events.iter().map(memory_bytes).sum::<usize>();
        let is_due = self
            .notifies
            .is_some_and(|interval| self.said_at.elapsed() >= interval);
        if !events.is_empty() || is_due {
            self.say(events).await?;
        }
        self.told.send_replace(self.place.whole());
        Ok(())
    }

    async fn say(&mut self, events: Vec<Event>) -> Result<(), Status> {
        let look = EtcdLook {
            moment: self.place.whole().0,
            ..EtcdLook::default()
        };
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let (answered, looked) = self.store.look(look, deadline).await?;
        let least = events.last().map_or(0, revision_of);
        let response = WatchResponse {
            header: Some(self.store.header(looked.revision.max(least), answered.term)),
            watch_id: self.id,
            ..WatchResponse::default()
        };
        self.said_at = Instant::now();
        for (fragment, events) in self.cut(events) {
            let part = WatchResponse {
                fragment,
                events,
                ..response.clone()
            };
            // Ignore a send error: the stream's loop notices the disconnect.
            let _ = self.answers.send(Ok(part)).await;
        }
        Ok(())
    }

    /// Splits events into messages. Each has a flag that is true if more fragments follow.
    fn cut(&self, events: Vec<Event>) -> Vec<(bool, Vec<Event>)> {
        if !self.fragments {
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
    async fn missed(&self, error: GatewayError) -> Option<Result<WatchResponse, Status>> {
        let deadline = Instant::now() + TIMEOUT_DEFAULT;
        let over = |revision: i64, term: u64| WatchResponse {
            header: Some(self.store.header(revision, term)),
            watch_id: self.id,
            canceled: true,
            ..WatchResponse::default()
        };
        match error.reason() {
            Some(Reason::RevisionCollected) => {
                let looked = self.store.look(EtcdLook::default(), deadline).await;
                Some(looked.map(|(answered, looked)| WatchResponse {
                    compact_revision: looked.compacted,
                    ..over(0, answered.term)
                }))
            }
            Some(Reason::KeyspaceNotFound) => Some(Ok(WatchResponse {
                cancel_reason: format!("etcdserver: {error}"),
                ..over(0, 0)
            })),
            Some(Reason::NodeStopping) => Some(Err(errors::stopped())),
            _ if self.requires_leader => Some(Err(errors::no_leader())),
            _ => None,
        }
    }
}

/// Waits until the node is about to stop.
async fn stops(stopping: &mut watch::Receiver<bool>) {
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
fn told(event: v1::WatchEvent) -> Result<Event, Status> {
    let row = |entry: v1::KeyValue| {
        let decoded = KeyValue::decode(entry.value);
        let decoded = decoded.map_err(|_| Status::data_loss("etcdserver: failed to decode event"));
        Ok::<_, Status>(KeyValue {
            key: entry.key,
            ..decoded?
        })
    };
    let is_delete = event.kind == i32::from(v1::watch_event::Kind::Delete);
    Ok(Event {
        r#type: if is_delete {
            EventType::Delete.into()
        } else {
            EventType::Put.into()
        },
        kv: event.entry.map(row).transpose()?,
        prev_kv: event.previous.map(row).transpose()?,
    })
}
