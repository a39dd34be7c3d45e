//! Watches: streams of key changes that resume automatically. If the connection, the gateway or a
//! leader fails, the watch continues at another endpoint after its last event, so no event is lost
//! or duplicated.
//!
//! A watch does not outlive the process. To resume after a restart, the caller must save its
//! positions.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::stream::{self, Stream};
use quorate_proto::{SELF_CONTAINED_POSITION_PREFIX, v1};
use quorate_types::{FieldError, RangeId, Revision};
use tokio::time::Instant;
use tonic::Streaming;
use tonic::metadata::MetadataMap;

use crate::auth_channel::{Arrivals, AuthChannel};
use crate::client::Client;
use crate::connections::Generation;
use crate::endpoints::Visited;
use crate::environment;
use crate::error::{ClientError, Fate, LostError};
use crate::error_priority::{BestFailure, is_node_local_error};
use crate::failure::Failure;
use crate::limits::{BACKOFF_FIRST, BACKOFF_MAX, RETRY_AFTER_MAX, STREAM_PROBE_DELAY};
use crate::liveness::{Liveness, frozen_failure, until_silent};
use crate::response::Entry;
use crate::retry::is_transient;
use crate::typed::{TypedValue, typed_value};

/// Default interval between a server's progress notifications.
pub const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);
/// Another endpoint is tried after a stream is silent for three progress intervals plus this time.
const IDLE_GRACE: Duration = Duration::from_secs(5);
/// How often a stream's timeouts can double.
const STALLS_MAX: u32 = 8;

/// Options for a watch.
#[derive(Clone, Debug, Default)]
pub struct WatchOptions {
    /// A single key to watch. Leave it empty to watch a prefix or interval.
    pub key: Bytes,
    /// Watches the keys with this prefix.
    pub prefix: Bytes,
    /// First key, inclusive.
    pub start: Bytes,
    /// End key, exclusive. If empty, there is no upper bound.
    pub end: Bytes,
    /// The first revision to report. `None` starts with the writes committed from now on.
    pub from: Option<Revision>,
    /// Positions at which to resume an earlier watch of the same keys: see [`Watch::positions`].
    pub positions: Vec<WatchPosition>,
    /// Omits put events.
    pub no_puts: bool,
    /// Omits delete events.
    pub no_deletes: bool,
    /// Includes the previous entry in each event.
    pub previous: bool,
    /// Also reports writes when they become visible in the eventual store, before the log commits
    /// them. Delivery is best effort: at most once per server, never after the corresponding
    /// committed event, and not for writes that became visible before the watch started or while it
    /// was disconnected. Keyspaces of mode `eventual` have no log and report only these events.
    /// Events are then ordered as in [`Client::watch_per_range`].
    pub tentative: bool,
    /// Interval between progress notifications. Defaults to [`PROGRESS_INTERVAL_DEFAULT`].
    pub progress_interval: Option<Duration>,
    /// Maximum time without a response from any server before a running watch fails. `None` retries
    /// forever. Starting the watch uses the client's timeout instead.
    pub patience: Option<Duration>,
}

impl WatchOptions {
    /// One key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), ..Self::default() }
    }

    /// All keys that start with `prefix`.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        Self { prefix: prefix.into(), ..Self::default() }
    }

    /// Starts the watch at this revision.
    #[must_use]
    pub fn from(self, revision: Revision) -> Self {
        Self { from: Some(revision), ..self }
    }

    fn idle_timeout(&self) -> Duration {
        let interval = self.progress_interval.unwrap_or(PROGRESS_INTERVAL_DEFAULT);
        interval.saturating_mul(3).saturating_add(IDLE_GRACE)
    }
}

/// A watch's position in one range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchPosition {
    /// The range.
    pub range: RangeId,
    /// All events up to this revision were delivered. If `key` is set, the events of this revision
    /// may have been delivered only in part.
    pub revision: Revision,
    /// Opaque state of the server. Save it with the other fields, and pass it back unchanged.
    pub key: Option<Bytes>,
}

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchKind {
    /// The key has a new value.
    Put,
    /// The key was deleted.
    Delete,
}

