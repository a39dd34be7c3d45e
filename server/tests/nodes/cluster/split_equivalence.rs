//! A differential test: one session's random requests get the same results from a keyspace with one range as
//! from a keyspace that is split between all its keys.

use bytes::Bytes;
use quorate_proto::v1::{
    self, expect::State, pipeline_request::Request, pipeline_response::Response,
};
use quorate_types::stable_hash;

use crate::cluster::splits::split;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Call, LINEARIZABLE, Leveled, NEW_SESSION, batch, delete, expect, get, in_mode, lease_grant,
    lease_revoke, op_delete, op_get, op_put, put, scan, txn,
};

const KEYS: [&str; 5] = ["a/1", "a/2", "b/1", "b/2", "c/1"];
const LEASE: u64 = 7;
const STEPS: u64 = 400;

/// The request of a step. `levels` are those of puts without a lease.
fn request(keyspace: &str, step: u64, levels: &[&str], token: &Bytes) -> Request {
    let pick = |name: &str, count: usize| {
        (stable_hash(format!("{step} {name}").as_bytes()) >> 16) as usize % count
    };
    let any_key = |name| KEYS[pick(name, KEYS.len())];
    let (level, key, value) =
        (levels[pick("level", levels.len())], any_key("key"), step.to_string());
    let operations = vec![
        op_get(any_key("get")),
        op_delete(any_key("delete")),
        op_put(any_key("put"), &value),
        op_get(any_key("last")),
    ];
    fn in_session(request: impl Call + Leveled, level: &str, token: &Bytes) -> Request {
        request.at(level).in_session(token).untyped()
    }
    match pick("kind", 16) {
        0..=2 => in_session(put(keyspace, key, &value), level, token),
        3 | 4 => {
            let mut request = put(keyspace, key, &value);
            request.lease = LEASE;
            in_session(request, LINEARIZABLE, token)
        }
        5 => in_session(get(keyspace, key), LINEARIZABLE, token),
        6 => {
            let mut request = delete(keyspace, &key[..2]);
            request.prefix = true;
            in_session(request, LINEARIZABLE, token)
        }
        7 => in_session(batch(keyspace, operations), LINEARIZABLE, token),
        8..=10 => {
            let mut request = txn(keyspace, operations);
            let (key, expect) = (key.into(), expect(State::Absent(true)));
            request.compare = vec![v1::Compare { key, expect }];
            request.otherwise = KEYS.map(op_get).to_vec();
            in_session(request, LINEARIZABLE, token)
        }
        11 => lease_grant(keyspace, LEASE, 3_600_000).untyped(),
        12 => lease_revoke(keyspace, LEASE).untyped(),
        _ => {
            let mut request = scan(keyspace, "");
            request.reverse = pick("reverse", 2) == 0;
            request.limit = pick("limit", 5) as u32;
            in_session(request, LINEARIZABLE, token)
        }
    }
}

/// The parts of a response that do not depend on time or placement, and its receipt.
fn describe(response: Response) -> (String, Option<v1::Receipt>) {
    let row = |entry: &v1::KeyValue| format!("{:?}={:?} ", entry.key, entry.value);
    let result = |it: &v1::OperationResult| {
        format!("{} {:?} {:?}; ", it.found, it.entry.as_ref().map(row), it.error)
    };
    match response {
        Response::Put(it) => (String::new(), it.receipt),
        Response::Get(it) => (it.entry.iter().chain(&it.siblings).map(row).collect(), it.receipt),
        Response::Delete(it) => (it.deleted.to_string(), it.receipt),
        Response::Batch(it) => (it.results.iter().map(result).collect(), it.receipt),
        Response::Txn(it) => (it.results.iter().map(result).collect(), it.receipt),
        Response::Scan(it) => (it.entries.iter().map(row).collect(), it.receipt),
        _ => (String::new(), None),
    }
}

async fn transcript(world: &TestCluster, keyspace: &str, levels: &[&str]) -> Vec<String> {
    let (mut token, mut lines) = (NEW_SESSION, Vec::new());
    for step in 0..STEPS {
        let response =
            world.request(step as usize % 4, request(keyspace, step, levels, &token)).await;
        let (line, receipt) =
            response.map_or_else(|error| (format!("{:?}", error.reason()), None), describe);
        let staleness_ms = receipt.as_ref().and_then(|receipt| receipt.staleness_ms);
        token = receipt.map_or(token, |receipt| receipt.session_token);
        lines.push(format!("{line} staleness {staleness_ms:?}"));
    }
    lines
}

#[test]
#[ignore = "extended"]
fn a_split_keyspace_responds_like_a_single_range() {
    for (mode, levels) in
        [("strong", &["linearizable"][..]), ("mixed", &["eventual:one", "eventual"])]
    {
        with_cluster(441, async |world| {
            for name in ["whole", "split"] {
                world.create(name, in_mode(mode)).await;
            }
            for key in KEYS {
                split(&world, "split", key).await;
            }
            let expected = transcript(&world, "whole", levels).await;
            let found = transcript(&world, "split", levels).await;
            for (step, (found, expected)) in (0..).zip(found.iter().zip(&expected)) {
                assert_eq!(
                    found,
                    expected,
                    "step {step}: {:?}",
                    request(mode, step, levels, &Bytes::new())
                );
            }
        });
    }
}
