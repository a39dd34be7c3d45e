//! Independent registers: read, write, delete and compare-and-set. They are checked for linearizability at any level.

use async_trait::async_trait;
use quorate_client::{CasOutcome, Expect, ReadOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Ack, Level};
use serde_json::{Value as Json, json};

use crate::requests::{number, put, second_key, write_at, write_with_any_id};
use crate::{Caller, Keys, LastRead, Response, Workload, name};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 15;
/// This many consecutive values share one term of a unique index.
const VALUES_PER_TERM: i64 = 3;
/// Adding this to a value yields a term that collides only with its rivals plus the same offset.
const TERM_OFFSET: i64 = 500_000;

/// The `register` workload.
pub struct Register {
    pub(crate) keys: Keys,
    /// The values compete for the terms of a unique index: their first five digits.
    pub(crate) has_terms: bool,
    /// The level of all calls. Only `linearizable` has compare-and-set.
    level: Level,
    has_deletes: bool,
}

/// The model of independent registers.
pub fn model() -> (Model, Options) {
    let options = Options { independent: true, ..Options::default() };
    (Model::CasRegister, options)
}

/// Reads a register, and saves its value for the next compare-and-set.
pub(crate) async fn read(
    caller: &mut Caller,
    key: i64,
    options: ReadOptions,
    random_node_percent: usize,
) {
    let client = caller.client(random_node_percent);
    let read = caller.call("read", Some(key), Json::Null, async {
        let response = client.get_with(name(key), options).await?;
        let value = response.entry.map(|entry| number(&entry.value));
        Ok(Response::Done(json!(value), Vec::from_iter(value)))
    });
    if let Some(values) = read.await {
        let context = Default::default();
        caller.last_reads.insert(key, LastRead { values, context });
    }
}

impl Register {
    /// Uses one register for each of `keys`.
    pub fn new(keys: Keys) -> Self {
        Self { keys, has_terms: false, level: Level::Linearizable, has_deletes: false }
    }

    /// Reads and writes at `level`, which is `linearizable` or eventual.
    #[must_use]
    pub fn at(self, level: Level) -> Self {
        Self { level, ..self }
    }

    /// Replaces some of the writes with deletes.
    #[must_use]
    pub fn with_deletes(self) -> Self {
        Self { has_deletes: true, ..self }
    }

    fn read_options(&self) -> ReadOptions {
        let level = match self.level {
            Level::Eventual { copies, strict, .. } => {
                Level::Eventual { copies, strict, ack: Ack::Disk }
            }
            level => level,
        };
        ReadOptions { ladder: Some(level.into()), ..ReadOptions::default() }
    }

    async fn delete(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let delete = caller.call("delete", Some(key), Json::Null, async {
            client.delete_with(name(key), write_at(self.level)).await?;
            Ok(Response::Done(Json::Null, ()))
        });
        delete.await;
    }

    fn value(&self) -> i64 {
        match self.keys.value() {
            it if self.has_terms => (10_000 + it / VALUES_PER_TERM) * 10 + it % VALUES_PER_TERM,
            it => it,
        }
    }

    /// Writes a new value, and returns it if that succeeded.
    pub(crate) async fn write(&self, caller: &mut Caller, key: i64) -> Option<i64> {
        let (client, value) = (caller.client(RANDOM_NODE_PERCENT), self.value());
        // The unique index would reject two keys with the same value.
        let second = second_key(key, &mut caller.random).filter(|_| self.has_terms);
        let second = second.map(|key| (key, value + TERM_OFFSET));
        let options = match second {
            Some(_) => write_with_any_id(caller, Level::Linearizable),
            None => write_at(self.level),
        };
        let write = caller.call("write", Some(key), json!(value), async {
            put(&client, key, value, second, options).await?;
            Ok(Response::Done(json!(value), value))
        });
        write.await
    }

    async fn compare_and_set(&self, caller: &mut Caller, key: i64, seen: &LastRead) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let (old, new) = (seen.values.first().copied(), self.value());
        let expect = old.map_or(Expect::Absent, |old| Expect::Value(old.to_string().into()));
        let options = write_with_any_id(caller, Level::Linearizable);
        let swap = caller.call("cas", Some(key), json!([old, new]), async {
            let set = client.compare_and_set(name(key), expect, new.to_string(), options);
            let succeeded = matches!(set.await?, CasOutcome::Done(_));
            Ok(Response::done_if(succeeded, json!([old, new])))
        });
        swap.await;
    }
}

#[async_trait]
impl Workload for Register {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        match (caller.random.below(100), caller.last_reads.remove(&key)) {
            (65.., Some(seen)) if self.level == Level::Linearizable => {
                self.compare_and_set(caller, key, &seen).await
            }
            (40..43, _) if self.has_deletes => self.delete(caller, key).await,
            (40..65, _) => _ = self.write(caller, key).await,
            _ => read(caller, key, self.read_options(), RANDOM_NODE_PERCENT).await,
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        for key in self.keys.used() {
            read(caller, key, self.read_options(), 0).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        model()
    }
}
