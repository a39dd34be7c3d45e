//! Some callers put and delete keys while others watch them. Watches survive gateway failures through
//! the client library's failover, and are also closed and resumed from their positions. At the end,
//! every watcher must catch up with all acknowledged writes, and a new watcher at each node replays the
//! full history.
//!
//! In the negative control, watchers resume from the present instead.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use quorate_client::{
    Client, ClientError, WatchBatch, WatchEvent, WatchKind, WatchOptions, WatchPosition,
};
use quorate_jepsen::{Model, Options};
use quorate_types::Revision;
use serde_json::{Value as Json, json};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::Workload;
use super::keys::{Keys, name};
use crate::caller::{Caller, Invocation, Response, number, problem};

const RANDOM_NODE_PERCENT: usize = 15;
/// One in this many callers is a watcher.
const CALLERS_PER_WATCHER: usize = 4;
const PREFIX: &str = "key/";
const ACTIVE_KEYS: u64 = 12;
const CALLS_PER_KEY: u64 = 1000;
const DELETES_PERCENT: usize = 25;
/// The percentage of a watcher's steps that close and resume its watch.
const RESUME_PERCENT: usize = 4;
/// How long a watcher waits for events in one step.
const STEP_TIMEOUT: Duration = Duration::from_millis(60);
/// Maximum time after recovery for a watcher to receive all acknowledged writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between a watch's progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The first ID of the watchers that start after the load has ended.
const FIRST_LATE_WATCHER: usize = 1_000_000;
/// Maximum batches buffered for a watcher. Further ones wait on the server.
const BATCHES_MAX: usize = 64;

/// The `watch` workload.
pub(super) struct Watch {
    resumes_from_positions: bool,
    by_key: bool,
    keys: Keys,
    /// The revision of the write that precedes the first call.
    first: AtomicU64,
    /// The highest revision that was acknowledged.
    acknowledged: AtomicU64,
    watchers: Mutex<BTreeMap<usize, Watcher>>,
    violations: Mutex<Vec<String>>,
}

/// A watcher, which has the same number as its caller.
struct Watcher {
    number: usize,
    client: Client,
    /// The revision to start from; `None` starts from the present.
    from: Option<Revision>,
    has_started: bool,
    /// The active watch; `None` if it must be started or resumed.
    active: Option<ActiveWatch>,
    positions: Vec<WatchPosition>,
    complete: Revision,
}

/// An active watch and the task that reads it.
struct ActiveWatch {
    batches: mpsc::Receiver<Batch>,
    reading: JoinHandle<()>,
}

type Batch = Result<(WatchBatch, Vec<WatchPosition>), ClientError>;

impl Drop for ActiveWatch {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

impl ActiveWatch {
    async fn begin(client: &Client, options: WatchOptions) -> Result<ActiveWatch, ClientError> {
        let mut watch = client.watch(options).await?;
        let (sender, batches) = mpsc::channel(BATCHES_MAX);
        let reading = tokio::spawn(async move {
            loop {
                let batch = watch.next_batch().await;
                let is_over = batch.is_err();
                let batch = batch.map(|batch| (batch, watch.positions()));
                if sender.send(batch).await.is_err() || is_over {
                    return;
                }
            }
        });
        Ok(ActiveWatch { batches, reading })
    }
}

impl Watcher {
    fn new(number: usize, client: Client, from: Option<Revision>) -> Self {
        Self {
            number,
            client,
            from,
            has_started: false,
            active: None,
            positions: Vec::new(),
            complete: Revision::ZERO,
        }
    }

    async fn begin(&mut self, positions: Vec<WatchPosition>) -> Result<(), ClientError> {
        let options = WatchOptions {
            from: self.from,
            positions,
            progress_interval: Some(PROGRESS_INTERVAL),
            ..WatchOptions::prefix(PREFIX)
        };
        self.active = Some(ActiveWatch::begin(&self.client, options).await?);
        Ok(())
    }