/// Whether an event is committed or tentative.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchState {
    /// The log has committed it.
    Committed,
    /// The log has not committed it yet.
    Tentative,
}

/// One put or delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// Whether the event is a put or a delete.
    pub kind: WatchKind,
    /// Whether the event is committed or tentative.
    pub state: WatchState,
    /// The entry after the event. For a delete, only the key and revision are set.
    pub entry: Entry,
    /// Further concurrent values.
    pub siblings: Vec<Entry>,
    /// The merged value, in keyspaces of counters, sets and maps.
    pub typed: Option<TypedValue>,
    /// The entry before the event, if requested.
    pub previous: Option<Entry>,
    /// Whether the previous entry was omitted because it was garbage-collected or too large to
    /// send.
    pub previous_omitted: bool,
    /// The range that holds the key.
    pub range: RangeId,
    /// Set if tentative events were requested: the dots of the event's writes. For a committed
    /// event, the dots of the writes whose values first appear in the log with it. Keys in
    /// different ranges can have the same dots.
    pub dots: Vec<String>,
}

/// Events in order, with all events of their revisions unless one exceeds 2 MiB. For a per-range or
/// tentative watch: events of one range. A batch without events is a progress notification.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchBatch {
    /// Tentative events first, then committed ones ordered by revision.
    pub events: Vec<WatchEvent>,
    /// All events up to this revision were delivered, for all ranges.
    pub complete: Revision,
    /// Dots of tentative events that the log has absorbed but that no committed event lists:
    /// deletes, and values replaced before absorption. The resulting committed state of their keys
    /// has been delivered.
    pub settled: Vec<String>,
    /// Number of tentative events dropped since the last batch because the watch fell behind.
    /// Includes events for unwatched keys in the same ranges.
    pub skipped: u64,
}

/// A running watch. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    options: WatchOptions,
    metadata: MetadataMap,
    order: Order,
    interruption: Option<ClientError>,
    positions: BTreeMap<u64, v1::WatchPosition>,
    stream: Option<Streaming<v1::WatchResponse>>,
    /// The endpoint of the stream.
    index: usize,
    generation: Generation,
    /// A connection to the node of the stream, unless that is in this process.
    channel: Option<AuthChannel>,
    /// Completes when that node is silent. It is kept here because callers cancel their waits.
    silence: Option<Shared<BoxFuture<'static, ()>>>,
    /// The parts of the next message. On a slow link, a health check waits behind a large one.
    arrivals: Arrivals,
    /// Each stream that falls silent doubles the timeouts, and each later message halves them again. The link may
    /// be so slow, or so busy with other calls, that not even a part arrives in time.
    stalls: u32,
    buffered: VecDeque<WatchEvent>,
    complete: Revision,
    reconnect: Reconnect,
}

/// The order of a watch's events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Revision,
    PerRange,
}

/// The retry state while looking for a server.
#[derive(Debug)]
struct Reconnect {
    /// When the wait for the next message began.
    since: Instant,
    visited: Visited,
    attempts: u32,
    /// The failure to report if no server responds.
    best_failure: BestFailure,
}

impl Reconnect {
    fn begin() -> Self {
        Self {
            since: Instant::now(),
            visited: Visited::default(),
            attempts: 0,
            best_failure: BestFailure::default(),
        }
    }

    fn pause(&self) -> Duration {
        let doubled = 1_u32 << self.attempts.saturating_sub(1).min(16);
        BACKOFF_FIRST.saturating_mul(doubled).min(BACKOFF_MAX)
    }
}

impl Client {
    /// Starts a watch and waits until a server has accepted it. The watch reports every write
    /// acknowledged from then on, in revision order.
    ///
    /// # Errors
    ///
    /// See [`ClientError`]; reason `REVISION_COLLECTED` (its `first_revision` is the oldest
    /// revision that can be watched), `REVISION_FUTURE`, `FIELD_INVALID`, `NOT_IMPLEMENTED`.
    pub async fn watch(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        self.open_watch(options, Order::Revision, MetadataMap::new()).await
    }

