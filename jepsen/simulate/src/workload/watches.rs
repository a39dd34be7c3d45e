//! The watch workload: some clients put and delete keys while others watch them. Watchers connect to any node
//! and resume from their last position when they switch or lose nodes. At the end, each watcher must catch up
//! with all acknowledged writes, and a new watcher at each node must receive the entire history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use quorate_gateway::WatchService;
use quorate_proto::v1::watch_event::Kind;
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use super::Client;
use crate::history::{Call, CallOutcome, Recorder};
use crate::node::EPOCH;
use crate::request::{Level, RequestResult, decode_value, encode_value};
use crate::world::World;

/// One in this many clients is a watcher.
const CLIENTS_PER_WATCHER: u64 = 4;
const PREFIX: &str = "watched-";
const DELETES_PERCENT: u64 = 25;
/// A watcher switches nodes if its watch is silent for this long.
const SILENCE_MAX: Duration = Duration::from_secs(2);
const PROGRESS_MILLIS: u32 = 300;
/// Maximum time after healing for a watcher to receive all acknowledged writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// Margin before the run's start. No clock is skewed enough to assign an earlier revision.
const START_MARGIN_MICROS: u64 = 10_000_000;
/// The first ID of the watchers that start after the workload has ended.
const FIRST_LATE_WATCHER: i64 = 1_000;

/// State shared by all clients of the watch workload.
#[derive(Default)]
pub(super) struct Watches {
    /// The highest revision that was acknowledged.
    acknowledged: AtomicU64,
    /// The watchers whose clients have stopped.
    watchers: Mutex<Vec<Watcher>>,
}

/// A watcher, which keeps its position across connections.
pub(super) struct Watcher {
    number: i64,
    /// The first revision to deliver, or 0 to start from the present.
    from: u64,
    positions: BTreeMap<u64, v1::WatchPosition>,
    complete: u64,
    /// The last revision received: by range for a per-range watcher, or else under `None`.
    last_revisions: BTreeMap<Option<u64>, u64>,
    /// The watch was rejected with a permanent error.
    is_rejected: bool,
}

impl Watcher {
    fn new(number: i64, from: u64) -> Watcher {
        Watcher {
            number,
            from,
            positions: BTreeMap::new(),
            complete: 0,
            last_revisions: BTreeMap::new(),
            is_rejected: false,
        }
    }
}

/// Formats an event for the history. Its key takes the place of its range, which changes with each split.
fn event_json(event: &v1::WatchEvent) -> Json {
    let entry = event.entry.clone().unwrap_or_default();
    let key = entry.key.strip_prefix(PREFIX.as_bytes()).map(decode_value);
    let value = (event.kind() == Kind::Put).then(|| decode_value(&entry.value));
    json!([key, entry.revision, key, value])
}

pub(crate) fn watched_key(key: i64) -> Bytes {
    Bytes::from(format!("{PREFIX}{key}"))
}

impl Watcher {
    fn request(&self, keyspace: &str) -> v1::WatchRequest {
        v1::WatchRequest {
            keyspace: keyspace.to_owned(),
            prefix: Bytes::from_static(PREFIX.as_bytes()),
            from_revision: self.from,
            positions: self.positions.values().cloned().collect(),
            progress_interval_ms: PROGRESS_MILLIS,
            per_range: self.is_per_range(),
            ..v1::WatchRequest::default()
        }
    }

    fn is_per_range(&self) -> bool {
        self.number % 3 == 1
    }

    /// Checks the order of events across keys, also after a reconnect.
    fn check_order(&mut self, world: &World, events: &[v1::WatchEvent]) {
        // The parts of a merged range catch up one after another.
        if self.is_per_range() && world.plan.splits_ranges() {
            return;
        }
        for event in events {
            let range = self.is_per_range().then_some(event.range);
            let revision = event.entry.as_ref().map_or(0, |entry| entry.revision);
            let last = self.last_revisions.insert(range, revision).unwrap_or(0);
            if revision < last {
                let number = self.number;
                world.report_violation(format!(
                    "watcher {number} received revision {revision} after {last}"
                ));
            }
        }
    }

