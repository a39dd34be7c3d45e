//! The batch workload: each atomic batch gets several keys and, if it writes, puts each key after its get.

use quorate_proto::v1::{self, operation::Operation as Kind};
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::transactions::operation;
use super::{Client, to_completion};
use crate::request::{Level, RequestResult, decode_value, encode_key, encode_value};

/// Maximum number of keys per batch.
const KEYS_MAX: u64 = 3;

impl Client {
    pub(super) async fn batch(&mut self) {
        let writes = self.rng.percent(60);
        let count = 2 + self.rng.below(KEYS_MAX - 1);
        let mut keys: Vec<i64> = (0..count).map(|_| self.keys.key(&mut self.rng)).collect();
        keys.sort_unstable();
        keys.dedup();
        let keys = keys.into_iter();
        let keys = keys.map(|key| (key, writes.then(|| self.keys.value())));
        let keys: Vec<(i64, Option<i64>)> = keys.collect();
        let input = keys.iter().flat_map(|(key, value)| {
            let write = value.map(|value| json!(["w", key, value]));
            std::iter::once(json!(["r", key, null])).chain(write)
        });
        let call = self.keyless_call("txn", input.collect());
        let run = self.run_batch(&keys).await;
        let (end, value) = to_completion(&run, Json::clone);
        self.end(&call, end, &value);
    }

    async fn run_batch(&mut self, keys: &[(i64, Option<i64>)]) -> RequestResult<Json> {
        let (at, timeout) = (self.node(), self.random_timeout());
        let operations = keys.iter().flat_map(|(key, value)| {
            let get = operation(Kind::Get(v1::operation::Get {
                key: encode_key(*key),
            }));
            let put = value.map(|value| {
                operation(Kind::Put(v1::operation::Put {
                    key: encode_key(*key),
                    value: encode_value(value),
                    ..v1::operation::Put::default()
                }))
            });
            std::iter::once(get).chain(put)
        });
        let request = v1::BatchRequest {
            keyspace: self.recorder.workload().keyspace().to_owned(),
            operations: operations.collect(),
            consistency: Level::Linearizable.to_proto(),
            request_id: Some(self.next_request_id(at)),
        };
        let response = match self.world.send(at, timeout, Request::Batch(request)).await {
            RequestResult::Done(Response::Batch(response)) => response,
            RequestResult::Done(_) | RequestResult::Unknown => return RequestResult::Unknown,
            RequestResult::Rejected => return RequestResult::Rejected,
        };
        let errors = response.results.iter().filter_map(|one| one.error.as_ref());
        let mut effects = errors.map(|error| error.effect.as_str()).peekable();
        if effects.peek().is_some() {
            // The batch is within one range, so either all of it was rejected or the outcome is unknown.
            return if effects.all(|effect| effect == "none") {
                RequestResult::Rejected
            } else {
                RequestResult::Unknown
            };
        }
        let mut results = response.results.into_iter();
        let mut steps = Vec::new();
        for (key, value) in keys {
            let entry = results.next().and_then(|got| got.entry);
            steps.push(json!([
                "r",
                key,
                entry.map(|entry| decode_value(&entry.value))
            ]));
            if value.is_some() {
                results.next();
                steps.push(json!(["w", key, value]));
            }
        }
        RequestResult::Done(Json::Array(steps))
    }
}
