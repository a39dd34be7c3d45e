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
use crate::caller::{Ask, Caller, Told, number, problem};

const STRAYS_PERCENT: usize = 15;
/// One in this many callers is a watcher.
const CALLERS_PER_WATCHER: usize = 4;
const PREFIX: &str = "key/";
const KEYS_AT_ONCE: u64 = 12;
const CALLS_EACH: u64 = 1000;
const DELETES_PERCENT: usize = 25;
/// The percentage of a watcher's steps that close and resume its watch.
const AGAIN_PERCENT: usize = 4;
/// How long a watcher waits for events in one step.
const STEP_MAX: Duration = Duration::from_millis(60);
/// Maximum time after recovery for a watcher to receive all acknowledged writes.
const LAST_MAX: Duration = Duration::from_secs(30);
/// The interval between a watch's progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The first ID of the watchers that start after the load has ended.
const LATE_FIRST: usize = 1_000_000;
/// Maximum batches buffered for a watcher. Further ones wait on the server.
const BATCHES_MAX: usize = 64;

/// The `watch` workload.
pub(super) struct Watch {
    remembers: bool,
    by_key: bool,
    keys: Keys,
    /// The revision of the write that precedes the first call.
    first: AtomicU64,
    /// The highest revision that was acknowledged.
    acknowledged: AtomicU64,
    watchers: Mutex<BTreeMap<usize, Watcher>>,
    breaches: Mutex<Vec<String>>,
}

/// A watcher, which has the same number as its caller.
struct Watcher {
    number: usize,
    client: Client,
    /// The revision to start from; `None` starts from the present.
    from: Option<Revision>,
    has_begun: bool,
    /// The active watch; `None` if it must be started or resumed.
    following: Option<Following>,
    positions: Vec<WatchPosition>,
    complete: Revision,
}

/// An active watch and the task that reads it.
struct Following {
    batches: mpsc::Receiver<Batch>,
    reading: JoinHandle<()>,
}

type Batch = Result<(WatchBatch, Vec<WatchPosition>), ClientError>;

impl Drop for Following {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

impl Following {
    async fn begin(client: &Client, options: WatchOptions) -> Result<Following, ClientError> {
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
        Ok(Following { batches, reading })
    }
}

impl Watcher {
    fn new(number: usize, client: Client, from: Option<Revision>) -> Self {
        Self {
            number,
            client,
            from,
            has_begun: false,
            following: None,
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
        self.following = Some(Following::begin(&self.client, options).await?);
        Ok(())
    }

    /// Returns the events of the next batch, if one arrives before `until`.
    async fn take(&mut self, until: Instant) -> Option<Result<Vec<WatchEvent>, ClientError>> {
        let batches = &mut self.following.as_mut()?.batches;
        let batch = tokio::time::timeout_at(until.into(), batches.recv()).await;
        match batch.ok()?? {
            Ok((batch, positions)) => {
                self.positions = positions;
                self.complete = batch.complete;
                Some(Ok(batch.events))
            }
            Err(error) => {
                self.following = None;
                Some(Err(error))
            }
        }
    }
}

impl Watch {
    /// Set `by_key` if ranges split or merge during the run.
    pub(super) fn new(remembers: bool, by_key: bool) -> Self {
        Self {
            remembers,
            by_key,
            keys: Keys::new(KEYS_AT_ONCE, CALLS_EACH),
            first: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
            watchers: Mutex::default(),
            breaches: Mutex::default(),
        }
    }

    /// Formats an event for the history. Events are ordered within a range. If ranges split and merge,
    /// they are ordered only per key, so the key is recorded in place of the range.
    fn shown(&self, event: &WatchEvent) -> Json {
        let key = event.entry.key.strip_prefix(PREFIX.as_bytes()).map(number);
        let value = (event.kind == WatchKind::Put).then(|| number(&event.entry.value));
        let place = if self.by_key {
            json!(key)
        } else {
            json!(event.range.0)
        };
        json!([place, event.entry.revision.0, key, value])
    }

    async fn write(&self, caller: &mut Caller) {
        let client = caller.client(STRAYS_PERCENT);
        let key = self.keys.key(&mut caller.random);
        if caller.random.percent(DELETES_PERCENT) {
            let ask = Ask {
                f: "delete",
                key: Some(key),
                value: Json::Null,
            };
            let delete = caller.call(ask, async {
                let deleted = client.delete(name(key)).await?;
                let revision = (deleted.deleted > 0).then_some(deleted.revision);
                self.acknowledge(deleted.revision);
                let revision = revision.map(|revision| revision.0);
                Ok(Told::Done(json!({"revision": revision}), ()))
            });
            delete.await;
            return;
        }
        let value = self.keys.value();
        let ask = Ask {
            f: "put",
            key: Some(key),
            value: json!(value),
        };
        let put = caller.call(ask, async {
            let written = client.put(name(key), value.to_string()).await?;
            self.acknowledge(written.revision);
            let told = json!({"value": value, "revision": written.revision.0});
            Ok(Told::Done(told, ()))
        });
        put.await;
    }

    /// Call this before recording the write, so that the history never has a higher acknowledged revision.
    fn acknowledge(&self, revision: Revision) {
        self.acknowledged.fetch_max(revision.0, Ordering::SeqCst);
    }

