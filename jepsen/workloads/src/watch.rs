//! Some callers put and delete keys while others watch them. Watches survive gateway failures through
//! the client library's failover, and are also closed and resumed from their positions. At the end,
//! every watcher must catch up with all acknowledged writes, and a new watcher at each node replays the
//! full history. A watcher whose position has left the history is replaced by one that starts from the present.
//!
//! In the negative control, watchers resume from the present instead.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use quorate_client::{
    Client, ClientError, WatchBatch, WatchEvent, WatchKind, WatchOptions, WatchPosition,
};
use quorate_jepsen::{Model, Options};
use quorate_types::limits::HISTORY_DEFAULT;
use quorate_types::{RangeId, Reason, Revision};
use serde_json::{Value as Json, json};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use crate::{Caller, Keys, Response, Workload, number, problem};

const RANDOM_NODE_PERCENT: usize = 15;
/// One in this many callers is a watcher.
const CALLERS_PER_WATCHER: usize = 4;
const PREFIX: &str = "watched-";
const DELETES_PERCENT: usize = 25;
/// The percentage of a watcher's steps that close and resume its watch.
const RESUME_PERCENT: usize = 4;
/// How long a watcher waits for events in one step.
const STEP_TIMEOUT: Duration = Duration::from_millis(60);
/// Maximum time after recovery for a watcher to receive all acknowledged writes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between a watch's progress notifications.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);
/// The first ID of the watchers that start after the load has ended.
const FIRST_LATE_WATCHER: usize = 1_000_000;
/// Added to the ID of a watcher that is replaced.
const REPLACEMENT_STRIDE: usize = 3_000_000_000;
/// Wrong clocks can make a position seem this much older than it is.
const CLOCK_ERROR_MAX: Duration = Duration::from_secs(70);
/// Maximum batches buffered for a watcher. Further ones wait on the server.
const BATCHES_MAX: usize = 64;

/// The name of a watched key in the store.
pub fn watched_key(key: i64) -> String {
    format!("{PREFIX}{key}")
}

/// How watchers resume, and which order they expect.
#[derive(Clone, Copy, Debug)]
pub struct WatchSettings {
    /// False in the negative control.
    pub resumes_from_positions: bool,
    /// The history has each event's key in place of its range. Set it if ranges may split or merge.
    pub by_key: bool,
    /// Per-range watchers check the order within a range. The parts of a merged range catch up one after another.
    pub checks_range_order: bool,
    /// Other watchers check the order across ranges.
    pub checks_total_order: bool,
}

/// The `watch` workload.
pub struct Watch {
    keys: Keys,
    settings: WatchSettings,
    /// The revision of the write that precedes the first call.
    first: AtomicU64,
    /// When that write was acknowledged.
    prepared_at: OnceLock<Instant>,
    /// The highest revision that was acknowledged.
    acknowledged: AtomicU64,
    /// The watchers between their steps.
    watchers: Mutex<BTreeMap<usize, Watcher>>,
}

/// A watcher, which has the same number as its caller.
struct Watcher {
    number: usize,
    client: Client,
    /// The revision to start from; `None` starts from the present.
    from: Option<Revision>,
    /// The active watch; `None` if it must be started or resumed.
    active: Option<ActiveWatch>,
    /// Empty until the watch has started.
    positions: Vec<WatchPosition>,
    complete: Revision,
    /// The last revision received: by range for a per-range watcher, or else under `None`.
    last_revisions: BTreeMap<Option<RangeId>, Revision>,
}

/// An active watch and the task that reads it.
struct ActiveWatch {
    batches: mpsc::Receiver<Result<(WatchBatch, Vec<WatchPosition>), ClientError>>,
    reading: JoinHandle<()>,
}

impl Drop for ActiveWatch {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

impl Watcher {
    fn new(number: usize, client: Client, from: Option<Revision>) -> Self {
        Self {
            number,
            client,
            from,
            active: None,
            positions: Vec::new(),
            complete: Revision::ZERO,
            last_revisions: BTreeMap::new(),
        }
    }

    fn is_per_range(&self) -> bool {
        self.number % 3 == 1
    }