    /// Like [`watch`](Self::watch), but orders events only within each range, so that no range waits
    /// for another. A transaction may arrive in parts. Resume from [`Watch::positions`], not from the
    /// revision of the last event.
    ///
    /// # Errors
    ///
    /// As [`watch`](Self::watch).
    pub async fn watch_per_range(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        self.open_watch(options, Order::PerRange, MetadataMap::new()).await
    }

    /// Like [`Client::watch_per_range`], but secrets stay encrypted. For links between clusters.
    #[doc(hidden)]
    pub async fn watch_stored(&self, options: WatchOptions) -> Result<Watch, ClientError> {
        let mut metadata = MetadataMap::new();
        metadata.insert("quorate-stored-values", 1.into());
        self.open_watch(options, Order::PerRange, metadata).await
    }

    async fn open_watch(
        &self,
        options: WatchOptions,
        order: Order,
        metadata: MetadataMap,
    ) -> Result<Watch, ClientError> {
        let positions = options.positions.iter().map(|position| {
            let wire = v1::WatchPosition {
                range: position.range.0,
                revision: position.revision.0,
                key: position.key.clone(),
            };
            (wire.range, wire)
        });
        let mut watch = Watch {
            client: self.clone(),
            positions: positions.collect(),
            options,
            metadata,
            order,
            interruption: None,
            stream: None,
            index: 0,
            generation: Generation::default(),
            channel: None,
            silence: None,
            arrivals: Arrivals::default(),
            stalls: 0,
            buffered: VecDeque::new(),
            complete: Revision::ZERO,
            reconnect: Reconnect::begin(),
        };
        if watch.options.progress_interval.is_some_and(|it| it.as_millis() > u128::from(u32::MAX)) {
            let problem = "exceeds the server's maximum";
            return Err(FieldError::new("progress_interval", problem).into());
        }
        // The first message has the positions, and no events.
        let timeout = self.timeout();
        watch.next_message(Some(timeout)).await?;
        Ok(watch)
    }
}

impl Watch {
    /// Returns the next events or progress notification, reconnecting to another endpoint if
    /// necessary. Waits indefinitely, unless [`WatchOptions::patience`] runs out.
    ///
    /// # Errors
    ///
    /// An error ends the watch; transient errors are retried. `REVISION_COLLECTED` means that the
    /// watch was disconnected for longer than history is retained.
    pub async fn next_batch(&mut self) -> Result<WatchBatch, ClientError> {
        if !self.buffered.is_empty() {
            return Ok(WatchBatch {
                events: std::mem::take(&mut self.buffered).into(),
                complete: self.complete,
                settled: Vec::new(),
                skipped: 0,
            });
        }
        let timeout = self.options.patience;
        self.next_message(timeout).await
    }

    /// Returns the next event. Only [`Watch::next_batch`] reports settled and skipped tentative
    /// events.
    ///
    /// # Errors
    ///
    /// As [`Watch::next_batch`].
    pub async fn next(&mut self) -> Result<WatchEvent, ClientError> {
        loop {
            if let Some(event) = self.buffered.pop_front() {
                return Ok(event);
            }
            let timeout = self.options.patience;
            self.buffered = self.next_message(timeout).await?.events.into();
        }
    }

