//! Cross-range transactions in `mixed` keyspaces: their writes are visible in the eventual store, and no
//! eventual write is lost.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::planted::Bug;

use crate::cluster::transactions::{assert_bug_detected, await_settled};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Causal, LINEARIZABLE, Leveled, NEW_SESSION, ONE, get, hashed, op_put, put, sorted_values, txn,
};
use crate::tasks::Workers;

const KEYSPACE: &str = "shop";
const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];
const ROUNDS: usize = 12;

fn put_all(value: &str) -> v1::TxnRequest {
    txn(KEYSPACE, KEYS.map(|key| op_put(key, value)).into())
}

/// The values of a key once the session's writes are committed. With an empty token, uses a fence instead.
async fn values(world: &TestCluster, node: usize, key: &str, token: &Bytes) -> Vec<String> {
    let request = get(KEYSPACE, key).at(LINEARIZABLE).in_session(token);
    sorted_values(&world.call(node, request.fenced(token.is_empty())).await)
}

/// Some logs are always ahead of the commit timestamps.
const OFFSETS_MICROS: [i64; 4] = [-150_000, 0, 200_000, 90_000];

/// Eventual puts with an empty context run concurrently with transactions on the same keys. They replace
/// nothing, so each transaction's values stay until the next transaction.
fn both_stores_write(seed: u64) {
    with_cluster(seed, |world| async move {
        world.skew_clocks(OFFSETS_MICROS);
        world.create(KEYSPACE, hashed(8)).await;
        let world = Arc::new(world);
        let eventual_writers = Workers::spawn(&world, 0..4, |world, node, stop| async move {
            let mut count = 0;
            while !stop.is_set() {
                let key = KEYS[(count + node) % KEYS.len()];
                let one = put(KEYSPACE, key, "beside").with_context(Bytes::new());
                // This may fail with too many siblings.
                let _ = world.request(node, one.at(ONE)).await;
                count += 1;
                tokio::time::sleep(Duration::from_millis(15)).await;
            }
        });
        for round in 0..ROUNDS {
            let value = format!("round {round}");
            let done = world.call(round % 4, put_all(&value)).await;
            assert!(done.succeeded);
            for (at, key) in KEYS.iter().enumerate() {
                let found = values(&world, (round + at) % 4, key, &Bytes::new()).await;
                let ours: Vec<_> = found.iter().filter(|one| *one != "beside").collect();
                assert_eq!(ours, [&value], "wrong committed value: {key} of {found:?}");
            }
        }
        eventual_writers.finish().await;
        await_settled(&world).await;
    });
}

#[test]
fn a_transaction_survives_concurrent_eventual_writes() {
    (81..84).for_each(both_stores_write);
}

#[test]
fn detects_dots_derived_from_the_commit_timestamp() {
    assert_bug_detected(Bug::DotFromDecision, "wrong committed value", 10, both_stores_write);
}

#[test]
fn a_session_replaces_what_its_transaction_has_written() {
    with_cluster(84, |world| async move {
        world.skew_clocks(OFFSETS_MICROS);
        world.create(KEYSPACE, hashed(8)).await;
        let mut token = NEW_SESSION;
        for round in 0..ROUNDS {
            let (first, second) = (format!("{round} in one step"), format!("{round} after it"));
            let request = put_all(&first).at(LINEARIZABLE).in_session(&token);
            token = world.call(round % 4, request).await.receipt.unwrap().session_token;
            for (at, key) in KEYS.iter().enumerate() {
                let node = (round + at) % 4;
                let read = get(KEYSPACE, key).at(ONE).in_session(&token);
                let got = world.call(node, read).await;
                assert_eq!(got.entry.unwrap().value, first, "{key} at node {node}");
                let one = put(KEYSPACE, key, &second).at(ONE).in_session(&token);
                let done = world.call((node + 1) % 4, one).await;
                token = done.receipt.unwrap().session_token;
                let found = values(&world, node, key, &token).await;
                assert_eq!(found, [second.as_str()], "{key} at node {node}");
            }
        }
        await_settled(&world).await;
    });
}
