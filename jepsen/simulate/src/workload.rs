//! The clients, and the calls that their workloads share. Values are unique within a run.
//! Keys are used for a while and then replaced by new ones, so that each key's history stays short.

mod batches;
mod conflicts;
mod default_ttl;
mod etcd;
mod expiring;
mod fences;
pub(crate) mod indexes;
mod kinds;
mod locks;
mod observer;
mod outcomes;
mod prefixes;
mod sequential;
mod sessions;
mod sets;
mod size_limits;
mod tokens;
mod transactions;
pub(crate) mod watches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_jepsen::Model;
use quorate_proto::v1::{
    Copies, KeyValue, RequestId, pipeline_request::Request, pipeline_response::Response,
};
use quorate_storage::disk::sim::SeededRng;
use serde_json::{Value as Json, json};

use self::conflicts::ExpectedMaps;
use self::expiring::LastWrite;
pub use self::kinds::Workload;
use self::locks::read_list;
use self::sessions::EMPTY_TOKEN;
use self::watches::Watches;
use crate::history::{Call, CallOutcome, Recorder};
use crate::request::{Failure, Level, ReadResult, RequestResult, Write};
use crate::world::SharedWorld;

/// Timeout of a final read.
pub(crate) const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// Average number of values written to a key before clients move on to new keys.
const VALUES_PER_KEY: i64 = 25;
/// The percentage of a client's turns that it spends on a read for the receipt checks.
const OBSERVE_PERCENT: u64 = 15;

/// Maps consecutive numbers to distinct keys that are spread over all ranges.
fn scattered(number: i64) -> i64 {
    (number * 37).rem_euclid(89) * 1_000_000 + 10_000_000 + number.abs()
}

/// The key and value generator that all clients of one workload share.
struct KeyGenerator {
    /// Number of keys in use at a time.
    in_use: i64,
    last_value: AtomicI64,
    watches: Watches,
    maps: ExpectedMaps,
}

impl KeyGenerator {
    fn value(&self) -> i64 {
        self.last_value.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The most recently issued value.
    fn newest(&self) -> i64 {
        self.last_value.load(Ordering::Relaxed)
    }

    /// A random key that is currently in use.
    fn key(&self, rng: &mut SeededRng) -> i64 {
        self.retired() + rng.below(self.in_use as u64) as i64
    }

    /// All keys used so far.
    fn used(&self) -> impl Iterator<Item = i64> + use<> {
        0..self.retired() + self.in_use
    }

    /// Number of keys that are no longer in use.
    fn retired(&self) -> i64 {
        self.last_value.load(Ordering::Relaxed) / (VALUES_PER_KEY * self.in_use) * self.in_use
    }
}

/// The clients of one workload.
pub(crate) struct Workers {
    world: SharedWorld,
    recorder: Recorder,
    keys: Arc<KeyGenerator>,
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

struct Client {
    number: u64,
    world: SharedWorld,
    recorder: Recorder,
    keys: Arc<KeyGenerator>,
    rng: SeededRng,
    /// Sequence number of the last write.
    sequence: u64,
    /// The result of the last read of each key.
    seen: BTreeMap<i64, ReadResult>,
    /// The client's session token.
    token: Bytes,
    /// The state of the client's own keys in the `Expiring` workload.
    last_writes: BTreeMap<i64, LastWrite>,
}

impl Workers {
    /// Starts `count` clients, numbered from `first`.
    pub(crate) fn start(
        world: &SharedWorld,
        recorder: Recorder,
        first: u64,
        count: u64,
    ) -> Workers {
        let keys = Arc::new(KeyGenerator {
            in_use: world.plan.settings.keys,
            last_value: AtomicI64::new(0),
            watches: Watches::default(),
            maps: ExpectedMaps::default(),
        });
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (first..first + count).map(|number| {
            let client = Client {
                number,
                world: world.clone(),
                recorder: recorder.clone(),
                keys: keys.clone(),
                rng: SeededRng::new(world.plan.execution_seed.wrapping_mul(1_000) + number),
                sequence: 0,
                seen: BTreeMap::new(),
                token: Bytes::from_static(EMPTY_TOKEN),
                last_writes: BTreeMap::new(),
            };
            let stop = stop.clone();
            if recorder.workload() == Workload::Watches && client.is_watcher() {
                tokio::spawn(client.watch(stop))
            } else {
                tokio::spawn(client.run(stop))
            }
        });
        Workers {
            tasks: tasks.collect(),
            world: world.clone(),
            recorder,
            keys,
            stop,
        }
    }