    /// Converts the watch into a stream of events that ends at the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchEvent, ClientError>> + Send {
        stream::try_unfold(self, |mut watch| async move {
            let event = watch.next().await?;
            Ok(Some((event, watch)))
        })
    }

    /// Returns the positions after the last batch received, at which another watch of the same keys
    /// can resume. That watch skips any events of the batch that [`Watch::next`] has not returned
    /// yet.
    pub fn positions(&self) -> Vec<WatchPosition> {
        let position = |wire: &v1::WatchPosition| WatchPosition {
            range: RangeId(wire.range),
            revision: Revision(wire.revision),
            key: wire.key.clone(),
        };
        self.positions.values().map(position).collect()
    }

    /// Returns the last error since the previous call with which a server ended the stream, such as
    /// `NO_MAJORITY` from a node that is cut off. The watch resumes by itself; use this to report that
    /// its events may be delayed.
    pub fn take_interruption(&mut self) -> Option<ClientError> {
        self.interruption.take()
    }

    /// Receives the next message, from any endpoint.
    async fn next_message(&mut self, timeout: Option<Duration>) -> Result<WatchBatch, ClientError> {
        self.reconnect = Reconnect::begin();
        loop {
            let is_first = self.stream.is_none();
            let failure = match self.attempt(timeout).await {
                Ok(message) => return Ok(self.on_message(message, is_first)),
                Err(failure) => failure,
            };
            if !is_first && let Failure::Refused(error) = &failure {
                self.interruption = Some(ClientError::Server(error.clone()));
            }
            if !is_first && matches!(failure, Failure::Lost { timed_out: true, .. }) {
                if self.arrivals.is_within(STREAM_PROBE_DELAY * (2_u32 << self.stalls)) {
                    self.arrivals.clear();
                    (self.silence, self.reconnect.since) = (None, Instant::now());
                    continue;
                }
                self.stalls = (self.stalls + 1).min(STALLS_MAX);
            }
            (self.stream, self.channel, self.silence) = (None, None, None);
            self.reconnect.attempts += 1;
            self.reconnect.best_failure.record(&failure);
            let endpoints = &self.client.shared.endpoints;
            self.reconnect.visited.add(self.index);
            let untried = self.reconnect.visited.has_unvisited(endpoints.len());
            let pause = match &failure {
                Failure::Refused(error) if untried && is_node_local_error(error) => Duration::ZERO,
                Failure::Refused(error) if !is_transient(error) => {
                    return Err(ClientError::Server(error.clone()));
                }
                Failure::Refused(error) => error.retry_after.unwrap_or(self.reconnect.pause()),
                Failure::NotSent { .. } | Failure::Lost { .. } => self.reconnect.pause(),
            };
            if !pause.is_zero() {
                endpoints.mark_unhealthy(self.index);
                endpoints.get(self.index).connections.replace(self.generation);
            }
            if !untried {
                self.reconnect.visited = Visited::default();
                if self.reconnect.best_failure.is_node_local_error() {
                    return Err(self.final_error(failure, self.reconnect.since.elapsed()));
                }
            }
            let pause = environment::jittered(pause.min(RETRY_AFTER_MAX));
            let waited = self.reconnect.since.elapsed();
            if timeout.is_some_and(|timeout| waited + pause >= timeout) {
                return Err(self.final_error(failure, waited));
            }
            // After the first failure, try another endpoint without a pause.
            if !untried || self.reconnect.attempts > 1 {
                tokio::time::sleep(pause).await;
            }
        }
    }

    async fn attempt(&mut self, timeout: Option<Duration>) -> Result<v1::WatchResponse, Failure> {
        let remaining =
            timeout.map(|timeout| timeout.saturating_sub(self.reconnect.since.elapsed()));
        let idle_timeout = self.options.idle_timeout().saturating_mul(1_u32 << self.stalls);
        let wait_max = remaining.map_or(idle_timeout, |remaining| remaining.min(idle_timeout));
        let silent = |_| Failure::Lost {
            problem: format!("no message within {wait_max:?}"),
            timed_out: true,
        };
        let shared = self.client.shared.clone();
        let is_opening = self.stream.is_none();
        if is_opening {
            self.index = self.client.pick_any(self.reconnect.visited);
            let endpoint = shared.endpoints.get(self.index);
            self.generation = endpoint.connections.generation();
            self.channel = endpoint.connections.is_replaceable().then(|| endpoint.channel());
        }
        let silence = self.channel.as_ref().filter(|_| !is_opening).map(|channel| {
            let timeout = STREAM_PROBE_DELAY * (1_u32 << self.stalls);
            let start = || {
                let (shared, channel) = (shared.clone(), channel.clone());
                until_silent(shared, self.index, self.generation, channel, timeout).boxed().shared()
            };
            self.silence.get_or_insert_with(start).clone()
        });
        let liveness = Liveness::new(&shared, self.index, self.reconnect.visited, wait_max)
            .with_new_connections(true);
        let next = async {
            let stream = match &mut self.stream {
                Some(stream) => stream,
                None => {
                    let mut request = tonic::Request::new(self.request());
                    *request.metadata_mut() = self.metadata.clone();
                    request.extensions_mut().insert(self.arrivals.clone());
                    let endpoint = self.client.shared.endpoints.get(self.index);
                    let opened = endpoint.watch().watch(request).await;
                    let opened = opened.map_err(|status| Failure::from_status(&status))?;
                    self.stream.insert(opened.into_inner())
                }
            };
            match stream.message().await {
                Ok(Some(message)) => Ok(message),
                Ok(None) => Err(Failure::Lost {
                    problem: "the stream has ended".to_owned(),
                    timed_out: false,
                }),
                Err(status) => Err(Failure::from_status(&status)),
            }
        };
        let next = async { tokio::time::timeout(wait_max, next).await.map_err(silent)? };
        let Some(silence) = silence else {
            return if is_opening { liveness.monitor(next).await } else { next.await };
        };
        tokio::select! {
            biased;
            message = next => message,
            () = silence => Err(frozen_failure()),
        }
    }

    fn request(&self) -> v1::WatchRequest {
        let options = &self.options;
        let interval = options.progress_interval.unwrap_or_default();
        v1::WatchRequest {
            keyspace: self.client.keyspace.to_string(),
            key: options.key.clone(),
            prefix: options.prefix.clone(),
            start: options.start.clone(),
            end: options.end.clone(),
            from_revision: options.from.map_or(0, |from| from.0),
            positions: self.positions.values().cloned().collect(),
            no_puts: options.no_puts,
            no_deletes: options.no_deletes,
            previous: options.previous,
            tentative: options.tentative,
            per_range: self.order == Order::PerRange,
            progress_interval_ms: u32::try_from(interval.as_millis()).unwrap_or(u32::MAX),
        }
    }

    fn on_message(&mut self, message: v1::WatchResponse, is_first: bool) -> WatchBatch {
        self.client.shared.endpoints.mark_healthy(self.index);
        self.arrivals.clear();
        if !is_first && self.stalls > 0 {
            (self.stalls, self.silence) = (self.stalls - 1, None);
        }
        let is_self_contained = |position: &v1::WatchPosition| {
            let key = position.key.as_ref();
            key.is_some_and(|key| key.starts_with(SELF_CONTAINED_POSITION_PREFIX))
        };
        // A stream's first message covers all keys, so the positions of ended ranges are obsolete.
        if is_first
            && !message.positions.is_empty()
            && message.positions.iter().all(is_self_contained)
        {
            self.positions.clear();
        }
        for position in message.positions {
            self.positions.insert(position.range, position);
        }
        self.complete = Revision(message.complete_revision);
        WatchBatch {
            events: message.events.into_iter().map(event).collect(),
            complete: self.complete,
            settled: message.settled,
            skipped: message.tentative_skipped,
        }
    }

    fn final_error(&mut self, failure: Failure, waited: Duration) -> ClientError {
        let failure = self.reconnect.best_failure.take().unwrap_or(failure);
        if let Failure::Refused(error) = failure {
            return ClientError::Server(error);
        }
        ClientError::Lost(Box::new(LostError {
            timed_out: true,
            waited,
            is_tls_failure: failure.is_tls_failure(),
            problem: failure.problem(),
            endpoints: self.client.shared.endpoints.addresses(),
            fate: Fate { attempts: self.reconnect.attempts, ..Fate::UNTOUCHED },
        }))
    }
}

fn event(wire: v1::WatchEvent) -> WatchEvent {
    WatchEvent {
        kind: match wire.kind() {
            v1::watch_event::Kind::Delete => WatchKind::Delete,
            v1::watch_event::Kind::Put | v1::watch_event::Kind::Unspecified => WatchKind::Put,
        },
        state: match wire.state() {
            v1::watch_event::State::Tentative => WatchState::Tentative,
            v1::watch_event::State::Committed | v1::watch_event::State::Unspecified => {
                WatchState::Committed
            }
        },
        entry: wire.entry.unwrap_or_default().into(),
        siblings: wire.siblings.into_iter().map(Entry::from).collect(),
        typed: wire.typed.and_then(typed_value),
        previous: wire.previous.map(Entry::from),
        previous_omitted: wire.previous_omitted,
        range: RangeId(wire.range),
        dots: wire.dots,
    }
}
