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
use crate::caller::{Caller, Invocation, Response, number};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 60;
const DEFAULT_AGE: Duration = Duration::from_millis(1_200);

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
            Some(_) | None => DEFAULT_AGE,
        };
        Self {
            age,
            versions: Versions::default(),
        }
    }

    async fn read(&self, caller: &mut Caller) {
        let Some(key) = self.versions.random_key(&mut caller.random) else {
            return;
        };
        let client = caller.client(RANDOM_NODE_PERCENT);
        let invocation = Invocation {
            f: "read",
            key: Some(key),
            value: json!({"bound_ms": self.age.as_millis() as u64}),
        };
        let options = ReadOptions {
            ladder: Some(Ladder::from(Level::Bounded(self.age))),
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

    async fn write(&self, caller: &mut Caller) {
        let key = caller.process();
        let client = caller.client(RANDOM_NODE_PERCENT);
        let version = self.versions.next(key);
        let invocation = Invocation {
            f: "write",
            key: Some(key),
            value: json!(version),
        };
        let options = WriteOptions {
            ladder: Some(Ladder::from(Level::Linearizable)),
            ..WriteOptions::default()
        };
        caller
            .call(invocation, async {
                let written = client.put_with(name(key), version.to_string(), options);
                written.await?;
                Ok(Response::Done(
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