    /// Makes the clients stop after their current turn.
    pub(crate) fn signal_stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// Waits until the clients have stopped.
    pub(crate) async fn join(&mut self) {
        for task in self.tasks.drain(..) {
            if let Err(error) = task.await {
                self.world
                    .report_violation(format!("a client task failed: {error}"));
            }
        }
    }

    /// Performs the final reads at every node, after the cluster is healed.
    pub(crate) async fn finish(&self, first: u64) {
        let (world, recorder) = (&*self.world, &self.recorder);
        match self.recorder.workload() {
            Workload::Siblings => self.read_all(first).await,
            Workload::Watches => self.keys.watches.finish(world, recorder, first).await,
            Workload::Locks => {
                for at in self.world.healthy_nodes() {
                    let client = first + at as u64;
                    read_list(world, recorder, client, at, FINAL_READ_TIMEOUT).await;
                }
            }
            Workload::Outcomes | Workload::Sets => sets::finish(world, recorder, first).await,
            Workload::Maps => self.keys.maps.finish(world).await,
            Workload::Quota => _ = size_limits::finish_quota(world).await,
            Workload::Cache => _ = size_limits::finish_cache(world, self.keys.newest()).await,
            Workload::Index | Workload::Unique => indexes::finish(world, recorder.workload()).await,
            Workload::EventualIndex => {
                self.read_all(first).await;
                indexes::finish(world, recorder.workload()).await;
            }
            Workload::Registers | Workload::Mixed | Workload::Transactions | Workload::Sessions => {
            }
            Workload::Etcd | Workload::Fences | Workload::Batches | Workload::Expiring => {}
            Workload::Tokens | Workload::Await | Workload::Prefixes | Workload::LastWriteWins => {}
            Workload::Counters
            | Workload::Leases
            | Workload::LargeValues
            | Workload::Sequential => {}
        }
    }

    async fn read_all(&self, first: u64) {
        let level = Level::ONE;
        for at in self.world.healthy_nodes() {
            for key in self.keys.used() {
                let call = Call {
                    client: first + at as u64,
                    f: "final-read",
                    key: Some(key),
                    value: Json::Null,
                };
                self.recorder.begin(&call);
                let target = (self.recorder.workload().keyspace(), key);
                let read = self.world.read(at, target, level, FINAL_READ_TIMEOUT).await;
                let completion = to_completion(&read, |seen| json!(seen.values));
                self.recorder.end(&call, completion.0, &completion.1);
            }
        }
    }
}

fn to_completion<T>(
    result: &RequestResult<T>,
    to_json: impl FnOnce(&T) -> Json,
) -> (CallOutcome, Json) {
    match result {
        RequestResult::Done(done) => (CallOutcome::Ok, to_json(done)),
        RequestResult::Rejected => (CallOutcome::Fail, Json::Null),
        RequestResult::Unknown => (CallOutcome::Unknown, Json::Null),
    }
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let pause = self
                .rng
                .below(self.world.plan.settings.pause_max.as_micros() as u64);
            tokio::time::sleep(Duration::from_micros(pause)).await;
            if self.rng.percent(OBSERVE_PERCENT) {
                self.observe().await;
                continue;
            }
            let key = self.keys.key(&mut self.rng);
            match self.recorder.workload() {
                Workload::Registers => self.register(key).await,
                Workload::Mixed => self.mixed(key).await,
                Workload::Siblings => self.sibling(key).await,
                Workload::Transactions => self.transaction().await,
                Workload::Sessions => self.session().await,
                Workload::Watches => self.change(key).await,
                Workload::Locks => self.lock().await,
                Workload::Fences => self.fence().await,
                Workload::Sets => self.element().await,
                Workload::Batches => self.batch().await,
                Workload::Expiring => self.expiring().await,
                Workload::Tokens => self.use_session().await,
                Workload::Await => _ = self.await_write().await,
                Workload::Outcomes => self.add_and_resolve().await,
                Workload::Prefixes => _ = self.delete_prefix().await,
                Workload::Maps => self.update_map(key).await,
                Workload::LastWriteWins => self.put_latest(key).await,
                Workload::Counters => _ = self.count_until_expiry().await,
                Workload::Leases => _ = self.hold_leased_key().await,
                Workload::Quota => _ = self.use_quota().await,
                Workload::Cache => self.fill_cache().await,
                Workload::LargeValues => self.put_large().await,
                Workload::Etcd => self.etcd_register(key).await,
                Workload::Sequential => self.write_during_scan().await,
                Workload::Index | Workload::EventualIndex | Workload::Unique => {
                    self.indexed(key).await
                }
            }
        }
    }

