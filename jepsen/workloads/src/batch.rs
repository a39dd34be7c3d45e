//! Single-range batches that read several keys and may then write them. Such a batch is one log entry,
//! so it is atomic.

use async_trait::async_trait;
use quorate_client::{Client, ClientError, Operation};
use quorate_jepsen::{Model, Options};
use quorate_types::{Effect, Level, Reason};
use serde_json::{Value as Json, json};

use crate::requests::{number, problem, write_at};
use crate::{Caller, Keys, Response, Workload, name};

const RANDOM_NODE_PERCENT: usize = 15;
/// Maximum keys in a batch.
const KEYS_MAX: usize = 3;

/// The `batch` workload, on these keys.
pub struct Batch(pub Keys);

/// Reads each key and writes its new value, if it has one, in one batch.
async fn run(client: &Client, keys: &[(i64, Option<i64>)]) -> Result<Response<()>, ClientError> {
    let mut operations = Vec::new();
    for (key, value) in keys {
        operations.push(Operation::get(name(*key)));
        operations.extend(value.map(|value| Operation::put(name(*key), value.to_string())));
    }
    let batch = client.batch_with(operations, write_at(Level::Linearizable));
    let results = batch.await?.results;
    // The batch is within one range, so either all of it was rejected or the outcome is unknown. The retry of an
    // applied batch fails in part if the values that it read have been collected.
    let is_unknown = |error: &&ClientError| {
        error.effect() != Effect::None || error.reason() == Some(Reason::RevisionCollected)
    };
    let mut errors = results.iter().filter_map(|result| result.as_ref().err());
    if let Some(error) = errors.find(is_unknown) {
        return Ok(Response::Unknown(problem(error)));
    }
    let mut results = results.into_iter();
    let mut completed = Vec::new();
    for (key, value) in keys {
        let entry = results.next().transpose()?.and_then(|got| got.entry);
        completed.push(json!(["r", key, entry.map(|entry| number(&entry.value))]));
        if value.is_some() {
            results.next().transpose()?;
            completed.push(json!(["w", key, value]));
        }
    }
    Ok(Response::Done(Json::Array(completed), ()))
}

/// Runs a batch and records it as a transaction.
async fn call(caller: &mut Caller, keys: &[(i64, Option<i64>)]) {
    let client = caller.client(RANDOM_NODE_PERCENT);
    let mut invoked = Vec::new();
    for (key, value) in keys {
        invoked.push(json!(["r", key, null]));
        invoked.extend(value.map(|value| json!(["w", key, value])));
    }
    let batch = run(&client, keys);
    caller.call("txn", None, invoked.into(), batch).await;
}

#[async_trait]
impl Workload for Batch {
    async fn step(&self, caller: &mut Caller) {
        let writes = caller.random.percent(60);
        let count = 2 + caller.random.below(KEYS_MAX - 1);
        let mut keys: Vec<i64> = (0..count).map(|_| self.0.key(&mut caller.random)).collect();
        keys.sort_unstable();
        keys.dedup();
        let with_value = |key| (key, writes.then(|| self.0.value()));
        let keys = Vec::from_iter(keys.into_iter().map(with_value));
        call(caller, &keys).await;
    }

    async fn finish(&self, caller: &mut Caller) {
        for key in self.0.used() {
            call(caller, &[(key, None)]).await;
        }
    }

    fn model(&self) -> (Model, Options) {
        let options = Options { closed: true, ..Options::default() };
        (Model::RwRegister, options)
    }
}