    fn apply_response(&mut self, message: v1::WatchResponse) -> Vec<Json> {
        for position in message.positions {
            self.positions.insert(position.range, position);
        }
        self.complete = message.complete_revision;
        message.events.iter().map(event_json).collect()
    }

    fn has_started(&self) -> bool {
        !self.positions.is_empty()
    }

    /// Watches through one node until the stream ends or `is_over` returns true, and records the events.
    async fn follow(
        &mut self,
        world: &World,
        recorder: &Recorder,
        client: u64,
        at: usize,
        mut is_over: impl FnMut(&Watcher) -> bool,
    ) {
        let Some(mut process) = world.process(at) else {
            return;
        };
        let started = self.has_started();
        let from = if self.from == 0 { "now" } else { "beginning" };
        let begin = Call::keyless(
            client,
            "watch",
            json!({"watcher": self.number, "from": from}),
        );
        if !started {
            recorder.begin(&begin);
        }
        let service = WatchService::new(process.gateway.watches().clone());
        let request = tonic::Request::new(self.request(recorder.workload().keyspace()));
        let opening = tokio::select! {
            biased;
            _ = process.alive.changed() => None,
            opened = service.watch(request) => Some(opened),
        };
        let mut messages = match opening {
            Some(Ok(opened)) => opened.into_inner(),
            Some(Err(status)) => {
                self.on_error(world, &status);
                return self.fail_if_not_started(recorder, &begin, started);
            }
            None => return self.fail_if_not_started(recorder, &begin, started),
        };
        loop {
            let message = tokio::select! {
                biased;
                _ = process.alive.changed() => break,
                message = tokio::time::timeout(SILENCE_MAX, messages.next()) => message,
            };
            match message {
                Ok(Some(Ok(message))) => {
                    let had_started = self.has_started();
                    self.check_order(world, &message.events);
                    let output = self.apply_response(message);
                    if !had_started && self.has_started() {
                        recorder.end(&begin, CallOutcome::Ok, &begin.value);
                    }
                    if !output.is_empty() {
                        let events =
                            Call::keyless(client, "events", json!({"watcher": self.number}));
                        recorder.begin(&events);
                        let output = json!({"watcher": self.number, "events": output});
                        recorder.end(&events, CallOutcome::Ok, &output);
                    }
                }
                Ok(Some(Err(status))) => {
                    self.on_error(world, &status);
                    break;
                }
                Ok(None) | Err(_) => break,
            }
            if is_over(self) {
                break;
            }
        }
        self.fail_if_not_started(recorder, &begin, started || self.has_started());
    }

    /// Records the `watch` call as failed if the watch never started.
    fn fail_if_not_started(&self, recorder: &Recorder, begin: &Call, has_started: bool) {
        if !has_started {
            recorder.end(begin, CallOutcome::Fail, &begin.value);
        }
    }

    fn on_error(&mut self, world: &World, status: &tonic::Status) {
        let transient = [
            tonic::Code::Unavailable,
            tonic::Code::DeadlineExceeded,
            tonic::Code::ResourceExhausted,
        ];
        if !transient.contains(&status.code()) {
            let number = self.number;
            self.is_rejected = true;
            world.report_violation(format!("watcher {number} was rejected: {status}"));
        }
    }
}

impl Client {
    /// Whether this client is a watcher.
    pub(super) fn is_watcher(&self) -> bool {
        self.number % CLIENTS_PER_WATCHER == 1
    }

