//! The TTL workload: writes expiring values and immediately replaces them with permanent ones. The
//! replacements must survive, and replicas must agree on which values expired. Each client has its own keys
//! and reads one only while its latest value is permanent, so reading anything older is a lost write.

use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::Client;
use crate::history::CallOutcome;
use crate::request::{Level, RequestResult, encode_key, encode_value};

/// Number of keys per client, and the stride between clients' keys.
const KEYS: u64 = 3;
const KEY_STRIDE: i64 = 4;
/// Maximum TTL of an expiring value.
const TTL_MAX_MILLIS: u64 = 900;

/// The last version that the client tried to write to a key, and whether its value is known to be permanent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LastWrite {
    version: i64,
    is_permanent: bool,
}

impl Client {
    pub(super) async fn expiring(&mut self) {
        let key = self.number as i64 * KEY_STRIDE + self.rng.below(KEYS) as i64;
        let ttl_ms = 100 + self.rng.below(TTL_MAX_MILLIS - 100);
        match self.rng.below(100) {
            0..15 => {
                self.write_with_ttl(key, ttl_ms).await;
            }
            15..55 => {
                if self.write_with_ttl(key, ttl_ms).await && self.write_with_ttl(key, 0).await {
                    self.last_writes.entry(key).or_default().is_permanent = true;
                }
            }
            _ if self
                .last_writes
                .get(&key)
                .is_some_and(|last| last.is_permanent) =>
            {
                self.read_permanent(key).await;
            }
            _ => {
                if self.write_with_ttl(key, 0).await {
                    self.last_writes.entry(key).or_default().is_permanent = true;
                }
            }
        }
    }

    /// Writes a key's next version with a TTL of `ttl_ms`, where 0 means no expiry. Returns whether it
    /// succeeded.
    async fn write_with_ttl(&mut self, key: i64, ttl_ms: u64) -> bool {
        let (at, timeout) = (self.node(), self.random_timeout());
        let last = self.last_writes.entry(key).or_default();
        last.version += 1;
        last.is_permanent = false;
        let version = last.version;
        let call = self.call("write", key, json!(version));
        let request = Request::Put(v1::PutRequest {
            keyspace: self.recorder.workload().keyspace().to_owned(),
            key: encode_key(key),
            value: encode_value(version),
            consistency: Level::Linearizable.to_proto(),
            ttl_ms,
            request_id: Some(self.next_request_id(at)),
            ..v1::PutRequest::default()
        });
        let (end, output) = match self.world.send(at, timeout, request).await {
            RequestResult::Done(Response::Put(_)) => (
                CallOutcome::Ok,
                json!({"value": version, "version": version}),
            ),
            RequestResult::Rejected => (CallOutcome::Fail, Json::Null),
            RequestResult::Done(_) | RequestResult::Unknown => (CallOutcome::Unknown, Json::Null),
        };
        self.end(&call, end, &output);
        end == CallOutcome::Ok
    }

    async fn read_permanent(&mut self, key: i64) {
        let (at, timeout) = (self.node(), self.random_timeout());
        let call = self.call("read", key, Json::Null);
        let read = self
            .world
            .read(at, self.keyspace_and_key(key), Level::Linearizable, timeout);
        let (end, output) = match read.await {
            RequestResult::Done(seen) => {
                let value = seen.values.first().copied();
                let output = json!({"value": value, "version": value.unwrap_or(0)});
                (CallOutcome::Ok, output)
            }
            // A read has no effect, so one without a result is recorded as failed, not unknown.
            RequestResult::Rejected | RequestResult::Unknown => (CallOutcome::Fail, Json::Null),
        };
        self.end(&call, end, &output);
    }
}
