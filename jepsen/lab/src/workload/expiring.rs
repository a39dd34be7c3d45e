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
use crate::caller::{Ask, Caller, Told, number};

/// The percentage of calls that go to a random node instead of the caller's home node.
const STRAYS_PERCENT: usize = 30;
/// The number of keys that each caller uses at a time.
const KEYS: usize = 4;
/// The distance between the key numbers of consecutive processes.
const KEYS_APART: i64 = 16;
/// The range of TTLs.
const TTL_LEAST: Duration = Duration::from_millis(100);
const TTL_MOST: Duration = Duration::from_millis(900);

/// The `expiring` workload.
#[derive(Default)]
pub(super) struct Expiring {
    last: Mutex<BTreeMap<i64, Last>>,
}

/// A key's last attempted version, and whether its value is known to have no TTL.
#[derive(Clone, Copy, Default)]
struct Last {
    version: i64,
    stays: bool,
}

impl Expiring {
    fn key(caller: &mut Caller) -> i64 {
        let at = i64::try_from(caller.random.below(KEYS)).expect("the key count is small");
        caller.process() * KEYS_APART + at
    }

    fn note(&self, key: i64, change: impl FnOnce(&mut Last)) -> Last {
        let mut last = self.last.lock().expect("lock is not poisoned");
        let last = last.entry(key).or_default();
        change(last);
        *last
    }

    async fn write(&self, caller: &mut Caller, key: i64, ttl: Option<Duration>) -> bool {
        let client = caller.client(STRAYS_PERCENT);
        let noted = self.note(key, |last| {
            last.version += 1;
            last.stays = false;
        });
        let version = noted.version;
        let ask = Ask {
            f: "write",
            key: Some(key),
            value: json!(version),
        };
        let options = WriteOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ttl,
            ..WriteOptions::default()
        };
        let write = caller.call(ask, async {
            let written = client.put_with(name(key), version.to_string(), options);
            written.await?;
            Ok(Told::Done(
                json!({"value": version, "version": version}),
                (),
            ))
        });
        write.await.is_some()
    }

    async fn read(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(STRAYS_PERCENT);
        let ask = Ask {
            f: "read",
            key: Some(key),
            value: Json::Null,
        };
        let options = ReadOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ..ReadOptions::default()
        };
        caller
            .call(ask, async {
                let got = client.get_with(name(key), options).await?;
                let value = got.entry.map(|entry| number(&entry.value));
                let told = json!({"value": value, "version": value.unwrap_or(0)});
                Ok(Told::Done(told, ()))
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
                let ttl = caller.random.between(TTL_LEAST, TTL_MOST);
                self.write(caller, key, Some(ttl)).await;
            }
            15..55 => {
                let ttl = caller.random.between(TTL_LEAST, TTL_MOST);
                if self.write(caller, key, Some(ttl)).await && self.write(caller, key, None).await {
                    self.note(key, |last| last.stays = true);
                }
            }
            _ if self.note(key, |_| ()).stays => self.read(caller, key).await,
            _ => {
                if self.write(caller, key, None).await {
                    self.note(key, |last| last.stays = true);
                }
            }
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Sessions, Options::default())
    }
}