    /// Returns the events of the next batch, if one arrives before `until`.
    async fn next_events(
        &mut self,
        until: Instant,
    ) -> Option<Result<Vec<WatchEvent>, ClientError>> {
        let batches = &mut self.active.as_mut()?.batches;
        let batch = tokio::time::timeout_at(until.into(), batches.recv()).await;
        match batch.ok()?? {
            Ok((batch, positions)) => {
                self.positions = positions;
                self.complete = batch.complete;
                Some(Ok(batch.events))
            }
            Err(error) => {
                self.active = None;
                Some(Err(error))
            }
        }
    }
}

impl Watch {
    /// Set `by_key` if ranges split or merge during the run.
    pub(super) fn new(resumes_from_positions: bool, by_key: bool) -> Self {
        Self {
            resumes_from_positions,
            by_key,
            keys: Keys::new(ACTIVE_KEYS, CALLS_PER_KEY),
            first: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            watchers: Mutex::default(),
            violations: Mutex::default(),
        }
    }

    /// Formats an event for the history. Events are ordered within a range. If ranges split and merge,
    /// they are ordered only per key, so the key is recorded in place of the range.
    fn event_json(&self, event: &WatchEvent) -> Json {
        let key = event.entry.key.strip_prefix(PREFIX.as_bytes()).map(number);
        let value = (event.kind == WatchKind::Put).then(|| number(&event.entry.value));
        let order_key = if self.by_key {
            json!(key)
        } else {
            json!(event.range.0)
        };
        json!([order_key, event.entry.revision.0, key, value])
    }

    async fn write(&self, caller: &mut Caller) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let key = self.keys.key(&mut caller.random);
        if caller.random.percent(DELETES_PERCENT) {
            let invocation = Invocation {
                f: "delete",
                key: Some(key),
                value: Json::Null,
            };
            let delete = caller.call(invocation, async {
                let deleted = client.delete(name(key)).await?;
                let revision = (deleted.deleted > 0).then_some(deleted.revision);
                self.acknowledge(deleted.revision);
                let revision = revision.map(|revision| revision.0);
                Ok(Response::Done(json!({"revision": revision}), ()))
            });
            delete.await;
            return;
        }
        let value = self.keys.value();
        let invocation = Invocation {
            f: "put",
            key: Some(key),
            value: json!(value),
        };
        let put = caller.call(invocation, async {
            let written = client.put(name(key), value.to_string()).await?;
            self.acknowledge(written.revision);
            let recorded = json!({"value": value, "revision": written.revision.0});
            Ok(Response::Done(recorded, ()))
        });
        put.await;
    }

    /// Call this before recording the write, so that the history never has a higher acknowledged revision.
    fn acknowledge(&self, revision: Revision) {
        self.acknowledged.fetch_max(revision.0, Ordering::SeqCst);
    }

    fn report_violation(&self, message: String) {
        let mut breaches = self.violations.lock().expect("lock is not poisoned");
        breaches.push(message);
    }

    fn take_watcher(&self, number: usize) -> Option<Watcher> {
        let mut watchers = self.watchers.lock().expect("lock is not poisoned");
        watchers.remove(&number)
    }

    fn take_any_watcher(&self) -> Option<Watcher> {
        let mut watchers = self.watchers.lock().expect("lock is not poisoned");
        watchers.pop_first().map(|(_, watcher)| watcher)
    }

    fn return_watcher(&self, watcher: Watcher) {
        let mut watchers = self.watchers.lock().expect("lock is not poisoned");
        watchers.insert(watcher.number, watcher);
    }

    /// Starts or resumes a watch. Returns whether it is active.
    async fn begin(&self, caller: &mut Caller, watcher: &mut Watcher) -> bool {
        if watcher.active.is_some() {
            return true;
        }
        if watcher.has_started {
            let positions = if self.resumes_from_positions {
                watcher.positions.clone()
            } else {
                Vec::new()
            };
            return match watcher.begin(positions).await {
                Ok(()) => true,
                // The next step tries again.
                Err(error) if error.is_retryable() => false,
                Err(error) => {
                    let message = problem(&error);
                    self.report_violation(format!("failed to resume a watch: {message}"));
                    false
                }
            };
        }
        let from = match watcher.from {
            Some(_) => "beginning",
            None => "now",
        };
        let invocation = Invocation {
            f: "watch",
            key: None,
            value: json!({"watcher": watcher.number, "from": from}),
        };
        let recorded = invocation.value.clone();
        let begin = caller.call(invocation, async {
            watcher.begin(Vec::new()).await?;
            Ok(Response::Done(recorded, ()))
        });
        watcher.has_started = begin.await.is_some();
        watcher.has_started
    }