    async fn open(&mut self, uses_positions: bool) -> Result<(), ClientError> {
        let options = WatchOptions {
            from: self.from,
            positions: Vec::from_iter(self.positions.iter().filter(|_| uses_positions).cloned()),
            progress_interval: Some(PROGRESS_INTERVAL),
            ..WatchOptions::prefix(PREFIX)
        };
        let mut watch = if self.is_per_range() {
            self.client.watch_per_range(options).await?
        } else {
            self.client.watch(options).await?
        };
        self.positions = watch.positions();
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
        self.active = Some(ActiveWatch { batches, reading });
        Ok(())
    }

    /// Returns the events of the next batch, if one arrives before `until`.
    async fn next_events(
        &mut self,
        until: Instant,
    ) -> Option<Result<Vec<WatchEvent>, ClientError>> {
        let batches = &mut self.active.as_mut()?.batches;
        match timeout_at(until, batches.recv()).await.ok()?? {
            Ok((batch, positions)) => {
                (self.positions, self.complete) = (positions, batch.complete);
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
    /// Puts, deletes and watches `keys`.
    pub fn new(keys: Keys, settings: WatchSettings) -> Self {
        Self {
            keys,
            settings,
            first: AtomicU64::new(0),
            prepared_at: OnceLock::new(),
            acknowledged: AtomicU64::new(0),
            watchers: Mutex::default(),
        }
    }

    /// Checks an event's order across keys, also after a reconnect, and formats it for the history.
    fn receive(&self, caller: &Caller, watcher: &mut Watcher, event: &WatchEvent) -> Json {
        let (range, is_checked) = if watcher.is_per_range() {
            (Some(event.range), self.settings.checks_range_order)
        } else {
            (None, self.settings.checks_total_order)
        };
        let (id, revision) = (watcher.number, event.entry.revision);
        let last = watcher.last_revisions.insert(range, revision);
        if let Some(last) = last.filter(|last| is_checked && revision < *last) {
            let violation = format!("watcher {id} received revision {revision} after {last}");
            caller.harness.report_violation(violation);
        }
        let key = event.entry.key.strip_prefix(PREFIX.as_bytes()).map(number);
        let value = (event.kind == WatchKind::Put).then(|| number(&event.entry.value));
        let range = Some(event.range.0 as i64);
        let order_key = if self.settings.by_key { key } else { range };
        json!([order_key, revision.0, key, value])
    }

    async fn write(&self, caller: &mut Caller) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let key = self.keys.key(&mut caller.random);
        if caller.random.percent(DELETES_PERCENT) {
            let delete = caller.call("delete", Some(key), Json::Null, async {
                let deleted = client.delete(watched_key(key)).await?;
                self.acknowledge(deleted.revision);
                let revision = (deleted.deleted > 0).then_some(deleted.revision.0);
                Ok(Response::Done(json!({"revision": revision}), ()))
            });
            delete.await;
            return;
        }
        let value = self.keys.value();
        let put = caller.call("put", Some(key), json!(value), async {
            let written = client.put(watched_key(key), value.to_string()).await?;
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

    /// Replaces the watcher if `error` rightly reports that its position has left the history.
    fn replace_if_too_old(&self, watcher: &mut Watcher, error: &ClientError) -> bool {
        let first = self.first.load(Ordering::SeqCst);
        let read = Duration::from_micros(watcher.complete.0.saturating_sub(first));
        let elapsed = self.prepared_at.get().map_or(Duration::ZERO, Instant::elapsed);
        let is_too_old = error.reason() == Some(Reason::RevisionCollected)
            && elapsed + CLOCK_ERROR_MAX > read + HISTORY_DEFAULT;
        if is_too_old {
            let number = watcher.number + REPLACEMENT_STRIDE;
            *watcher = Watcher::new(number, watcher.client.clone(), None);
        }
        is_too_old
    }

    /// Starts or resumes a watch. Returns whether it is active.
    async fn begin(&self, caller: &mut Caller, watcher: &mut Watcher) -> bool {
        if watcher.active.is_some() {
            return true;
        }
        let from = watcher.from.map_or("now", |_| "beginning");
        let invoked = json!({"watcher": watcher.number, "from": from});
        let is_first = watcher.positions.is_empty();
        let call = is_first.then(|| caller.begin("watch", None, invoked.clone()));
        let response = match watcher.open(self.settings.resumes_from_positions).await {
            Ok(()) => Response::Done(invoked, ()),
            // The next step tries again.
            Err(error) if error.is_retryable() || self.replace_if_too_old(watcher, &error) => {
                Response::Failed(problem(&error))
            }
            Err(error) => {
                let violation = format!("watcher {} was rejected: {error}", watcher.number);
                caller.harness.report_violation(violation);
                Response::Failed(problem(&error))
            }
        };
        if let Some(call) = call {
            caller.end(call, response);
        }
        watcher.active.is_some()
    }

    /// Records a watcher's events until it is complete up to `goal`, or none arrives before `until`.
    async fn events(
        &self,
        caller: &mut Caller,
        watcher: &mut Watcher,
        f: &str,
        until: Instant,
        goal: impl Fn() -> Revision,
    ) -> bool {
        let id = watcher.number;
        let call = caller.begin(f, None, json!({"watcher": id}));
        // Evaluated now, to cover every write whose acknowledgement precedes this call in the history.
        let (goal, mut recorded) = (goal(), Vec::new());
        while watcher.complete < goal {
            match watcher.next_events(until).await {
                Some(Ok(events)) => {
                    recorded.extend(events.iter().map(|it| self.receive(caller, watcher, it)));
                }
                Some(Err(error)) if self.replace_if_too_old(watcher, &error) => {
                    caller.end(call, Response::<()>::Failed(problem(&error)));
                    return false;
                }
                Some(Err(error)) => {
                    let violation = format!("watcher {id} ended unexpectedly: {error}");
                    caller.harness.report_violation(violation);
                }
                None => break,
            }
        }
        let result = json!({"watcher": id, "events": recorded});
        caller.end(call, Response::Done(result, ()));
        watcher.complete >= goal
    }

    /// Records a watcher's events until it has caught up with all acknowledged writes.
    async fn last_events(&self, caller: &mut Caller, mut watcher: Watcher) {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        let is_complete = loop {
            while !self.begin(caller, &mut watcher).await && Instant::now() < until {
                tokio::time::sleep(STEP_TIMEOUT).await;
            }
            let (id, goal) =
                (watcher.number, || Revision(self.acknowledged.load(Ordering::SeqCst)));
            let is_complete = self.events(caller, &mut watcher, "last-events", until, goal).await;
            if watcher.number == id {
                break is_complete;
            }
        };
        if !is_complete || watcher.positions.is_empty() {
            let (number, complete) = (watcher.number, watcher.complete);
            let violation = format!("watcher {number} is stuck at revision {complete}");
            caller.harness.report_stall(violation);
        }
    }
}

#[async_trait]
impl Workload for Watch {
    async fn prepare(&self, client: &Client) -> Result<(), ClientError> {
        let first = client.put("first", "").await?.revision;
        self.first.store(first.0, Ordering::SeqCst);
        self.prepared_at.get_or_init(Instant::now);
        Ok(())
    }

    async fn step(&self, caller: &mut Caller) {
        if caller.number % CALLERS_PER_WATCHER != 1 {
            return self.write(caller).await;
        }
        let existing = self.watchers.lock().remove(&caller.number);
        let mut watcher =
            existing.unwrap_or_else(|| Watcher::new(caller.number, caller.failover_client(), None));
        if caller.random.percent(RESUME_PERCENT) {
            watcher.active = None;
        }
        if self.begin(caller, &mut watcher).await {
            let (until, goal) = (Instant::now() + STEP_TIMEOUT, || Revision(u64::MAX));
            self.events(caller, &mut watcher, "events", until, goal).await;
        }
        self.watchers.lock().insert(caller.number, watcher);
    }

    fn disconnect(&self, caller: &Caller) {
        if let Some(watcher) = self.watchers.lock().get_mut(&caller.number) {
            watcher.active = None;
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        // Write once more, so that there is a revision after all earlier writes.
        self.write(caller).await;
        let first = Some(Revision(self.first.load(Ordering::SeqCst)));
        let number = FIRST_LATE_WATCHER + caller.number;
        let mut next = Some(Watcher::new(number, caller.failover_client(), first));
        while let Some(watcher) = next {
            self.last_events(caller, watcher).await;
            next = self.watchers.lock().pop_first().map(|(_, watcher)| watcher);
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Watch, Options::default())
    }
}
