//! A differential test: one session's random requests get the same results from a keyspace with one range as
//! from a keyspace that is split between all its keys.

use bytes::Bytes;
use quorate_proto::v1::{
    self, expect::State, pipeline_request::Request, pipeline_response::Response,
};
use quorate_types::stable_hash;

use crate::cluster::keys::{expect, op_delete, op_get, op_put};
use crate::cluster::splits::split;
use crate::cluster::world::{TestCluster, level, with_cluster};

const KEYS: [&str; 5] = ["a/1", "a/2", "b/1", "b/2", "c/1"];
const LEASE: u64 = 7;
const STEPS: u64 = 400;

/// The request of a step. `levels` are those of puts without a lease.
fn request(keyspace: &str, step: u64, levels: &[&str], token: &Bytes) -> Request {
    let pick = |name: &str, count: usize| {
        (stable_hash(format!("{step} {name}").as_bytes()) >> 16) as usize % count
    };
    let any_key = |name| KEYS[pick(name, KEYS.len())];
    let in_session = |at| {
        level(at).map(|it| v1::Consistency {
            session_token: token.clone(),
            ..it
        })
    };
    let (consistency, strong) = (
        in_session(levels[pick("level", levels.len())]),
        in_session("linearizable"),
    );
    let (keyspace, key, value) = (
        keyspace.to_owned(),
        Bytes::from(any_key("key")),
        step.to_string(),
    );
    let operations = vec![
        op_get(any_key("get")),
        op_delete(any_key("delete")),
        op_put(any_key("put"), &value),
        op_get(any_key("last")),
    ];
    let value = Bytes::from(value);
    match pick("kind", 16) {
        0..=2 => Request::Put(v1::PutRequest {
            keyspace,
            key,
            value,
            consistency,
            ..Default::default()
        }),
        3 | 4 => Request::Put(v1::PutRequest {
            keyspace,
            key,
            value,
            lease: LEASE,
            consistency: strong,
            ..Default::default()
        }),
        5 => Request::Get(v1::GetRequest {
            keyspace,
            key,
            consistency: strong,
            at_revision: 0,
        }),
        6 => Request::Delete(v1::DeleteRequest {
            keyspace,
            key: key.slice(..2),
            prefix: true,
            consistency: strong,
            ..Default::default()
        }),
        7 => Request::Batch(v1::BatchRequest {
            keyspace,
            operations,
            consistency: strong,
            request_id: None,
        }),
        8..=10 => Request::Txn(v1::TxnRequest {
            keyspace,
            compare: vec![v1::Compare {
                key,
                expect: expect(State::Absent(true)),
            }],
            then: operations,
            otherwise: KEYS.map(op_get).to_vec(),
            consistency: strong,
            request_id: None,
        }),
        11 => Request::LeaseGrant(v1::LeaseGrantRequest {
            keyspace,
            id: LEASE,
            ttl_ms: 3_600_000,
            request_id: None,
        }),
        12 => Request::LeaseRevoke(v1::LeaseRevokeRequest {
            keyspace,
            id: LEASE,
            request_id: None,
        }),
        _ => Request::Scan(v1::ScanRequest {
            keyspace,
            reverse: pick("reverse", 2) == 0,
            limit: pick("limit", 5) as u32,
            consistency: strong,
            ..Default::default()
        }),
    }
}

/// The parts of a response that do not depend on time or placement, and its receipt.
fn describe(response: Response) -> (String, Option<v1::Receipt>) {
    let row = |entry: &v1::KeyValue| format!("{:?}={:?} ", entry.key, entry.value);
    let result = |it: &v1::OperationResult| {
        format!(
            "{} {:?} {:?}; ",
            it.found,
            it.entry.as_ref().map(row),
            it.error
        )
    };
    match response {
        Response::Put(it) => (String::new(), it.receipt),
        Response::Get(it) => (
            it.entry.iter().chain(&it.siblings).map(row).collect(),
            it.receipt,
        ),
        Response::Delete(it) => (it.deleted.to_string(), it.receipt),
        Response::Batch(it) => (it.results.iter().map(result).collect(), it.receipt),
        Response::Txn(it) => (it.results.iter().map(result).collect(), it.receipt),
        Response::Scan(it) => (it.entries.iter().map(row).collect(), it.receipt),
        _ => (String::new(), None),
    }
}

async fn transcript(world: &TestCluster, keyspace: &str, levels: &[&str]) -> Vec<String> {
    let (mut token, mut lines) = (Bytes::from_static(&[0]), Vec::new());
    for step in 0..STEPS {
        let response = world
            .request(step as usize % 4, request(keyspace, step, levels, &token))
            .await;
        let (line, receipt) =
            response.map_or_else(|error| (format!("{:?}", error.reason()), None), describe);
        let staleness_ms = receipt.as_ref().and_then(|receipt| receipt.staleness_ms);
        token = receipt.map_or(token, |receipt| receipt.session_token);
        lines.push(format!("{line} staleness {staleness_ms:?}"));
    }
    lines
}

#[test]
fn a_split_keyspace_responds_like_a_single_range() {
    for (mode, levels) in [
        ("strong", &["linearizable"][..]),
        ("mixed", &["eventual:one", "eventual"]),
    ] {
        with_cluster(441, async |world| {
            for name in ["whole", "split"] {
                world
                    .create(
                        name,
                        v1::KeyspaceOptions {
                            mode: mode.to_owned(),
                            ..Default::default()
                        },
                    )
                    .await;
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
