//! The client workloads, and the model that each history is checked against. Values are unique within a run.
//! Keys are used for a while and then replaced by new ones, so that each key's history stays short.

mod batches;
mod expiring;
mod fences;
pub(crate) mod indexes;
mod locks;
mod sessions;
mod sets;
mod transactions;
mod watching;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_jepsen::{Model, Options};
use quorate_proto::v1::{Copies, RequestId};
use quorate_storage::disk::sim::Dice;
use serde_json::{Value as Json, json};

use self::expiring::Last;
use self::locks::read_list;
use self::sessions::BEGIN;
use self::watching::Watches;
use crate::ask::{Asked, Level, Seen, Write};
use crate::history::{Call, End, Tape};
use crate::world::Shared;

/// Timeout of a final read.
const FINAL_WITHIN: Duration = Duration::from_secs(5);
/// Average number of values written to a key before clients move on to new keys.
const VALUES_PER_KEY: i64 = 25;

/// The workloads. Each uses its own keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// Linearizable reads, writes and compare-and-sets on registers in a strong keyspace.
    Registers,
    /// Strong and eventual calls on the same keys. The strong calls must be linearizable on a single copy
    /// that absorbs the eventual writes.
    Mixed,
    /// Writes and deletes in the eventual store, each with its client's causal context.
    Siblings,
    /// List-append transactions in a strong keyspace, which must be strictly serializable.
    Transactions,
    /// Sessions with tokens across both stores, checked for read-your-writes and monotonic reads.
    Sessions,
    /// Writes and watches. Each watcher must receive every change once and in order.
    Watches,
    /// A lease-based lock that guards a list. No added element may be lost.
    Locks,
    /// Eventual quorum writes, each to a new key, and fenced reads. Each key must be linearizable.
    Fences,
    /// Adds elements to a set. Scans must find all of them.
    Sets,
    /// Atomic batches of gets and puts.
    Batches,
    /// Expiring values and their permanent replacements, which must not expire.
    Expiring,
    /// Like `Mixed`, with an index that must agree with gets and scans.
    Index,
    /// Like `Siblings`, with an index that must not return replaced values.
    EventualIndex,
    /// Registers whose values compete for the terms of a unique index.
    Unique,
}

impl Work {
    /// Every workload.
    pub const ALL: [Work; 14] = [
        Work::Registers,
        Work::Mixed,
        Work::Siblings,
        Work::Transactions,
        Work::Sessions,
        Work::Watches,
        Work::Locks,
        Work::Fences,
        Work::Sets,
        Work::Batches,
        Work::Expiring,
        Work::Index,
        Work::EventualIndex,
        Work::Unique,
    ];

    /// Looks up a workload by name.
    ///
    /// # Errors
    ///
    /// The name is unknown. The message lists the valid names.
    pub fn named(name: &str) -> Result<Work, String> {
        let names = Work::ALL.map(Work::name).join(", ");
        let found = Work::ALL.into_iter().find(|work| work.name() == name);
        found.ok_or_else(|| format!("expected one of: {names}"))
    }

    /// The workload's name on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Work::Registers => "registers",
            Work::Mixed => "mixed",
            Work::Siblings => "siblings",
            Work::Transactions => "transactions",
            Work::Sessions => "sessions",
            Work::Watches => "watches",
            Work::Locks => "locks",
            Work::Fences => "fences",
            Work::Sets => "sets",
            Work::Batches => "batches",
            Work::Expiring => "expiring",
            Work::Index => "index",
            Work::EventualIndex => "eventual-index",
            Work::Unique => "unique",
        }
    }

    pub(crate) const fn keyspace(self) -> &'static str {
        self.name()
    }

    pub(crate) const fn mode(self) -> &'static str {
        match self {
            Work::Registers | Work::Transactions | Work::Watches | Work::Locks => "strong",
            Work::Sets | Work::Batches | Work::Expiring | Work::Unique => "strong",
            Work::Mixed | Work::Sessions | Work::Fences | Work::Index => "mixed",
            Work::Siblings | Work::EventualIndex => "eventual",
        }
    }

    /// The keyspace's partitioning for `ranges` ranges. Other workloads start with one ordered range, which
    /// may split.
    pub(crate) fn partitioning(self, ranges: u64) -> String {
        match self {
            Work::Transactions
            | Work::Locks
            | Work::Mixed
            | Work::Sessions
            | Work::Index
            | Work::EventualIndex
            | Work::Unique
                if ranges > 1 =>
            {
                format!("hash({ranges})")
            }
            _ => "ordered".to_owned(),
        }
    }

    pub(crate) fn model(self) -> (Model, Options) {
        let model = match self {
            Work::Registers | Work::Fences | Work::Unique => Model::CasRegister,
            Work::Mixed | Work::Index => Model::Mixed,
            Work::Siblings | Work::EventualIndex => Model::Causal,
            Work::Transactions => Model::ListAppend,
            Work::Sessions | Work::Expiring => Model::Sessions,
            Work::Watches => Model::Watch,
            Work::Locks | Work::Sets => Model::SetFull,
            Work::Batches => Model::RwRegister,
        };
        let options = Options {
            independent: model == Model::CasRegister,
            closed: matches!(self, Work::Transactions | Work::Batches),
            consistency: (matches!(self, Work::Locks | Work::Sets))
                .then(|| "linearizable".to_owned()),
            ..Options::default()
        };
        (model, options)
    }
}

