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
use crate::history::CallOutcome;
use crate::request::{Level, RequestResult, encode_key, encode_value};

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
type Snapshot = BTreeMap<i64, (Vec<i64>, Option<v1::KeyValue>)>;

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
        let count = 1 + self.rng.below(STEPS_MAX);
        let mut steps = Vec::new();
        for _ in 0..count {
            let key = self.keys.key(&mut self.rng);
            steps.push(if self.rng.percent(50) {
                Step::Append(key, self.keys.value())
            } else {
                Step::Read(key)
            });
        }
        let input = steps.iter().map(|step| match step {
            Step::Append(key, value) => json!(["append", key, value]),
            Step::Read(key) => json!(["r", key, null]),
        });
        let call = self.keyless_call("txn", input.collect());
        let (end, output) = self.transact(&steps).await;
        self.end(&call, end, &output);
    }

    /// Runs the steps optimistically on a snapshot, and commits if it is unchanged.
    async fn transact(&mut self, steps: &[Step]) -> (CallOutcome, Json) {
        let Some(snapshot) = self.read_snapshot(steps).await else {
            // Nothing has been written yet, so a failed read is a definite failure.
            return (CallOutcome::Fail, Json::Null);
        };
        let lists = snapshot.iter().map(|(key, (list, _))| (*key, list.clone()));
        let mut lists: BTreeMap<i64, Vec<i64>> = lists.collect();
        let mut output = Vec::new();
        let mut changed = BTreeMap::new();
        for step in steps {
            match step {
                Step::Append(key, value) => {
                    let list = lists.entry(*key).or_default();
                    list.push(*value);
                    changed.insert(*key, json!(list).to_string());
                    output.push(json!(["append", key, value]));
                }
                Step::Read(key) => output.push(json!(["r", key, lists.get(key)])),
            }
        }
        let output = Json::Array(output);
        if changed.is_empty() {
            return (CallOutcome::Ok, output);
        }
        match self.commit_if_unchanged(snapshot, changed).await {
            RequestResult::Done(true) => (CallOutcome::Ok, output),
            RequestResult::Done(false) | RequestResult::Rejected => (CallOutcome::Fail, Json::Null),
            RequestResult::Unknown => (CallOutcome::Unknown, Json::Null),
        }
    }

    async fn read_snapshot(&mut self, steps: &[Step]) -> Option<Snapshot> {
        let mut keys: Vec<i64> = steps.iter().map(|step| step.key()).collect();
        keys.sort_unstable();
        keys.dedup();
        let gets = keys.iter().map(|key| {
            let key = encode_key(*key);
            operation(Kind::Get(v1::operation::Get { key }))
        });
        let request = v1::TxnRequest {
            then: gets.collect(),
            ..self.txn()
        };
        let (at, timeout) = (self.node(), self.random_timeout());
        let result = self.world.send(at, timeout, Request::Txn(request)).await;
        let RequestResult::Done(Response::Txn(done)) = result else {
            return None;
        };
        let entries = done.results.into_iter().map(|result| {
            let entry = result.entry.filter(|_| result.found);
            let list = entry.as_ref().map(|entry| list(&entry.value));
            (list.unwrap_or_default(), entry)
        });
        Some(keys.into_iter().zip(entries).collect())
    }

    async fn commit_if_unchanged(
        &mut self,
        snapshot: Snapshot,
        changed: BTreeMap<i64, String>,
    ) -> RequestResult<bool> {
        let by_revision = self.rng.percent(50);
        let compare = snapshot.into_iter().map(|(key, (_, entry))| {
            let state = match entry {
                Some(entry) if by_revision => State::Revision(entry.revision),
                Some(entry) => State::Value(entry.value),
                None => State::Absent(true),
            };
            v1::Compare {
                key: encode_key(key),
                expect: Some(v1::Expect { state: Some(state) }),
            }
        });
        let puts = changed.into_iter().map(|(key, value)| {
            operation(Kind::Put(v1::operation::Put {
                key: encode_key(key),
                value: Bytes::from(value),
                ..v1::operation::Put::default()
            }))
        });
        let request = v1::TxnRequest {
            compare: compare.collect(),
            then: puts.collect(),
            ..self.txn()
        };
        let (at, timeout) = (self.node(), self.random_timeout());
        self.run_txn(at, timeout, request).await
    }

    /// Runs a transaction and returns whether its conditions held.
    pub(super) async fn run_txn(
        &self,
        at: usize,
        timeout: Duration,
        request: v1::TxnRequest,
    ) -> RequestResult<bool> {
        match self.world.send(at, timeout, Request::Txn(request)).await {
            RequestResult::Done(Response::Txn(done)) => RequestResult::Done(done.succeeded),
            RequestResult::Done(_) | RequestResult::Unknown => RequestResult::Unknown,
            RequestResult::Rejected => RequestResult::Rejected,
        }
    }

    /// Atomically puts a value to a key and to a second key, which sorts before or after it and is often in
    /// another range.
    pub(super) async fn put_with_second_key(
        &mut self,
        at: usize,
        timeout: Duration,
        (key, value): (i64, i64),
        consistency: Option<v1::Consistency>,
    ) -> RequestResult<v1::TxnResponse> {
        let before = self.rng.percent(50);
        let second_key = format!("{}-{key}", if before { "beside" } else { "other" });
        // The unique index would reject two keys with the same value.
        let is_unique = self.recorder.workload() == super::Workload::Unique;
        let other = if is_unique {
            value + super::indexes::TERM_OFFSET
        } else {
            value
        };
        let puts =
            [(encode_key(key), value), (Bytes::from(second_key), other)].map(|(key, value)| {
                operation(Kind::Put(v1::operation::Put {
                    key,
                    value: encode_value(value),
                    ..v1::operation::Put::default()
                }))
            });
        let request = Request::Txn(v1::TxnRequest {
            then: puts.into(),
            consistency,
            ..self.txn()
        });
        match self.world.send(at, timeout, request).await {
            RequestResult::Done(Response::Txn(done)) => RequestResult::Done(done),
            RequestResult::Done(_) | RequestResult::Unknown => RequestResult::Unknown,
            RequestResult::Rejected => RequestResult::Rejected,
        }
    }

    pub(super) fn txn(&self) -> v1::TxnRequest {
        v1::TxnRequest {
            keyspace: self.recorder.workload().keyspace().to_owned(),
            consistency: Level::Linearizable.to_proto(),
            ..v1::TxnRequest::default()
        }
    }
}
