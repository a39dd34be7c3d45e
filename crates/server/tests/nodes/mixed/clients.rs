//! The client workload: reads, puts, deletes and compare-and-sets of a few keys in both stores, through any
//! node. Each client writes with the context of its last read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use quorate_types::causal::Dot;
use tokio::time::Instant;

use crate::mixed::requests::{
    ALL, Level, Outcome, QUORUM, ReadResult, STALE, WriteContext, WriteResult, is_eventual,
};
use crate::mixed::storm::Storm;
use crate::mixed::world::SharedCluster;
use crate::requests::{LINEARIZABLE, ONE};
use crate::tasks::{Stop, Workers};

/// Maximum attempts per write.
const ATTEMPTS_MAX: usize = 3;

pub fn key(number: u64) -> String {
    format!("key-{number}")
}

/// Starts the clients of one run.
pub fn start_clients(world: &SharedCluster, storm: Storm) -> Workers<()> {
    Workers::spawn(world, 1..=storm.clients, |world, number, stop| {
        let client = Client {
            world,
            number,
            keys: storm.keys,
            pause_max_millis: storm.pause_max_millis,
            sequence: 0,
            seen: BTreeMap::new(),
            committed: BTreeMap::new(),
        };
        client.run(stop)
    })
}

/// A client's last read of a key.
#[derive(Clone, Debug, Default)]
struct LastRead {
    context: Bytes,
    dots: BTreeSet<Dot>,
    revision: u64,
}

struct Client {
    world: SharedCluster,
    number: u64,
    keys: u64,
    pause_max_millis: u64,
    sequence: u64,
    /// The last read of any kind.
    seen: BTreeMap<String, LastRead>,
    /// The last linearizable read.
    committed: BTreeMap<String, LastRead>,
}

/// A planned write, with what its client has read.
struct PlannedWrite {
    key: String,
    value: Option<String>,
    level: Level,
    /// The expected revision, for a conditional write.
    expected: Option<u64>,
    seen: LastRead,
    write_context: WriteContext,
}

impl Client {
    async fn run(mut self, stop: Stop) {
        while !stop.is_set() {
            let pause = self.world.random_below(self.pause_max_millis);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let key = key(self.world.random_below(self.keys));
            match self.world.random_below(100) {
                0..25 => {
                    let level = self.eventual_level();
                    self.read(&key, level).await;
                }
                25..33 => self.read(&key, LINEARIZABLE).await,
                33..37 => self.read(&key, STALE).await,
                37..66 => self.write_eventually(key, true).await,
                66..76 => self.write_eventually(key, false).await,
                76..92 => self.compare(key).await,
                92..97 => self.write_strongly(key, true).await,
                _ => self.write_strongly(key, false).await,
            }
        }
    }

    fn eventual_level(&self) -> Level {
        let [sloppy, strict] = match self.world.random_below(4) {
            0 | 1 => [ONE, "eventual:one,strict"],
            2 => [QUORUM, "eventual:quorum,strict"],
            _ => [ALL, "eventual:all,strict"],
        };
        if self.world.percent(30) { strict } else { sloppy }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(100 + self.world.random_below(1_500))
    }

    async fn read(&mut self, key: &str, level: Level) {
        let at = self.world.random_node();
        let started = Instant::now();
        let level = level.trim_end_matches(",strict");
        let timeout = self.timeout();
        let outcome = self.world.read_within(at, key, level, 0, timeout).await;
        let Some(result) = outcome.done() else { return };
        let committed = !is_eventual(level);
        let mut ledger = self.world.ledger.lock();
        if let Some(problem) = ledger.check_read(key, &result, committed) {
            self.world.report_violation(format!("{level} at {at}: {problem}"));
        }
        if self.world.settings.conflict.is_none() {
            let context = self.world.decode_context(key, &result.context);
            if let Some(problem) = ledger.check_context(key, &result, &context) {
                self.world.report_violation(format!("{level} at {at}: {problem}"));
            }
        }
        ledger.note(|| {
            let dots: Vec<String> = result.values.keys().map(ToString::to_string).collect();
            let context =
                crate::mixed::ledger::format_dots(&self.world.decode_context(key, &result.context));
            format!("{key} {level} at {at} by {}: {dots:?}, {context}", result.node)
        });
        let seen = self.last_read_from(&ledger, key, &result);
        if level == LINEARIZABLE {
            let revision = (result.revision != 0).then_some(result.revision);
            ledger.record_strong(key, started, revision);
            self.committed.insert(key.to_owned(), seen.clone());
        }
        self.seen.insert(key.to_owned(), seen);
    }