/// The key and value generator that all clients of one workload share.
struct Keys {
    /// Number of keys in use at a time.
    in_use: i64,
    last_value: AtomicI64,
    watches: Watches,
}

impl Keys {
    fn value(&self) -> i64 {
        self.last_value.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The most recently issued value.
    fn newest(&self) -> i64 {
        self.last_value.load(Ordering::Relaxed)
    }

    /// A random key that is currently in use.
    fn key(&self, dice: &mut Dice) -> i64 {
        self.left() + dice.below(self.in_use as u64) as i64
    }

    /// All keys used so far.
    fn used(&self) -> impl Iterator<Item = i64> + use<> {
        0..self.left() + self.in_use
    }

    /// Number of keys that are no longer in use.
    fn left(&self) -> i64 {
        self.last_value.load(Ordering::Relaxed) / (VALUES_PER_KEY * self.in_use) * self.in_use
    }
}

/// The clients of one workload.
pub(crate) struct Workers {
    world: Shared,
    tape: Tape,
    keys: Arc<Keys>,
    stop: Arc<AtomicBool>,
    tasks: Vec<tokio::task::JoinHandle<()>>,
}

struct Client {
    number: u64,
    world: Shared,
    tape: Tape,
    keys: Arc<Keys>,
    dice: Dice,
    /// Sequence number of the last write.
    sequence: u64,
    /// The result of the last read of each key.
    seen: BTreeMap<i64, Seen>,
    /// The client's session token.
    token: Bytes,
    /// The state of the client's own keys in the `Expiring` workload.
    lasts: BTreeMap<i64, Last>,
}

impl Workers {
    /// Starts `count` clients, numbered from `first`.
    pub(crate) fn start(world: &Shared, tape: Tape, first: u64, count: u64) -> Workers {
        let keys = Arc::new(Keys {
            in_use: world.plan.settings.keys,
            last_value: AtomicI64::new(0),
            watches: Watches::default(),
        });
        let stop = Arc::new(AtomicBool::new(false));
        let tasks = (first..first + count).map(|number| {
            let client = Client {
                number,
                world: world.clone(),
                tape: tape.clone(),
                keys: keys.clone(),
                dice: Dice::new(world.plan.course.wrapping_mul(1_000) + number),
                sequence: 0,
                seen: BTreeMap::new(),
                token: Bytes::from_static(BEGIN),
                lasts: BTreeMap::new(),
            };
            let stop = stop.clone();
            if tape.work() == Work::Watches && client.watches() {
                tokio::spawn(client.watch(stop))
            } else {
                tokio::spawn(client.run(stop))
            }
        });
        Workers {
            tasks: tasks.collect(),
            world: world.clone(),
            tape,
            keys,
            stop,
        }
    }

    /// Stops the clients and waits for their calls in flight to finish.
    pub(crate) async fn stop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks.drain(..) {
            if let Err(error) = task.await {
                self.world
                    .report_violation(format!("a client task failed: {error}"));
            }
        }
    }