    async fn register(&mut self, key: i64) {
        match (self.rng.below(100), self.seen.remove(&key)) {
            (65.., Some(seen)) => self.compare_and_set(key, &seen).await,
            (40..65, _) => _ = self.write("write", key, true, Level::Linearizable).await,
            (_, _) => self.read("read", key, Level::Linearizable).await,
        }
    }

    async fn mixed(&mut self, key: i64) {
        let eventual = self.eventual();
        match self.rng.below(100) {
            0..25 => {
                let level = if self.rng.percent(20) {
                    Level::Fenced
                } else {
                    Level::Linearizable
                };
                self.read("read", key, level).await;
            }
            25..45 => _ = self.write("write", key, true, Level::Linearizable).await,
            45..65 => self.read("eventual-read", key, eventual.for_reads()).await,
            65..93 => {
                let allows_single_copy = !self.world.plan.corrupts_data();
                let level = if self.rng.percent(25) && allows_single_copy {
                    Level::Ladder
                } else {
                    eventual
                };
                self.write("eventual-write", key, true, level).await;
            }
            _ => _ = self.write("eventual-delete", key, false, eventual).await,
        }
    }

    async fn sibling(&mut self, key: i64) {
        let level = self.eventual();
        match self.rng.below(100) {
            0..45 => self.read("read", key, level.for_reads()).await,
            45..90 => _ = self.write("write", key, true, level).await,
            _ => _ = self.write("delete", key, false, level).await,
        }
    }

    fn eventual(&mut self) -> Level {
        let copies = match self.rng.below(5) {
            // A single copy could be on the disk that gets corrupted.
            0 | 1 if self.world.plan.corrupts_data() => Copies::Quorum,
            0 | 1 => Copies::One,
            2 | 3 => Copies::Quorum,
            _ => Copies::All,
        };
        let strict = self.rng.percent(40);
        Level::Eventual { copies, strict }
    }

    fn any_write_level(&mut self) -> Level {
        if self.rng.percent(35) {
            Level::Linearizable
        } else {
            self.eventual()
        }
    }

    /// Sends a request to a random node. A put, delete or update gets a request ID.
    fn send(
        &mut self,
        request: Request,
    ) -> impl Future<Output = Result<Response, Failure>> + use<> {
        let at = self.node();
        self.send_to(at, request)
    }

    /// Like `send`, to the node with index `at`.
    fn send_to(
        &mut self,
        at: usize,
        mut request: Request,
    ) -> impl Future<Output = Result<Response, Failure>> + use<> {
        let timeout = self.random_timeout();
        match &mut request {
            Request::Put(it) => it.request_id = Some(self.next_request_id(at)),
            Request::Delete(it) => it.request_id = Some(self.next_request_id(at)),
            Request::Update(it) => it.request_id = Some(self.next_request_id(at)),
            _ => {}
        }
        let world = self.world.clone();
        async move { world.serve(at, timeout, request).await }
    }

    /// Scans a prefix at a random node. `None` if that fails.
    async fn scan(&mut self, prefix: &str) -> Option<Vec<KeyValue>> {
        let (at, timeout) = (self.node(), self.random_timeout());
        self.world
            .scan(at, self.recorder.workload(), prefix, timeout)
            .await
            .ok()
    }

    /// Reports a violation. Its first word names the anomaly.
    fn report(&self, problem: String) {
        self.world
            .report_violation(format!("{}: {problem}", self.keyspace()));
    }