    /// Records the events that a watcher receives in one step.
    async fn events(&self, caller: &mut Caller, watcher: &mut Watcher) {
        let invocation = watcher_invocation("events", watcher.number);
        let until = Instant::now() + STEP_TIMEOUT;
        let mut error = None;
        caller
            .call(invocation, async {
                let mut recorded = Vec::new();
                while recorded.is_empty() {
                    match watcher.next_events(until).await {
                        Some(Ok(events)) => {
                            recorded.extend(events.iter().map(|event| self.event_json(event)))
                        }
                        Some(Err(failed)) => error = Some(failed),
                        None => break,
                    }
                }
                Ok(Response::Done(
                    json!({"watcher": watcher.number, "events": recorded}),
                    (),
                ))
            })
            .await;
        if let Some(error) = error {
            self.report_violation(format!("a watch ended unexpectedly: {}", problem(&error)));
        }
    }

    /// Records a watcher's events until it has caught up with all acknowledged writes.
    async fn last_events(&self, caller: &mut Caller, watcher: &mut Watcher) {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        while !self.begin(caller, watcher).await && Instant::now() < until {
            tokio::time::sleep(STEP_TIMEOUT).await;
        }
        let invocation = watcher_invocation("last-events", watcher.number);
        let mut failure = None;
        caller
            .call(invocation, async {
                // This covers every write whose acknowledgement precedes this call in the history.
                let goal = Revision(self.acknowledged.load(Ordering::SeqCst));
                let mut recorded = VecDeque::new();
                while watcher.complete < goal && failure.is_none() {
                    match watcher.next_events(until).await {
                        Some(Ok(events)) => {
                            recorded.extend(events.iter().map(|event| self.event_json(event)))
                        }
                        Some(Err(error)) => failure = Some(problem(&error)),
                        None => failure = Some(format!("timed out after {CATCH_UP_TIMEOUT:?}")),
                    }
                }
                Ok(Response::Done(
                    json!({"watcher": watcher.number, "events": recorded}),
                    (),
                ))
            })
            .await;
        if let Some(reason) = failure {
            let (number, complete) = (watcher.number, watcher.complete);
            let message = "is stuck at revision";
            self.report_violation(format!("watcher {number} {message} {complete}: {reason}"));
        }
    }
}

fn watcher_invocation(f: &str, watcher: usize) -> Invocation<'_> {
    Invocation {
        f,
        key: None,
        value: json!({"watcher": watcher}),
    }
}

#[async_trait]
impl Workload for Watch {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        let first = client.put("first", "").await?.revision;
        self.first.store(first.0, Ordering::SeqCst);
        Ok(())
    }

    async fn step(&self, caller: &mut Caller) {
        if caller.number % CALLERS_PER_WATCHER != 1 {
            return self.write(caller).await;
        }
        let existing = self.take_watcher(caller.number);
        let mut watcher =
            existing.unwrap_or_else(|| Watcher::new(caller.number, caller.failover_client(), None));
        if caller.random.percent(RESUME_PERCENT) {
            watcher.active = None;
        }
        if self.begin(caller, &mut watcher).await {
            self.events(caller, &mut watcher).await;
        }
        self.return_watcher(watcher);
    }

    async fn finish(&self, caller: &mut Caller) {
        // Write once more, so that there is a revision after all earlier writes.
        self.write(caller).await;
        let first = Some(Revision(self.first.load(Ordering::SeqCst)));
        let mut late = Watcher::new(
            FIRST_LATE_WATCHER + caller.number,
            caller.failover_client(),
            first,
        );
        self.last_events(caller, &mut late).await;
        while let Some(mut watcher) = self.take_any_watcher() {
            self.last_events(caller, &mut watcher).await;
        }
    }

    fn breaches(&self) -> Vec<String> {
        let breaches = self.violations.lock().expect("lock is not poisoned");
        breaches.clone()
    }

    fn model(&self) -> (Model, Options) {
        (Model::Watch, Options::default())
    }
}
