//! The session workload: sessions carry their tokens across nodes, levels and stores. Each client writes
//! increasing numbers to its own key and reads the keys of all clients, so the number read is the key's
//! version at every level.

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::{Client, for_reads};
use crate::ask::{Asked, Level, name, number, text};
use crate::history::{Call, End};

/// Percentage of calls on a client's own key. Reading its own writes tests a session best.
const OWN_PERCENT: u64 = 80;

/// The token of a session that has seen nothing.
pub(super) const BEGIN: &[u8] = &[0];

impl Client {
    pub(super) async fn session(&mut self) {
        // A new client gets a new key: its predecessor's unresolved write may still apply to the old key.
        let own = self.number as i64;
        let others = self.world.plan.clients as u64;
        match self.dice.percent(OWN_PERCENT) {
            true if self.dice.percent(50) => self.write_version(own).await,
            true => self.read_version(own).await,
            false => {
                let other = self.dice.below(others) as i64;
                self.read_version(other).await;
            }
        }
    }

    fn with_token(&self, level: Level) -> Option<v1::Consistency> {
        let session_token = self.token.clone();
        level.wire().map(|consistency| v1::Consistency {
            session_token,
            ..consistency
        })
    }

    fn remember(&mut self, receipt: Option<v1::Receipt>) {
        let token = receipt.map_or(Bytes::new(), |receipt| receipt.session_token);
        if token.is_empty() {
            self.world
                .report_violation("response has no session token".to_owned());
        } else {
            self.token = token;
        }
    }

    async fn read_version(&mut self, key: i64) {
        let (at, within) = (self.node(), self.within());
        let level = if self.dice.percent(50) {
            Level::Session
        } else {
            for_reads(self.eventual())
        };
        let call = self.call("read", key, Json::Null);
        let request = Request::Get(v1::GetRequest {
            keyspace: self.tape.work().keyspace().to_owned(),
            key: name(key),
            consistency: self.with_token(level),
            at_revision: 0,
        });
        match self.world.ask(at, within, request).await {
            Asked::Done(Response::Get(got)) => {
                let entries = got.entry.iter().chain(&got.siblings);
                let highest = entries.map(|entry| number(&entry.value)).max();
                self.remember(got.receipt);
                let told = json!({"value": highest, "version": highest.unwrap_or(0)});
                self.end(&call, End::Ok, &told);
            }
            // A read has no effect, so one without a result is recorded as failed, not unknown.
            Asked::Done(_) | Asked::Unknown | Asked::Refused => {
                self.end(&call, End::Fail, &Json::Null);
            }
        }
    }

    async fn write_version(&mut self, key: i64) {
        let (at, within) = (self.node(), self.within());
        let level = if self.dice.percent(50) {
            Level::Linearizable
        } else {
            self.eventual()
        };
        let version = self.keys.value();
        let call = self.call("write", key, json!(version));
        if level == Level::Linearizable && self.dice.percent(40) {
            let (place, consistency) = ((key, version), self.with_token(level));
            let put = self.put_beside(at, within, place, consistency).await;
            return self.written(&call, version, put, |done| done.receipt);
        }
        let request = Request::Put(v1::PutRequest {
            keyspace: self.tape.work().keyspace().to_owned(),
            key: name(key),
            value: text(version),
            consistency: self.with_token(level),
            ..v1::PutRequest::default()
        });
        let put = match self.world.ask(at, within, request).await {
            Asked::Done(Response::Put(put)) => Asked::Done(put),
            Asked::Done(_) | Asked::Unknown => Asked::Unknown,
            Asked::Refused => Asked::Refused,
        };
        self.written(&call, version, put, |done| done.receipt);
    }

    fn written<T>(
        &mut self,
        call: &Call,
        version: i64,
        written: Asked<T>,
        receipt: impl FnOnce(T) -> Option<v1::Receipt>,
    ) {
        match written {
            Asked::Done(done) => {
                self.remember(receipt(done));
                let told = json!({"value": version, "version": version});
                self.end(call, End::Ok, &told);
            }
            Asked::Refused => self.end(call, End::Fail, &Json::Null),
            Asked::Unknown => {
                self.end(call, End::Unknown, &Json::Null);
                self.token = Bytes::from_static(BEGIN);
            }
        }
    }
}