    /// Performs the final reads at every node, after the cluster is healed.
    pub(crate) async fn finish(&self, first: u64) {
        let (world, tape) = (&*self.world, &self.tape);
        match self.tape.work() {
            Work::Siblings => self.read_all(first).await,
            Work::Watches => self.keys.watches.finish(world, tape, first).await,
            Work::Locks => {
                for at in self.world.sound() {
                    let client = first + at as u64;
                    read_list(world, tape, client, at, FINAL_WITHIN).await;
                }
            }
            Work::Sets => sets::finish(world, tape, first).await,
            Work::Index | Work::Unique => indexes::finish(world, tape.work()).await,
            Work::EventualIndex => {
                self.read_all(first).await;
                indexes::finish(world, tape.work()).await;
            }
            Work::Registers | Work::Mixed | Work::Transactions | Work::Sessions => {}
            Work::Fences | Work::Batches | Work::Expiring => {}
        }
    }

    async fn read_all(&self, first: u64) {
        let level = Level::Eventual {
            copies: Copies::One,
            strict: false,
        };
        for at in self.world.sound() {
            for key in self.keys.used() {
                let call = Call {
                    client: first + at as u64,
                    f: "final-read",
                    key: Some(key),
                    value: Json::Null,
                };
                self.tape.begin(&call);
                let place = (self.tape.work().keyspace(), key);
                let read = self.world.read(at, place, level, FINAL_WITHIN).await;
                let told = told(&read, |seen| json!(seen.values));
                self.tape.end(&call, told.0, &told.1);
            }
        }
    }
}

fn told<T>(asked: &Asked<T>, with: impl FnOnce(&T) -> Json) -> (End, Json) {
    match asked {
        Asked::Done(done) => (End::Ok, with(done)),
        Asked::Refused => (End::Fail, Json::Null),
        Asked::Unknown => (End::Unknown, Json::Null),
    }
}

impl Client {
    async fn run(mut self, stop: Arc<AtomicBool>) {
        while !stop.load(Ordering::Relaxed) {
            let pause = self
                .dice
                .below(self.world.plan.settings.pause_max.as_micros() as u64);
            tokio::time::sleep(Duration::from_micros(pause)).await;
            let key = self.keys.key(&mut self.dice);
            match self.tape.work() {
                Work::Registers => self.register(key).await,
                Work::Mixed => self.mixed(key).await,
                Work::Siblings => self.sibling(key).await,
                Work::Transactions => self.transaction().await,
                Work::Sessions => self.session().await,
                Work::Watches => self.change(key).await,
                Work::Locks => self.lock().await,
                Work::Fences => self.fence().await,
                Work::Sets => self.element().await,
                Work::Batches => self.batch().await,
                Work::Expiring => self.expiring().await,
                Work::Index | Work::EventualIndex | Work::Unique => self.indexed(key).await,
            }
        }
    }

    async fn register(&mut self, key: i64) {
        match (self.dice.below(100), self.seen.remove(&key)) {
            (65.., Some(seen)) => self.compare_and_set(key, &seen).await,
            (40..65, _) => _ = self.write("write", key, true, Level::Linearizable).await,
            (_, _) => self.read("read", key, Level::Linearizable).await,
        }
    }

