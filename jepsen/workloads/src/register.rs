//! Independent linearizable registers: read, write and compare-and-set.

use async_trait::async_trait;
use quorate_client::{CasOutcome, Expect, ReadOptions, WriteOptions};
use quorate_jepsen::{Model, Options};
use quorate_types::{Ladder, Level};
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::{Keys, name};
use crate::caller::{Caller, Invocation, LastRead, Response, number};

/// The percentage of calls that go to a random node instead of the caller's home node.
const RANDOM_NODE_PERCENT: usize = 15;

/// The `register` workload.
pub(super) struct Register {
    keys: Keys,
}

impl Default for Register {
    fn default() -> Self {
        Self {
            keys: Keys::new(4, 150),
        }
    }
}

fn strong() -> Option<Ladder> {
    Some(Ladder::from(Level::Linearizable))
}

impl Register {
    async fn read(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let invocation = Invocation {
            f: "read",
            key: Some(key),
            value: Json::Null,
        };
        let options = ReadOptions {
            ladder: strong(),
            ..ReadOptions::default()
        };
        let read = caller.call(invocation, async {
            let response = client.get_with(name(key), options).await?;
            let value = response.entry.map(|entry| number(&entry.value));
            Ok(Response::Done(json!(value), value))
        });
        if let Some(value) = read.await {
            let values = value.into_iter().collect();
            let context = Default::default();
            caller.last_reads.insert(key, LastRead { values, context });
        }
    }

    async fn write(&self, caller: &mut Caller, key: i64) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let value = self.keys.value();
        let invocation = Invocation {
            f: "write",
            key: Some(key),
            value: json!(value),
        };
        let options = WriteOptions {
            ladder: strong(),
            ..WriteOptions::default()
        };
        caller
            .call(invocation, async {
                client
                    .put_with(name(key), value.to_string(), options)
                    .await?;
                Ok(Response::Done(json!(value), ()))
            })
            .await;
    }

    async fn compare_and_set(&self, caller: &mut Caller, key: i64, seen: &LastRead) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let old = seen.values.first().copied();
        let new = self.keys.value();
        let expect = match old {
            Some(old) => Expect::Value(old.to_string().into()),
            None => Expect::Absent,
        };
        let value = json!([old, new]);
        let invocation = Invocation {
            f: "cas",
            key: Some(key),
            value: value.clone(),
        };
        let options = WriteOptions {
            ladder: strong(),
            ..WriteOptions::default()
        };
        caller
            .call(invocation, async {
                let set = client.compare_and_set(name(key), expect, new.to_string(), options);
                Ok(match set.await? {
                    CasOutcome::Done(_) => Response::Done(value, ()),
                    CasOutcome::Refused { .. } => Response::Refused,
                })
            })
            .await;
    }
}

#[async_trait]
impl Workload for Register {
    async fn step(&self, caller: &mut Caller) {
        let key = self.keys.key(&mut caller.random);
        match (caller.random.below(100), caller.last_reads.remove(&key)) {
            (65.., Some(seen)) => self.compare_and_set(caller, key, &seen).await,
            (40..65, _) => self.write(caller, key).await,
            (_, _) => self.read(caller, key).await,
        }
    }

    async fn finish(&self, caller: &mut Caller) {
        for key in self.keys.used() {
            self.read(caller, key).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        let options = Options {
            independent: true,
            ..Options::default()
        };
        (Model::CasRegister, options)
    }
}
