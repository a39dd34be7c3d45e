//! The list-append workload: transactions of appends and reads on lists, in one range or several. A
//! transaction reads all its keys atomically, then writes on condition that none of them has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::expect::State;
use quorate_proto::v1::{self, operation::Operation as Kind};
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::Client;
use crate::ask::{Asked, Level, name, text};
use crate::history::End;

/// Maximum number of steps per transaction.
const STEPS_MAX: u64 = 4;

#[derive(Clone, Copy)]
enum Step {
    Append(i64, i64),
    Read(i64),
}

impl Step {
    fn key(self) -> i64 {
        match self {
            Step::Append(key, _) | Step::Read(key) => key,
        }
    }
}

/// A snapshot of a transaction's keys: each key's list, and the entry that must be unchanged at commit.
type Found = BTreeMap<i64, (Vec<i64>, Option<v1::KeyValue>)>;

fn list(value: &[u8]) -> Vec<i64> {
    // Report an unparsable value as an element that no client appended.
    serde_json::from_slice(value).unwrap_or_else(|_| vec![i64::MIN])
}

pub(super) fn operation(kind: Kind) -> v1::Operation {
    v1::Operation {
        operation: Some(kind),
    }
}

impl Client {
    pub(super) async fn transaction(&mut self) {
        let count = 1 + self.dice.below(STEPS_MAX);
        let mut steps = Vec::new();
        for _ in 0..count {
            let key = self.keys.key(&mut self.dice);
            steps.push(if self.dice.percent(50) {
                Step::Append(key, self.keys.value())
            } else {
                Step::Read(key)
            });
        }
        let asked = steps.iter().map(|step| match step {
            Step::Append(key, value) => json!(["append", key, value]),
            Step::Read(key) => json!(["r", key, null]),
        });
        let call = self.keyless_call("txn", asked.collect());
        let (end, told) = self.transact(&steps).await;
        self.end(&call, end, &told);
    }

    /// Runs the steps optimistically on a snapshot, and commits if it is unchanged.
    async fn transact(&mut self, steps: &[Step]) -> (End, Json) {
        let Some(found) = self.state_of(steps).await else {
            // Nothing has been written yet, so a failed read is a definite failure.
            return (End::Fail, Json::Null);
        };
        let lists = found.iter().map(|(key, (list, _))| (*key, list.clone()));
        let mut lists: BTreeMap<i64, Vec<i64>> = lists.collect();
        let mut told = Vec::new();
        let mut changed = BTreeMap::new();
        for step in steps {
            match step {
                Step::Append(key, value) => {
                    let list = lists.entry(*key).or_default();
                    list.push(*value);
                    changed.insert(*key, json!(list).to_string());
                    told.push(json!(["append", key, value]));
                }
                Step::Read(key) => told.push(json!(["r", key, lists.get(key)])),
            }
        }
        let told = Json::Array(told);
        if changed.is_empty() {
            return (End::Ok, told);
        }
        match self.write_under(found, changed).await {
            Asked::Done(true) => (End::Ok, told),
            Asked::Done(false) | Asked::Refused => (End::Fail, Json::Null),
            Asked::Unknown => (End::Unknown, Json::Null),
        }
    }

    async fn state_of(&mut self, steps: &[Step]) -> Option<Found> {
        let mut keys: Vec<i64> = steps.iter().map(|step| step.key()).collect();
        keys.sort_unstable();
        keys.dedup();
        let gets = keys.iter().map(|key| {
            let key = name(*key);
            operation(Kind::Get(v1::operation::Get { key }))
        });
        let request = v1::TxnRequest {
            then: gets.collect(),
            ..self.txn()
        };
        let (at, within) = (self.node(), self.within());
        let asked = self.world.ask(at, within, Request::Txn(request)).await;
        let Asked::Done(Response::Txn(done)) = asked else {
            return None;
        };
        let entries = done.results.into_iter().map(|result| {
            let entry = result.entry.filter(|_| result.found);
            let list = entry.as_ref().map(|entry| list(&entry.value));
            (list.unwrap_or_default(), entry)
        });
        Some(keys.into_iter().zip(entries).collect())
    }

    async fn write_under(&mut self, found: Found, changed: BTreeMap<i64, String>) -> Asked<bool> {
        let by_revision = self.dice.percent(50);
        let compare = found.into_iter().map(|(key, (_, entry))| {
            let state = match entry {
                Some(entry) if by_revision => State::Revision(entry.revision),
                Some(entry) => State::Value(entry.value),
                None => State::Absent(true),
            };
            v1::Compare {
                key: name(key),
                expect: Some(v1::Expect { state: Some(state) }),
            }
        });
        let puts = changed.into_iter().map(|(key, value)| {
            operation(Kind::Put(v1::operation::Put {
                key: name(key),
                value: Bytes::from(value),
                ..v1::operation::Put::default()
            }))
        });
        let request = v1::TxnRequest {
            compare: compare.collect(),
            then: puts.collect(),
            ..self.txn()
        };
        let (at, within) = (self.node(), self.within());
        self.succeeds(at, within, request).await
    }

    /// Runs a transaction and returns whether its conditions held.
    pub(super) async fn succeeds(
        &self,
        at: usize,
        within: Duration,
        request: v1::TxnRequest,
    ) -> Asked<bool> {
        match self.world.ask(at, within, Request::Txn(request)).await {
            Asked::Done(Response::Txn(done)) => Asked::Done(done.succeeded),
            Asked::Done(_) | Asked::Unknown => Asked::Unknown,
            Asked::Refused => Asked::Refused,
        }
    }

    /// Atomically puts a value to a key and to a second key, which sorts before or after it and is often in
    /// another range.
    pub(super) async fn put_beside(
        &mut self,
        at: usize,
        within: Duration,
        (key, value): (i64, i64),
        consistency: Option<v1::Consistency>,
    ) -> Asked<v1::TxnResponse> {
        let before = self.dice.percent(50);
        let beside = format!("{}-{key}", if before { "beside" } else { "other" });
        // The unique index would reject two keys with the same value.
        let is_unique = self.tape.work() == super::Work::Unique;
        let other = if is_unique {
            value + super::indexes::APART
        } else {
            value
        };
        let puts = [(name(key), value), (Bytes::from(beside), other)].map(|(key, value)| {
            operation(Kind::Put(v1::operation::Put {
                key,
                value: text(value),
                ..v1::operation::Put::default()
            }))
        });
        let request = Request::Txn(v1::TxnRequest {
            then: puts.into(),
            consistency,
            ..self.txn()
        });
        match self.world.ask(at, within, request).await {
            Asked::Done(Response::Txn(done)) => Asked::Done(done),
            Asked::Done(_) | Asked::Unknown => Asked::Unknown,
            Asked::Refused => Asked::Refused,
        }
    }

    pub(super) fn txn(&self) -> v1::TxnRequest {
        v1::TxnRequest {
            keyspace: self.tape.work().keyspace().to_owned(),
            consistency: Level::Linearizable.wire(),
            ..v1::TxnRequest::default()
        }
    }
}