    fn breach(&self, what: String) {
        let mut breaches = self.breaches.lock().expect("lock is not poisoned");
        breaches.push(what);
    }

    fn lend(&self, number: usize) -> Option<Watcher> {
        let mut watchers = self.watchers.lock().expect("lock is not poisoned");
        watchers.remove(&number)
    }

    fn lend_any(&self) -> Option<Watcher> {
        let mut watchers = self.watchers.lock().expect("lock is not poisoned");
        watchers.pop_first().map(|(_, watcher)| watcher)
    }

    fn give_back(&self, watcher: Watcher) {
        let mut watchers = self.watchers.lock().expect("lock is not poisoned");
        watchers.insert(watcher.number, watcher);
    }

    /// Starts or resumes a watch. Returns whether it is active.
    async fn begin(&self, caller: &mut Caller, watcher: &mut Watcher) -> bool {
        if watcher.following.is_some() {
            return true;
        }
        if watcher.has_begun {
            let positions = if self.remembers {
                watcher.positions.clone()
            } else {
                Vec::new()
            };
            return match watcher.begin(positions).await {
                Ok(()) => true,
                // The next step tries again.
                Err(error) if error.is_retryable() => false,
                Err(error) => {
                    let what = problem(&error);
                    self.breach(format!("failed to resume a watch: {what}"));
                    false
                }
            };
        }
        let from = match watcher.from {
            Some(_) => "beginning",
            None => "now",
        };
        let ask = Ask {
            f: "watch",
            key: None,
            value: json!({"watcher": watcher.number, "from": from}),
        };
        let told = ask.value.clone();
        let begin = caller.call(ask, async {
            watcher.begin(Vec::new()).await?;
            Ok(Told::Done(told, ()))
        });
        watcher.has_begun = begin.await.is_some();
        watcher.has_begun
    }

    /// Records the events that a watcher receives in one step.
    async fn events(&self, caller: &mut Caller, watcher: &mut Watcher) {
        let ask = asked("events", watcher.number);
        let until = Instant::now() + STEP_MAX;
        let mut error = None;
        caller
            .call(ask, async {
                let mut told = Vec::new();
                while told.is_empty() {
                    match watcher.take(until).await {
                        Some(Ok(events)) => {
                            told.extend(events.iter().map(|event| self.shown(event)))
                        }
                        Some(Err(failed)) => error = Some(failed),
                        None => break,
                    }
                }
                Ok(Told::Done(
                    json!({"watcher": watcher.number, "events": told}),
                    (),
                ))
            })
            .await;
        if let Some(error) = error {
            self.breach(format!("a watch ended unexpectedly: {}", problem(&error)));
        }
    }

    /// Records a watcher's events until it has caught up with all acknowledged writes.
    async fn last_events(&self, caller: &mut Caller, watcher: &mut Watcher) {
        let until = Instant::now() + LAST_MAX;
        while !self.begin(caller, watcher).await && Instant::now() < until {
            tokio::time::sleep(STEP_MAX).await;
        }
        let ask = asked("last-events", watcher.number);
        let mut late = None;
        caller
            .call(ask, async {
                // This covers every write whose acknowledgement precedes this call in the history.
                let goal = Revision(self.acknowledged.load(Ordering::SeqCst));
                let mut told = VecDeque::new();
                while watcher.complete < goal && late.is_none() {
                    match watcher.take(until).await {
                        Some(Ok(events)) => {
                            told.extend(events.iter().map(|event| self.shown(event)))
                        }
                        Some(Err(error)) => late = Some(problem(&error)),
                        None => late = Some(format!("timed out after {LAST_MAX:?}")),
                    }
                }
                Ok(Told::Done(
                    json!({"watcher": watcher.number, "events": told}),
                    (),
                ))
            })
            .await;
        if let Some(why) = late {
            let (number, complete) = (watcher.number, watcher.complete);
            let what = "is stuck at revision";
            self.breach(format!("watcher {number} {what} {complete}: {why}"));
        }
    }
}

fn asked(f: &str, watcher: usize) -> Ask<'_> {
    Ask {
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
        let lent = self.lend(caller.number);
        let mut watcher =
            lent.unwrap_or_else(|| Watcher::new(caller.number, caller.roaming_client(), None));
        if caller.random.percent(AGAIN_PERCENT) {
            watcher.following = None;
        }
        if self.begin(caller, &mut watcher).await {
            self.events(caller, &mut watcher).await;
        }
        self.give_back(watcher);
    }

    async fn finish(&self, caller: &mut Caller) {
        // Write once more, so that there is a revision after all earlier writes.
        self.write(caller).await;
        let first = Some(Revision(self.first.load(Ordering::SeqCst)));
        let mut late = Watcher::new(LATE_FIRST + caller.number, caller.roaming_client(), first);
        self.last_events(caller, &mut late).await;
        while let Some(mut watcher) = self.lend_any() {
            self.last_events(caller, &mut watcher).await;
        }
    }

    fn breaches(&self) -> Vec<String> {
        let breaches = self.breaches.lock().expect("lock is not poisoned");
        breaches.clone()
    }

    fn model(&self) -> (Model, Options) {
        (Model::Watch, Options::default())
    }
}
