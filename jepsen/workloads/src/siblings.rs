//! Writes and deletes in the eventual store, each with its caller's causal context. Concurrent values
//! are kept as siblings until a write that has seen them all replaces them.

use async_trait::async_trait;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::Ladder;
use serde_json::{Value as Json, json};

use crate::requests::{ONE, numbers, put, read_at, write_at};
use crate::{Caller, EventualLevels, Keys, LastRead, Response, Workload, name};

pub(crate) const RANDOM_NODE_PERCENT: usize = 30;
/// One in this many keys is deleted after callers have moved on.
const DELETED_KEY_STRIDE: usize = 3;

/// The `siblings` workload.
pub struct Siblings {
    /// The keys that all callers write.
    pub keys: Keys,
    /// The levels of reads and writes.
    pub levels: EventualLevels,
}

/// Reads all values of a key, and saves them and their context for the next write.
pub(crate) async fn read(caller: &mut Caller, f: &str, key: i64, options: ReadOptions) {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let read = caller.call(f, Some(key), Json::Null, async {
        let response = client.get_with(name(key), options).await?;
        let (values, context) = (numbers(&response), response.receipt.context);
        Ok(Response::Done(json!(values), LastRead { values, context }))
    });
    if let Some(seen) = read.await {
        caller.last_reads.insert(key, seen);
    }
}

/// Writes or deletes a key with the context of its last read. Returns whether it definitely succeeded.
///
/// It always has a request ID. Without one, another coordinator would give a lost write a second dot, which a
/// caller that has seen only the first would not replace.
pub(crate) async fn write(
    caller: &mut Caller,
    f: &str,
    key: i64,
    value: Option<i64>,
    ladder: Ladder,
) -> bool {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let seen = caller.last_reads.remove(&key).unwrap_or_default();
    let invoked = match value {
        Some(value) if caller.harness.retries() => {
            json!({"value": value, "context": seen.values, "may_retry": true})
        }
        Some(value) => json!({"value": value, "context": seen.values}),
        None => json!({"context": seen.values}),
    };
    let options = WriteOptions { context: Some(seen.context), ..write_at(ladder) };
    let write = caller.call(f, Some(key), invoked.clone(), async {
        match value {
            Some(value) => _ = put(&client, key, value, None, options).await?,
            None => _ = client.delete_with(name(key), options).await?,
        }
        Ok(Response::Done(invoked, ()))
    });
    write.await.is_some()
}

#[async_trait]
impl Workload for Siblings {
    /// No retries: a duplicate eventual write could resurrect a replaced value.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        let level = self.levels.pick(&mut caller.random);
        match caller.random.below(100) {
            0..45 => read(caller, "read", key, read_at(level)).await,
            45..86 => _ = write(caller, "write", key, Some(self.keys.value()), level.into()).await,
            // Some keys end up deleted, so that a late copy of a write can find its key collected.
            86..92 => {
                let earlier =
                    caller.random.below(key as usize / DELETED_KEY_STRIDE + 1) * DELETED_KEY_STRIDE;
                read(caller, "read", earlier as i64, read_at(level)).await;
                write(caller, "delete", earlier as i64, None, level.into()).await;
            }
            _ => _ = write(caller, "delete", key, None, level.into()).await,
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        for key in self.keys.used() {
            read(caller, "final-read", key, read_at(ONE)).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Causal, Options::default())
    }
}
