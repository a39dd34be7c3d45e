//! Writes and deletes in the eventual store, each with its caller's causal context. Concurrent values
//! are kept as siblings until a write that has seen them all replaces them.

use async_trait::async_trait;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Copies, Ladder, Level};
use serde_json::{Value as Json, json};

use super::keys::{Keys, name};
use super::{Workload, for_reads};
use crate::caller::{Caller, Invocation, LastRead, Response, numbers};

const RANDOM_NODE_PERCENT: usize = 30;

/// The `siblings` workload.
pub(super) struct Siblings {
    keys: Keys,
    level: Level,
}

impl Siblings {
    pub(super) fn new(level: Option<Level>) -> Self {
        Self {
            keys: Keys::new(4, 60),
            level: level.unwrap_or(Level::eventual(Copies::One)),
        }
    }
}

/// Reads all values of a key, and saves them and their context for the next write.
pub(super) async fn read(caller: &mut Caller, f: &str, key: i64, options: ReadOptions) {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let invocation = Invocation {
        f,
        key: Some(key),
        value: Json::Null,
    };
    let read = caller.call(invocation, async {
        let response = client.get_with(name(key), options).await?;
        let values = numbers(&response);
        let context = response.receipt.context;
        let result = json!(values);
        Ok(Response::Done(result, LastRead { values, context }))
    });
    if let Some(seen) = read.await {
        caller.last_reads.insert(key, seen);
    }
}

/// Writes or deletes a key with the context of its last read. Returns whether it definitely succeeded.
pub(super) async fn write(
    caller: &mut Caller,
    f: &str,
    key: i64,
    value: Option<i64>,
    ladder: Ladder,
) -> bool {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let seen = caller.last_reads.remove(&key).unwrap_or_default();
    let invoked = match value {
        Some(value) => json!({"value": value, "context": seen.values}),
        None => json!({"context": seen.values}),
    };
    let invocation = Invocation {
        f,
        key: Some(key),
        value: invoked.clone(),
    };
    let options = WriteOptions {
        ladder: Some(ladder),
        context: Some(seen.context),
        ..WriteOptions::default()
    };
    caller
        .call(invocation, async {
            match value {
                Some(value) => {
                    client
                        .put_with(name(key), value.to_string(), options)
                        .await?;
                }
                None => {
                    client.delete_with(name(key), options).await?;
                }
            }
            Ok(Response::Done(invoked, ()))
        })
        .await
        .is_some()
}

#[async_trait]
impl Workload for Siblings {
    /// No retries: a duplicate write could resurrect a replaced value.
    fn retries(&self) -> bool {
        false
    }

    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        let options = ReadOptions {
            ladder: Some(for_reads(self.level)),
            ..ReadOptions::default()
        };
        match caller.random.below(100) {
            0..45 => read(caller, "read", key, options).await,
            45..90 => {
                let value = Some(self.keys.value());
                write(caller, "write", key, value, self.level.into()).await;
            }
            _ => _ = write(caller, "delete", key, None, self.level.into()).await,
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        for key in self.keys.used() {
            let options = ReadOptions {
                ladder: Some(Level::eventual(Copies::One).into()),
                ..ReadOptions::default()
            };
            read(caller, "final-read", key, options).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Causal, Options::default())
    }
}
