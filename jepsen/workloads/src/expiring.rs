//! Writes values with a TTL and immediately overwrites them with values that have none. The new values
//! must persist, and replicas must agree on which values expired.
//!
//! Each caller writes increasing numbers to its own keys. It reads a key only while the last value has
//! no TTL, so a lower result means that the value was lost. Clients never observe expiry; the recovery
//! check verifies that all replicas removed the same values.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Ladder, Level};
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::name;
use crate::caller::{Caller, Invocation, Response, number};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 30;
/// The number of keys that each caller uses at a time.
const KEYS: usize = 4;
/// The distance between the key numbers of consecutive processes.
const KEY_STRIDE: i64 = 16;
/// The range of TTLs.
const TTL_MIN: Duration = Duration::from_millis(100);
const TTL_MAX: Duration = Duration::from_millis(900);

/// The `expiring` workload.
#[derive(Default)]
pub(super) struct Expiring {
    state: Mutex<BTreeMap<i64, KeyState>>,
}

/// A key's last attempted version, and whether its value is known to have no TTL.
#[derive(Clone, Copy, Default)]
struct KeyState {
    version: i64,
    is_persistent: bool,
}

impl Expiring {
    fn key(caller: &mut Caller) -> i64 {
        let at = i64::try_from(caller.random.below(KEYS)).expect("the key count is small");
        caller.process() * KEY_STRIDE + at
    }

    fn update(&self, key: i64, change: impl FnOnce(&mut KeyState)) -> KeyState {
        let mut state = self.state.lock().expect("lock is not poisoned");
        let state = state.entry(key).or_default();
        change(state);
        *state
    }

    async fn write(&self, caller: &mut Caller, key: i64, ttl: Option<Duration>) -> bool {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let updated = self.update(key, |state| {
            state.version += 1;
            state.is_persistent = false;
        });
        let version = updated.version;
        let invocation = Invocation {
            f: "write",
            key: Some(key),
            value: json!(version),
        };
        let options = WriteOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ttl,
            ..WriteOptions::default()
        };
        let write = caller.call(invocation, async {
            let written = client.put_with(name(key), version.to_string(), options);
            written.await?;
            Ok(Response::Done(
                json!({"value": version, "version": version}),
                (),
            ))
        });
        write.await.is_some()
    }

    async fn read(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let invocation = Invocation {
            f: "read",
            key: Some(key),
            value: Json::Null,
        };
        let options = ReadOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ..ReadOptions::default()
        };
        caller
            .call(invocation, async {
                let response = client.get_with(name(key), options).await?;
                let value = response.entry.map(|entry| number(&entry.value));
                let result = json!({"value": value, "version": value.unwrap_or(0)});
                Ok(Response::Done(result, ()))
            })
            .await;
    }
}

#[async_trait]
impl Workload for Expiring {
    async fn step(&self, caller: &mut Caller) {
        let key = Self::key(caller);
        match caller.random.below(100) {
            // Let this value expire.
            0..15 => {
                let ttl = caller.random.between(TTL_MIN, TTL_MAX);
                self.write(caller, key, Some(ttl)).await;
            }
            15..55 => {
                let ttl = caller.random.between(TTL_MIN, TTL_MAX);
                if self.write(caller, key, Some(ttl)).await && self.write(caller, key, None).await {
                    self.update(key, |state| state.is_persistent = true);
                }
            }
            _ if self.update(key, |_| ()).is_persistent => self.read(caller, key).await,
            _ => {
                if self.write(caller, key, None).await {
                    self.update(key, |state| state.is_persistent = true);
                }
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Sessions, Options::default())
    }
}