    async fn mixed(&mut self, key: i64) {
        let eventual = self.eventual();
        match self.dice.below(100) {
            0..25 => {
                let level = if self.dice.percent(20) {
                    Level::Fenced
                } else {
                    Level::Linearizable
                };
                self.read("read", key, level).await;
            }
            25..45 => _ = self.write("write", key, true, Level::Linearizable).await,
            45..65 => self.read("eventual-read", key, for_reads(eventual)).await,
            65..93 => {
                let ends_in_one_copy = !self.world.plan.damages();
                let level = if self.dice.percent(25) && ends_in_one_copy {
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
        match self.dice.below(100) {
            0..45 => self.read("read", key, for_reads(level)).await,
            45..90 => _ = self.write("write", key, true, level).await,
            _ => _ = self.write("delete", key, false, level).await,
        }
    }

    fn eventual(&mut self) -> Level {
        let copies = match self.dice.below(5) {
            // A single copy could be on the disk that gets corrupted.
            0 | 1 if self.world.plan.damages() => Copies::Quorum,
            0 | 1 => Copies::One,
            2 | 3 => Copies::Quorum,
            _ => Copies::All,
        };
        let strict = self.dice.percent(40);
        Level::Eventual { copies, strict }
    }

    fn next_name(&mut self, at: usize) -> RequestId {
        self.sequence += 1;
        RequestId {
            client: FIRST_CLIENT + self.number,
            sequence: self.sequence,
            first_tried: self.world.clock(at).now().0,
        }
    }

    /// A value that no client has written yet.
    fn value(&self) -> i64 {
        match self.tape.work() {
            Work::Unique => indexes::among_rivals(self.keys.value()),
            _ => self.keys.value(),
        }
    }

    fn within(&mut self) -> Duration {
        Duration::from_millis(100 + self.dice.below(1_500))
    }

    fn node(&mut self) -> usize {
        self.dice.below(self.world.len() as u64) as usize
    }

    fn place(&self, key: i64) -> (&'static str, i64) {
        (self.tape.work().keyspace(), key)
    }

    async fn read(&mut self, f: &'static str, key: i64, level: Level) {
        let (at, within) = (self.node(), self.within());
        let call = self.call(f, key, Json::Null);
        let read = self.world.read(at, self.place(key), level, within).await;
        let registers = self.tape.work().model().0 == Model::CasRegister;
        let (end, shown) = told(&read, |seen| {
            if registers {
                json!(seen.values.first())
            } else {
                json!(seen.values)
            }
        });
        self.end(&call, end, &shown);
        if let Asked::Done(seen) = read {
            self.seen.insert(key, seen);
        }
    }

    async fn write(&mut self, f: &'static str, key: i64, is_put: bool, level: Level) -> End {
        let (at, within) = (self.node(), self.within());
        let value = is_put.then(|| self.value());
        let registers = matches!(self.tape.work(), Work::Registers | Work::Unique);
        let mut seen = self.seen.remove(&key).unwrap_or_default();
        let in_transaction = matches!(self.tape.work(), Work::Mixed | Work::Index | Work::Unique)
            && level == Level::Linearizable
            && self.dice.percent(40);
        if in_transaction {
            // A transaction replaces only committed values and carries no causal context.
            seen = Seen::default();
        }
        let asked = match (registers, value) {
            (true, value) => json!(value),
            (false, Some(value)) => json!({"value": value, "context": seen.values}),
            (false, None) => json!({"context": seen.values}),
        };
        let call = self.call(f, key, asked.clone());
        if let (true, Some(value)) = (in_transaction, value) {
            let place = (key, value);
            let put = self.put_beside(at, within, place, level.wire()).await;
            let (end, _) = told(&put, |_| Json::Null);
            self.end(&call, end, &asked);
            return end;
        }
        let write = Write {
            keyspace: self.tape.work().keyspace(),
            key,
            value,
            level,
            context: (!registers).then_some(&seen.context),
            // Without a request ID, another coordinator would give a lost write a second dot, which a client
            // that has seen only the first would not replace.
            name: Some(self.next_name(at)),
        };
        let written = self.world.write(at, write, within).await;
        let (end, _) = told(&written, |()| Json::Null);
        self.end(&call, end, &asked);
        end
    }

    async fn compare_and_set(&mut self, key: i64, seen: &Seen) {
        let (at, within) = (self.node(), self.within());
        let (old, new) = (seen.values.first().copied(), self.value());
        let asked = json!([old, new]);
        let call = self.call("cas", key, asked.clone());
        let place = self.place(key);
        let set = self
            .world
            .compare_and_set(at, place, (old, new), within)
            .await;
        let end = match set {
            Asked::Done(true) => End::Ok,
            Asked::Done(false) | Asked::Refused => End::Fail,
            Asked::Unknown => End::Unknown,
        };
        self.end(&call, end, &asked);
    }

    /// Records a call's completion. After an unknown outcome, the client continues under a new ID.
    fn end(&mut self, call: &Call, end: End, value: &Json) {
        self.tape.end(call, end, value);
        self.renew_after(end);
    }

    fn renew_after(&mut self, end: End) {
        if end == End::Unknown {
            self.number += PROCESSES_STEP;
        }
    }

    fn keyless_call(&self, f: &'static str, value: Json) -> Call {
        let call = Call::keyless(self.number, f, value);
        self.tape.begin(&call);
        call
    }

    fn call(&mut self, f: &'static str, key: i64, value: Json) -> Call {
        let call = Call {
            client: self.number,
            f,
            key: Some(key),
            value,
        };
        self.tape.begin(&call);
        call
    }
}

/// Base of the client IDs in request IDs, chosen not to collide with the gateways' IDs.
const FIRST_CLIENT: u64 = 1 << 56;

/// Added to a client's number after a call with an unknown outcome.
const PROCESSES_STEP: u64 = 1_000;

fn for_reads(level: Level) -> Level {
    match level {
        Level::Eventual { copies, .. } => Level::Eventual {
            copies,
            strict: false,
        },
        other => other,
    }
}
