//! Cross-range transactions in `mixed` keyspaces: their writes are visible in the eventual store, and no
//! eventual write is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::planted::Bug;

use crate::cluster::keys::op_put;
use crate::cluster::transactions::{assert_bug_detected, await_settled, txn};
use crate::cluster::world::{TestCluster, at_level, get, hashed, level, put, with_cluster};

const KEYSPACE: &str = "shop";
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const ROUNDS: usize = 12;

fn put_all(value: &str, consistency: Option<v1::Consistency>) -> v1::TxnRequest {
    v1::TxnRequest {
        keyspace: KEYSPACE.to_owned(),
        then: KEYS.map(|key| op_put(key, value)).into(),
        consistency,
        ..v1::TxnRequest::default()
    }
}

fn session_level(at: &str, token: &Bytes) -> Option<v1::Consistency> {
    level(at).map(|base| v1::Consistency {
        session_token: token.clone(),
        ..base
    })
}

/// The values of a key once the session's writes are committed. With an empty token, uses a fence instead.
async fn values(world: &TestCluster, node: usize, key: &str, token: &Bytes) -> Vec<String> {
    let consistency = session_level("linearizable", token).map(|base| v1::Consistency {
        fence: token.is_empty(),
        ..base
    });
    let base = v1::GetRequest {
        consistency,
        ..get(KEYSPACE, key)
    };
    let got = world.get(node, base).await;
    let all = got.entry.into_iter().chain(got.siblings);
    let texts = all.map(|entry| String::from_utf8(entry.value.to_vec()).unwrap());
    texts.collect()
}

/// Skews the clocks, so that some logs are always ahead of the commit timestamps.
fn skew_clocks(world: &TestCluster) {
    for (clock, offset) in world.clocks.iter().zip([-150_000, 0, 200_000, 90_000]) {
        clock.set_offset(offset);
    }
}

/// Eventual puts with an empty context run concurrently with transactions on the same keys. They replace
/// nothing, so each transaction's values stay until the next transaction.
fn both_stores_write(seed: u64) {
    with_cluster(seed, |world| async move {
        skew_clocks(&world);
        world.create(KEYSPACE, hashed(8)).await;
        let (world, stop) = (Arc::new(world), Arc::new(AtomicBool::new(false)));
        let eventual_writers = (0..4).map(|node| {
            let (world, stop) = (world.clone(), stop.clone());
            tokio::spawn(async move {
                let mut count = 0;
                while !stop.load(Ordering::Relaxed) {
                    let key = KEYS[(count + node) % KEYS.len()];
                    let Request::Put(one) = put(KEYSPACE, key, "beside") else {
                        unreachable!("expected a put");
                    };
                    let one = Request::Put(v1::PutRequest {
                        context: Some(Bytes::new()),
                        ..one
                    });
                    // This may fail with too many siblings.
                    let _ = world.request(node, at_level(one, "eventual:one")).await;
                    count += 1;
                    tokio::time::sleep(Duration::from_millis(15)).await;
                }
            })
        });
        let eventual_writers: Vec<_> = eventual_writers.collect();
        for round in 0..ROUNDS {
            let value = format!("round {round}");
            let done = txn(&world, round % 4, put_all(&value, None)).await;
            assert!(done.succeeded);
            for (at, key) in KEYS.iter().enumerate() {
                let found = values(&world, (round + at) % 4, key, &Bytes::new()).await;
                let ours: Vec<_> = found.iter().filter(|one| *one != "beside").collect();
                assert_eq!(ours, [&value], "wrong committed value: {key} of {found:?}");
            }
        }
        stop.store(true, Ordering::Relaxed);
        for one in eventual_writers {
            one.await.unwrap();
        }
        await_settled(&world).await;
    });
}

#[test]
fn a_transaction_survives_concurrent_eventual_writes() {
    (81..84).for_each(both_stores_write);
}

#[test]
fn detects_dots_derived_from_the_commit_timestamp() {
    assert_bug_detected(
        Bug::DotFromDecision,
        "wrong committed value",
        10,
        both_stores_write,
    );
}

#[test]
fn a_session_replaces_what_its_transaction_has_written() {
    with_cluster(84, |world| async move {
        skew_clocks(&world);
        world.create(KEYSPACE, hashed(8)).await;
        let mut token = Bytes::from_static(&[0]);
        for round in 0..ROUNDS {
            let (first, second) = (format!("{round} in one step"), format!("{round} after it"));
            let request = put_all(&first, session_level("linearizable", &token));
            token = txn(&world, round % 4, request)
                .await
                .receipt
                .unwrap()
                .session_token;
            for (at, key) in KEYS.iter().enumerate() {
                let node = (round + at) % 4;
                let read = v1::GetRequest {
                    consistency: session_level("eventual:one", &token),
                    ..get(KEYSPACE, key)
                };
                let got = world.get(node, read).await;
                assert_eq!(got.entry.unwrap().value, first, "{key} at node {node}");
                let Request::Put(one) = put(KEYSPACE, key, &second) else {
                    unreachable!("expected a put");
                };
                let one = Request::Put(v1::PutRequest {
                    consistency: session_level("eventual:one", &token),
                    ..one
                });
                let Response::Put(done) = world.request((node + 1) % 4, one).await.unwrap() else {
                    panic!("unexpected response");
                };
                token = done.receipt.unwrap().session_token;
                let found = values(&world, node, key, &token).await;
                assert_eq!(found, [second.as_str()], "{key} at node {node}");
            }
        }
        await_settled(&world).await;
    });
}