    fn keyspace(&self) -> &'static str {
        self.recorder.workload().keyspace()
    }

    fn next_request_id(&mut self, at: usize) -> RequestId {
        self.sequence += 1;
        RequestId {
            client: FIRST_CLIENT + self.number,
            sequence: self.sequence,
            first_tried: self.world.clock(at).now().0,
            retry_age_us: None,
        }
    }

    /// A value that no client has written yet.
    fn value(&self) -> i64 {
        match self.recorder.workload() {
            Workload::Unique => indexes::contended_value(self.keys.value()),
            _ => self.keys.value(),
        }
    }

    fn random_timeout(&mut self) -> Duration {
        Duration::from_millis(100 + self.rng.below(1_500))
    }

    fn node(&mut self) -> usize {
        self.rng.below(self.world.len() as u64) as usize
    }

    fn keyspace_and_key(&self, key: i64) -> (&'static str, i64) {
        (self.recorder.workload().keyspace(), key)
    }

    async fn read(&mut self, f: &'static str, key: i64, level: Level) {
        let (at, timeout) = (self.node(), self.random_timeout());
        let call = self.call(f, key, Json::Null);
        let read = self
            .world
            .read(at, self.keyspace_and_key(key), level, timeout)
            .await;
        let registers = matches!(
            self.recorder.workload().model(),
            Some((Model::CasRegister, _))
        );
        let (end, output) = to_completion(&read, |seen| {
            if registers {
                json!(seen.values.first())
            } else {
                json!(seen.values)
            }
        });
        self.end(&call, end, &output);
        if let RequestResult::Done(seen) = read {
            self.seen.insert(key, seen);
        }
    }

    async fn write(
        &mut self,
        f: &'static str,
        key: i64,
        is_put: bool,
        level: Level,
    ) -> CallOutcome {
        let (at, timeout) = (self.node(), self.random_timeout());
        let value = is_put.then(|| self.value());
        let registers = matches!(
            self.recorder.workload(),
            Workload::Registers | Workload::Unique
        );
        let mut seen = self.seen.remove(&key).unwrap_or_default();
        let in_transaction = matches!(
            self.recorder.workload(),
            Workload::Mixed | Workload::Index | Workload::Unique
        ) && level == Level::Linearizable
            && self.rng.percent(40);
        if in_transaction {
            // A transaction replaces only committed values and carries no causal context.
            seen = ReadResult::default();
        }
        let input = match (registers, value) {
            (true, value) => json!(value),
            (false, Some(value)) => json!({"value": value, "context": seen.values}),
            (false, None) => json!({"context": seen.values}),
        };
        let call = self.call(f, key, input.clone());
        if let (true, Some(value)) = (in_transaction, value) {
            let target = (key, value);
            let put = self
                .put_with_second_key(at, timeout, target, level.to_proto())
                .await;
            let (end, _) = to_completion(&put, |_| Json::Null);
            self.end(&call, end, &input);
            return end;
        }
        let write = Write {
            keyspace: self.recorder.workload().keyspace(),
            key,
            value,
            level,
            context: (!registers).then_some(&seen.context),
            // Without a request ID, another coordinator would give a lost write a second dot, which a client
            // that has seen only the first would not replace.
            request_id: Some(self.next_request_id(at)),
        };
        let written = self.world.write(at, write, timeout).await;
        let (end, _) = to_completion(&written, |()| Json::Null);
        self.end(&call, end, &input);
        end
    }

    async fn compare_and_set(&mut self, key: i64, seen: &ReadResult) {
        let (at, timeout) = (self.node(), self.random_timeout());
        let (old, new) = (seen.values.first().copied(), self.value());
        let input = json!([old, new]);
        let call = self.call("cas", key, input.clone());
        let target = self.keyspace_and_key(key);
        let set = self
            .world
            .compare_and_set(at, target, (old, new), timeout)
            .await;
        let end = match set {
            RequestResult::Done(true) => CallOutcome::Ok,
            RequestResult::Done(false) | RequestResult::Rejected => CallOutcome::Fail,
            RequestResult::Unknown => CallOutcome::Unknown,
        };
        self.end(&call, end, &input);
    }

    /// Records a call's completion. After an unknown outcome, the client continues under a new ID.
    fn end(&mut self, call: &Call, end: CallOutcome, value: &Json) {
        self.recorder.end(call, end, value);
        self.renew_after(end);
    }

    fn renew_after(&mut self, end: CallOutcome) {
        if end == CallOutcome::Unknown {
            self.number += CLIENT_NUMBER_STRIDE;
        }
    }

    fn keyless_call(&self, f: &'static str, value: Json) -> Call {
        let call = Call::keyless(self.number, f, value);
        self.recorder.begin(&call);
        call
    }

    fn call(&mut self, f: &'static str, key: i64, value: Json) -> Call {
        let call = Call {
            client: self.number,
            f,
            key: Some(key),
            value,
        };
        self.recorder.begin(&call);
        call
    }
}

/// Base of the client IDs in request IDs, chosen not to collide with the gateways' IDs.
const FIRST_CLIENT: u64 = 1 << 56;

/// Added to a client's number after a call with an unknown outcome.
const CLIENT_NUMBER_STRIDE: u64 = 1_000;
