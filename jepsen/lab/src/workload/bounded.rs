//! Bounded-staleness reads at any node. Each caller writes increasing numbers to its own key and reads
//! all callers' keys. The value read is therefore the version, and each missed write has a known
//! acknowledgement time.

use std::time::Duration;

use async_trait::async_trait;
use quorate_client::{ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Ladder, Level};
use serde_json::json;

use super::Workload;
use super::keys::{Versions, name};
use crate::caller::{Ask, Caller, Told, number};

/// The percentage of calls that go to a random node instead of the caller's home node.
const STRAYS_PERCENT: usize = 60;
const AGE_USUAL: Duration = Duration::from_millis(1_200);

/// The `bounded` workload.
pub(super) struct Bounded {
    age: Duration,
    /// The last version attempted for each key. Only one process writes a key.
    versions: Versions,
}

impl Bounded {
    pub(super) fn new(level: Option<Level>) -> Self {
        let age = match level {
            Some(Level::Bounded(age)) => age,
            Some(_) | None => AGE_USUAL,
        };
        Self {
            age,
            versions: Versions::default(),
        }
    }

    async fn read(&self, caller: &mut Caller) {
        let Some(key) = self.versions.any(&mut caller.random) else {
            return;
        };
        let client = caller.client(STRAYS_PERCENT);
        let ask = Ask {
            f: "read",
            key: Some(key),
            value: json!({"bound_ms": self.age.as_millis() as u64}),
        };
        let options = ReadOptions {
            ladder: Some(Ladder::from(Level::Bounded(self.age))),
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

    async fn write(&self, caller: &mut Caller) {
        let key = caller.process();
        let client = caller.client(STRAYS_PERCENT);
        let version = self.versions.next(key);
        let ask = Ask {
            f: "write",
            key: Some(key),
            value: json!(version),
        };
        let options = WriteOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ..WriteOptions::default()
        };
        caller
            .call(ask, async {
                let written = client.put_with(name(key), version.to_string(), options);
                written.await?;
                Ok(Told::Done(
                    json!({"value": version, "version": version}),
                    (),
                ))
            })
            .await;
    }
}

#[async_trait]
impl Workload for Bounded {
    async fn step(&self, caller: &mut Caller) {
        if caller.random.percent(40) {
            self.write(caller).await
        } else {
            self.read(caller).await
        }
    }

    fn model(&self) -> (Model, Options) {
        (Model::Bounded, Options::default())
    }
}
