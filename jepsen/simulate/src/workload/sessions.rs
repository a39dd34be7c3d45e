//! The session workload: sessions carry their tokens across nodes, levels and stores. Each client writes
//! increasing numbers to its own key and reads the keys of all clients, so the number read is the key's
//! version at every level.

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::Client;
use crate::history::{Call, CallOutcome};
use crate::request::{Level, RequestResult, decode_value, encode_key, encode_value};

/// Percentage of calls on a client's own key. Reading its own writes tests a session best.
const OWN_PERCENT: u64 = 80;

/// The token of a session that has seen nothing.
pub(super) const EMPTY_TOKEN: &[u8] = &[0];

impl Client {
    pub(super) async fn session(&mut self) {
        // A new client gets a new key: its predecessor's unresolved write may still apply to the old key.
        let own = self.number as i64;
        let others = self.world.plan.clients as u64;
        match self.rng.percent(OWN_PERCENT) {
            true if self.rng.percent(50) => self.write_version(own).await,
            true => self.read_version(own).await,
            false => {
                let other = self.rng.below(others) as i64;
                self.read_version(other).await;
            }
        }
    }

    pub(super) fn with_token(&self, level: Level) -> Option<v1::Consistency> {
        let session_token = self.token.clone();
        level.to_proto().map(|consistency| v1::Consistency {
            session_token,
            ..consistency
        })
    }

    pub(super) fn update_token(&mut self, receipt: Option<v1::Receipt>) {
        self.token = receipt.unwrap_or_default().session_token;
    }

    async fn read_version(&mut self, key: i64) {
        let (at, timeout) = (self.node(), self.random_timeout());
        let level = if self.rng.percent(50) {
            Level::Session
        } else {
            self.eventual().for_reads()
        };
        let call = self.call("read", key, Json::Null);
        let request = Request::Get(v1::GetRequest {
            keyspace: self.recorder.workload().keyspace().to_owned(),
            key: encode_key(key),
            consistency: self.with_token(level),
            at_revision: 0,
        });
        match self.world.send(at, timeout, request).await {
            RequestResult::Done(Response::Get(got)) => {
                let entries = got.entry.iter().chain(&got.siblings);
                let highest = entries.map(|entry| decode_value(&entry.value)).max();
                self.update_token(got.receipt);
                let output = json!({"value": highest, "version": highest.unwrap_or(0)});
                self.end(&call, CallOutcome::Ok, &output);
            }
            // A read has no effect, so one without a result is recorded as failed, not unknown.
            RequestResult::Done(_) | RequestResult::Unknown | RequestResult::Rejected => {
                self.end(&call, CallOutcome::Fail, &Json::Null);
            }
        }
    }

    async fn write_version(&mut self, key: i64) {
        let (at, timeout) = (self.node(), self.random_timeout());
        let level = if self.rng.percent(50) {
            Level::Linearizable
        } else {
            self.eventual()
        };
        let version = self.keys.value();
        let call = self.call("write", key, json!(version));
        if level == Level::Linearizable && self.rng.percent(40) {
            let (target, consistency) = ((key, version), self.with_token(level));
            let put = self
                .put_with_second_key(at, timeout, target, consistency)
                .await;
            return self.complete_write(&call, version, put, |done| done.receipt);
        }
        let request = Request::Put(v1::PutRequest {
            keyspace: self.recorder.workload().keyspace().to_owned(),
            key: encode_key(key),
            value: encode_value(version),
            consistency: self.with_token(level),
            ..v1::PutRequest::default()
        });
        let put = match self.world.send(at, timeout, request).await {
            RequestResult::Done(Response::Put(put)) => RequestResult::Done(put),
            RequestResult::Done(_) | RequestResult::Unknown => RequestResult::Unknown,
            RequestResult::Rejected => RequestResult::Rejected,
        };
        self.complete_write(&call, version, put, |done| done.receipt);
    }

    fn complete_write<T>(
        &mut self,
        call: &Call,
        version: i64,
        written: RequestResult<T>,
        receipt: impl FnOnce(T) -> Option<v1::Receipt>,
    ) {
        match written {
            RequestResult::Done(done) => {
                self.update_token(receipt(done));
                let output = json!({"value": version, "version": version});
                self.end(call, CallOutcome::Ok, &output);
            }
            RequestResult::Rejected => self.end(call, CallOutcome::Fail, &Json::Null),
            RequestResult::Unknown => {
                self.end(call, CallOutcome::Unknown, &Json::Null);
                self.token = Bytes::from_static(EMPTY_TOKEN);
            }
        }
    }
}
