//! Single-range batches that read several keys and may then write them. Such a batch is one log entry,
//! so it is atomic.

use async_trait::async_trait;
use quorate_client::{Client, ClientError, Operation};
use quorate_jepsen::{Model, Options};
use serde_json::{Value as Json, json};

use super::Workload;
use super::keys::{Keys, name};
use crate::caller::{Caller, Invocation, Response, number};

const RANDOM_NODE_PERCENT: usize = 15;
/// Maximum keys in a batch.
const KEYS_MAX: usize = 3;

/// The `batch` workload.
pub(super) struct Batch {
    keys: Keys,
}

impl Default for Batch {
    fn default() -> Self {
        Self {
            keys: Keys::new(4, 80),
        }
    }
}

/// Reads each key and writes its new value, if it has one, in one batch. Records it as a transaction.
async fn run(client: &Client, keys: &[(i64, Option<i64>)]) -> Result<Response<()>, ClientError> {
    let mut operations = Vec::new();
    for (key, value) in keys {
        operations.push(Operation::get(name(*key)));
        let put = value.map(|value| Operation::put(name(*key), value.to_string()));
        operations.extend(put);
    }
    let mut results = client.batch(operations).await?.results.into_iter();
    let mut completed = Vec::new();
    for (key, value) in keys {
        let response = results
            .next()
            .transpose()?
            .and_then(|response| response.entry);
        completed.push(json!([
            "r",
            key,
            response.map(|entry| number(&entry.value))
        ]));
        if value.is_some() {
            results.next().transpose()?;
            completed.push(json!(["w", key, value]));
        }
    }
    Ok(Response::Done(Json::Array(completed), ()))
}

#[async_trait]
impl Workload for Batch {
    async fn step(&self, caller: &mut Caller) {
        let client = caller.client(RANDOM_NODE_PERCENT);
        let writes = caller.random.percent(60);
        let count = 2 + caller.random.below(KEYS_MAX - 1);
        let mut keys: Vec<i64> = (0..count)
            .map(|_| self.keys.key(&mut caller.random))
            .collect();
        keys.sort_unstable();
        keys.dedup();
        let keys: Vec<(i64, Option<i64>)> = keys
            .into_iter()
            .map(|key| (key, writes.then(|| self.keys.value())))
            .collect();
        let mut invoked = Vec::new();
        for (key, value) in &keys {
            invoked.push(json!(["r", key, null]));
            invoked.extend(value.map(|value| json!(["w", key, value])));
        }
        let invocation = Invocation {
            f: "txn",
            key: None,
            value: Json::Array(invoked),
        };
        caller.call(invocation, run(&client, &keys)).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        let client = caller.client(0);
        for key in self.keys.used() {
            let invocation = Invocation {
                f: "txn",
                key: None,
                value: json!([["r", key, null]]),
            };
            caller.call(invocation, run(&client, &[(key, None)])).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        let options = Options {
            closed: true,
            ..Options::default()
        };
        (Model::RwRegister, options)
    }
}
