//! The lock workload: a key attached to its holder's lease guards a list in another key. The holder reads the
//! list and writes it back with one more element, on condition that it still holds the lock. Some holders
//! stall past their lease, and attempt their stale write after the next holder has taken over.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::expect::State;
use quorate_proto::v1::{self, operation::Operation as Kind};
use quorate_proto::v1::{pipeline_request::Request, pipeline_response::Response};
use serde_json::{Value as Json, json};

use super::Client;
use crate::history::{Call, CallOutcome};
use crate::request::{Level, RequestResult};
use crate::world::World;

const LOCK: &[u8] = b"lock";
const LIST: &[u8] = b"list";
/// The minimum lease TTL.
const TTL_MILLISECONDS: u64 = 1_000;
/// Maximum delay between a holder's read and its write.
const THINK_TIME_MAX_MILLIS: u64 = 30;
/// Maximum time that a stalled holder waits beyond its lease, and the percentage of holders that stall.
const STALL_MAX_MILLIS: u64 = 2_000;
const STALL_PERCENT: u64 = 10;
const READS_PERCENT: u64 = 30;

fn list(entry: Option<&v1::KeyValue>) -> Vec<i64> {
    // Report an unparsable value as an element that no client added.
    entry.map_or(Vec::new(), |entry| {
        serde_json::from_slice(&entry.value).unwrap_or_else(|_| vec![i64::MIN])
    })
}

fn expect(key: &'static [u8], state: State) -> v1::Compare {
    v1::Compare {
        key: Bytes::from_static(key),
        expect: Some(v1::Expect { state: Some(state) }),
    }
}

fn put(key: &'static [u8], value: String, lease: u64) -> v1::Operation {
    v1::Operation {
        operation: Some(Kind::Put(v1::operation::Put {
            key: Bytes::from_static(key),
            value: Bytes::from(value),
            lease,
            ..v1::operation::Put::default()
        })),
    }
}

/// Reads the list linearizably through one node.
async fn fetch_list(
    world: &World,
    keyspace: &str,
    at: usize,
    timeout: Duration,
) -> Option<Vec<i64>> {
    let request = Request::Get(v1::GetRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::from_static(LIST),
        consistency: Level::Linearizable.to_proto(),
        at_revision: 0,
    });
    match world.send(at, timeout, request).await {
        RequestResult::Done(Response::Get(got)) => Some(list(got.entry.as_ref())),
        _ => None,
    }
}

/// Reads the list and records the read in the history.
pub(super) async fn read_list(
    world: &World,
    recorder: &crate::history::Recorder,
    client: u64,
    at: usize,
    timeout: Duration,
) {
    let call = Call::keyless(client, "read", Json::Null);
    recorder.begin(&call);
    match fetch_list(world, recorder.workload().keyspace(), at, timeout).await {
        Some(list) => recorder.end(&call, CallOutcome::Ok, &json!(list)),
        None => recorder.end(&call, CallOutcome::Fail, &Json::Null),
    }
}

impl Client {
    pub(super) async fn lock(&mut self) {
        if self.rng.percent(READS_PERCENT) {
            let (at, timeout) = (self.node(), self.random_timeout());
            return read_list(&self.world, &self.recorder, self.number, at, timeout).await;
        }
        // A client that fails to get the lock has nothing to record.
        let Some((lease, token)) = self.acquire().await else {
            return;
        };
        let stalls = self.rng.percent(STALL_PERCENT);
        let element = self.keys.value();
        let call = self.keyless_call("add", json!(element));
        let added = self.add(token, element, stalls).await;
        let end = match added {
            RequestResult::Done(true) => CallOutcome::Ok,
            RequestResult::Done(false) | RequestResult::Rejected => CallOutcome::Fail,
            RequestResult::Unknown => CallOutcome::Unknown,
        };
        self.end(&call, end, &json!(element));
        if !stalls {
            // If this fails to release the lock, the lease's expiry will.
            let request = Request::LeaseRevoke(v1::LeaseRevokeRequest {
                keyspace: self.recorder.workload().keyspace().to_owned(),
                id: lease,
                ..v1::LeaseRevokeRequest::default()
            });
            let (at, timeout) = (self.node(), self.random_timeout());
            self.world.send(at, timeout, request).await;
        }
    }

    /// Acquires the lock with a new lease, if it is free. Returns the lease ID and the fencing token.
    async fn acquire(&mut self) -> Option<(u64, u64)> {
        let keyspace = self.recorder.workload().keyspace();
        let request = Request::LeaseGrant(v1::LeaseGrantRequest {
            keyspace: keyspace.to_owned(),
            ttl_ms: TTL_MILLISECONDS,
            ..v1::LeaseGrantRequest::default()
        });
        let (at, timeout) = (self.node(), self.random_timeout());
        let RequestResult::Done(Response::LeaseGrant(granted)) =
            self.world.send(at, timeout, request).await
        else {
            return None;
        };
        let owner = self.number.to_string();
        let request = v1::TxnRequest {
            compare: vec![expect(LOCK, State::Absent(true))],
            then: vec![put(LOCK, owner, granted.id)],
            ..self.txn()
        };
        let result = self.world.send(at, timeout, Request::Txn(request)).await;
        match result {
            RequestResult::Done(Response::Txn(done)) if done.succeeded => {
                Some((granted.id, done.revision))
            }
            _ => None,
        }
    }

    async fn add(&mut self, token: u64, element: i64, stalls: bool) -> RequestResult<bool> {
        let (at, timeout) = (self.node(), self.random_timeout());
        let keyspace = self.recorder.workload().keyspace();
        // Nothing has been written yet, so a failed read is a definite failure.
        let Some(mut list) = fetch_list(&self.world, keyspace, at, timeout).await else {
            return RequestResult::Rejected;
        };
        list.push(element);
        let pause = if stalls {
            TTL_MILLISECONDS + self.rng.below(STALL_MAX_MILLIS)
        } else {
            self.rng.below(THINK_TIME_MAX_MILLIS)
        };
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let request = v1::TxnRequest {
            compare: vec![expect(LOCK, State::Revision(token))],
            then: vec![put(LIST, json!(list).to_string(), 0)],
            ..self.txn()
        };
        let (at, timeout) = (self.node(), self.random_timeout());
        self.run_txn(at, timeout, request).await
    }
}
