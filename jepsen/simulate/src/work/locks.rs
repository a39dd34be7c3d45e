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
use crate::ask::{Asked, Level};
use crate::history::{Call, End};
use crate::world::World;

const LOCK: &[u8] = b"lock";
const LIST: &[u8] = b"list";
/// The minimum lease TTL.
const TTL_MILLISECONDS: u64 = 1_000;
/// Maximum delay between a holder's read and its write.
const THINKS_MAX_MILLIS: u64 = 30;
/// Maximum time that a stalled holder waits beyond its lease, and the percentage of holders that stall.
const HELD_UP_MAX_MILLIS: u64 = 2_000;
const HELD_UP_PERCENT: u64 = 10;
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
async fn listed(world: &World, keyspace: &str, at: usize, within: Duration) -> Option<Vec<i64>> {
    let request = Request::Get(v1::GetRequest {
        keyspace: keyspace.to_owned(),
        key: Bytes::from_static(LIST),
        consistency: Level::Linearizable.wire(),
        at_revision: 0,
    });
    match world.ask(at, within, request).await {
        Asked::Done(Response::Get(got)) => Some(list(got.entry.as_ref())),
        _ => None,
    }
}

/// Reads the list and records the read in the history.
pub(super) async fn read_list(
    world: &World,
    tape: &crate::history::Tape,
    client: u64,
    at: usize,
    within: Duration,
) {
    let call = Call::keyless(client, "read", Json::Null);
    tape.begin(&call);
    match listed(world, tape.work().keyspace(), at, within).await {
        Some(list) => tape.end(&call, End::Ok, &json!(list)),
        None => tape.end(&call, End::Fail, &Json::Null),
    }
}

impl Client {
    pub(super) async fn lock(&mut self) {
        if self.dice.percent(READS_PERCENT) {
            let (at, within) = (self.node(), self.within());
            return read_list(&self.world, &self.tape, self.number, at, within).await;
        }
        // A client that fails to get the lock has nothing to record.
        let Some((lease, token)) = self.acquire().await else {
            return;
        };
        let held_up = self.dice.percent(HELD_UP_PERCENT);
        let element = self.keys.value();
        let call = self.keyless_call("add", json!(element));
        let added = self.add(token, element, held_up).await;
        let end = match added {
            Asked::Done(true) => End::Ok,
            Asked::Done(false) | Asked::Refused => End::Fail,
            Asked::Unknown => End::Unknown,
        };
        self.end(&call, end, &json!(element));
        if !held_up {
            // If this fails to release the lock, the lease's expiry will.
            let request = Request::LeaseRevoke(v1::LeaseRevokeRequest {
                keyspace: self.tape.work().keyspace().to_owned(),
                id: lease,
                ..v1::LeaseRevokeRequest::default()
            });
            let (at, within) = (self.node(), self.within());
            self.world.ask(at, within, request).await;
        }
    }

    /// Acquires the lock with a new lease, if it is free. Returns the lease ID and the fencing token.
    async fn acquire(&mut self) -> Option<(u64, u64)> {
        let keyspace = self.tape.work().keyspace();
        let request = Request::LeaseGrant(v1::LeaseGrantRequest {
            keyspace: keyspace.to_owned(),
            ttl_ms: TTL_MILLISECONDS,
            ..v1::LeaseGrantRequest::default()
        });
        let (at, within) = (self.node(), self.within());
        let Asked::Done(Response::LeaseGrant(granted)) = self.world.ask(at, within, request).await
        else {
            return None;
        };
        let owner = self.number.to_string();
        let request = v1::TxnRequest {
            compare: vec![expect(LOCK, State::Absent(true))],
            then: vec![put(LOCK, owner, granted.id)],
            ..self.txn()
        };
        let asked = self.world.ask(at, within, Request::Txn(request)).await;
        match asked {
            Asked::Done(Response::Txn(done)) if done.succeeded => Some((granted.id, done.revision)),
            _ => None,
        }
    }

    async fn add(&mut self, token: u64, element: i64, held_up: bool) -> Asked<bool> {
        let (at, within) = (self.node(), self.within());
        let keyspace = self.tape.work().keyspace();
        // Nothing has been written yet, so a failed read is a definite failure.
        let Some(mut list) = listed(&self.world, keyspace, at, within).await else {
            return Asked::Refused;
        };
        list.push(element);
        let pause = if held_up {
            TTL_MILLISECONDS + self.dice.below(HELD_UP_MAX_MILLIS)
        } else {
            self.dice.below(THINKS_MAX_MILLIS)
        };
        tokio::time::sleep(Duration::from_millis(pause)).await;
        let request = v1::TxnRequest {
            compare: vec![expect(LOCK, State::Revision(token))],
            then: vec![put(LIST, json!(list).to_string(), 0)],
            ..self.txn()
        };
        let (at, within) = (self.node(), self.within());
        self.succeeds(at, within, request).await
    }
}