    /// Watches until `stop` is set.
    pub(super) async fn watch(mut self, stop: Arc<AtomicBool>) {
        let mut watcher = Watcher::new(self.number as i64, 0);
        while !stop.load(Ordering::Relaxed) && !watcher.is_rejected {
            let at = self.node();
            // Number of messages to receive before switching to another node.
            let mut left = if self.rng.percent(30) {
                self.rng.below(20)
            } else {
                u64::MAX
            };
            let is_over = |_: &Watcher| {
                left = left.saturating_sub(1);
                left == 0 || stop.load(Ordering::Relaxed)
            };
            let (world, recorder) = (&*self.world, &self.recorder);
            watcher
                .follow(world, recorder, self.number, at, is_over)
                .await;
            let pause = self.rng.below(100);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
        self.keys.watches.watchers.lock().push(watcher);
    }

    /// Puts or deletes one of the watched keys.
    pub(super) async fn change(&mut self, key: i64) {
        let (at, timeout) = (self.node(), self.random_timeout());
        let keyspace = self.recorder.workload().keyspace().to_owned();
        let consistency = Level::Linearizable.to_proto();
        let request_id = Some(self.next_request_id(at));
        if self.rng.percent(DELETES_PERCENT) {
            let call = self.call("delete", key, Json::Null);
            let request = Request::Delete(v1::DeleteRequest {
                keyspace,
                key: watched_key(key),
                consistency,
                request_id,
                ..v1::DeleteRequest::default()
            });
            let result = self.world.send(at, timeout, request).await;
            let (end, output) = match result {
                RequestResult::Done(Response::Delete(deleted)) => {
                    self.acknowledge(deleted.revision);
                    let revision = (deleted.deleted > 0).then_some(deleted.revision);
                    (CallOutcome::Ok, json!({"revision": revision}))
                }
                RequestResult::Rejected => (CallOutcome::Fail, Json::Null),
                RequestResult::Done(_) | RequestResult::Unknown => {
                    (CallOutcome::Unknown, Json::Null)
                }
            };
            return self.end(&call, end, &output);
        }
        let value = self.keys.value();
        let call = self.call("put", key, json!(value));
        let request = Request::Put(v1::PutRequest {
            keyspace,
            key: watched_key(key),
            value: encode_value(value),
            consistency,
            request_id,
            ..v1::PutRequest::default()
        });
        let result = self.world.send(at, timeout, request).await;
        let (end, output) = match result {
            RequestResult::Done(Response::Put(put)) => {
                self.acknowledge(put.revision);
                (
                    CallOutcome::Ok,
                    json!({"value": value, "revision": put.revision}),
                )
            }
            RequestResult::Rejected => (CallOutcome::Fail, json!(value)),
            RequestResult::Done(_) | RequestResult::Unknown => (CallOutcome::Unknown, json!(value)),
        };
        self.end(&call, end, &output);
    }

    /// Call this before recording the write, so that no revision in the history exceeds `acknowledged`.
    fn acknowledge(&self, revision: u64) {
        let acknowledged = &self.keys.watches.acknowledged;
        acknowledged.fetch_max(revision, Ordering::Relaxed);
    }
}

impl Watches {
    /// Checks that every watcher receives all acknowledged writes, and that a new watcher at each node
    /// receives the entire history.
    pub(super) async fn finish(&self, world: &World, recorder: &Recorder, first: u64) {
        let target_revision = self.acknowledged.load(Ordering::Relaxed);
        let mut watchers = std::mem::take(&mut *self.watchers.lock());
        let from = EPOCH.0 - START_MARGIN_MICROS;
        let late = world.healthy_nodes();
        let late = late.map(|at| Watcher::new(FIRST_LATE_WATCHER + at as i64, from));
        watchers.extend(late);
        for (index, mut watcher) in watchers.into_iter().enumerate() {
            let client = first + index as u64;
            let deadline = Instant::now() + CATCH_UP_TIMEOUT;
            let healthy: Vec<usize> = world.healthy_nodes().collect();
            let mut turn = index;
            while watcher.complete < target_revision || !watcher.has_started() {
                if Instant::now() >= deadline || watcher.is_rejected {
                    let Watcher {
                        number, complete, ..
                    } = watcher;
                    world.report_violation(format!(
                        "watcher {number} is stuck at {complete}, expected {target_revision}"
                    ));
                    break;
                }
                let is_over = |watcher: &Watcher| watcher.complete >= target_revision;
                watcher
                    .follow(
                        world,
                        recorder,
                        client,
                        healthy[turn % healthy.len()],
                        is_over,
                    )
                    .await;
                turn += 1;
            }
            let last = Call::keyless(client, "last-events", json!({"watcher": watcher.number}));
            recorder.begin(&last);
            let none: [Json; 0] = [];
            let output = json!({"watcher": watcher.number, "events": none});
            recorder.end(&last, CallOutcome::Ok, &output);
        }
    }
}