    /// If reads return only one of several live values, the others are known only from the context.
    fn last_read_from(
        &self,
        ledger: &crate::mixed::ledger::Ledger,
        key: &str,
        result: &ReadResult,
    ) -> LastRead {
        let mut dots: BTreeSet<Dot> = result.values.keys().copied().collect();
        if self.world.settings.conflict.is_some() {
            let context = self.world.decode_context(key, &result.context);
            let known_dots = ledger.dots_of(key);
            dots.extend(known_dots.filter(|dot| context.contains(*dot)));
        }
        LastRead { context: result.context.clone(), dots, revision: result.revision }
    }

    fn next_value(&mut self) -> String {
        self.sequence += 1;
        format!("{}-{}", self.number, self.sequence)
    }

    fn next_write_context(&mut self, seen: &LastRead) -> WriteContext {
        self.sequence += 1;
        WriteContext {
            context: Some(seen.context.clone()),
            id: Some(self.world.request_id(self.number, self.sequence)),
        }
    }

    async fn write_eventually(&mut self, key: String, is_put: bool) {
        let mut seen = self.seen.get(&key).cloned().unwrap_or_default();
        if is_put && self.world.percent(25) || seen.context.is_empty() {
            // With an explicit empty context, a put adds a sibling and a delete removes nothing.
            seen = LastRead::default();
        }
        let level = self.eventual_level();
        let intent = PlannedWrite {
            value: is_put.then(|| self.next_value()),
            write_context: self.next_write_context(&seen),
            expected: None,
            key,
            level,
            seen,
        };
        self.write(intent).await;
    }

    async fn write_strongly(&mut self, key: String, is_put: bool) {
        let mut seen = self.seen.get(&key).cloned().unwrap_or_default();
        if self.world.percent(30) {
            seen = LastRead::default();
        }
        let mut write_context = self.next_write_context(&seen);
        if seen.context.is_empty() {
            write_context.context = None;
        }
        let intent = PlannedWrite {
            value: is_put.then(|| self.next_value()),
            level: LINEARIZABLE,
            expected: None,
            key,
            write_context,
            seen,
        };
        self.write(intent).await;
    }

    /// Puts or deletes on condition that nothing has changed since the client's last read.
    async fn compare(&mut self, key: String) {
        if self.world.percent(60) || !self.committed.contains_key(&key) {
            self.read(&key, LINEARIZABLE).await;
        }
        let Some(seen) = self.committed.get(&key).cloned() else {
            return;
        };
        let is_put = seen.revision == 0 || self.world.percent(80);
        let intent = PlannedWrite {
            value: is_put.then(|| self.next_value()),
            level: LINEARIZABLE,
            expected: Some(seen.revision),
            write_context: self.next_write_context(&seen),
            key,
            seen,
        };
        self.write(intent).await;
    }

    async fn write(&mut self, intent: PlannedWrite) {
        let world = self.world.clone();
        let value = intent.value.as_deref();
        let strong = intent.level == LINEARIZABLE;
        let replaces = intent.seen.dots.clone();
        let number =
            world.ledger.lock().begin(&intent.key, value, replaces, strong, intent.expected);
        let started = Instant::now();
        let mut lost = false;
        for _ in 0..ATTEMPTS_MAX {
            let at = world.random_node();
            match self.attempt(at, &intent).await {
                Outcome::Done(Some(stored)) => {
                    let mut ledger = world.ledger.lock();
                    let key = &intent.key;
                    ledger.note(|| format!("{key}: {} stored through {at}", stored.dot));
                    ledger.record_acknowledged(number, stored.dot, stored.revision);
                    if strong {
                        ledger.record_strong(&intent.key, started, Some(stored.revision));
                    }
                    return;
                }
                Outcome::Done(None) => return world.ledger.lock().record_no_effect(number),
                Outcome::Refused(_) => {}
                Outcome::Unknown(_) => lost = true,
            }
            if !lost || world.percent(30) {
                break;
            }
        }
        if !lost {
            world.ledger.lock().record_no_effect(number);
        }
    }

    async fn attempt(&self, at: usize, intent: &PlannedWrite) -> Outcome<Option<WriteResult>> {
        let world = &self.world;
        let (key, write_context) = (&intent.key, &intent.write_context);
        let level_and_timeout = (intent.level, self.timeout());
        let stored = match (&intent.value, intent.expected) {
            (Some(value), Some(expected)) => {
                let compared = (expected, value.as_str());
                return world
                    .compare_and_set(at, key, compared, level_and_timeout.1, write_context)
                    .await;
            }
            (Some(value), None) => {
                world.put_within(at, key, value, level_and_timeout, write_context).await
            }
            (None, expected) => {
                let expected = expected.unwrap_or(0);
                world.delete(at, key, level_and_timeout, expected, write_context).await
            }
        };
        stored.map(Some)
    }
}
