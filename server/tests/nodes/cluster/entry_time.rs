//! A log entry finds a value gone from its expiry on, also before the leader has removed it.

use std::time::Duration;

use quorate_proto::v1::{self, expect::State};
use quorate_types::Reason;
use quorate_types::causal::Update;
use tokio::time::sleep;

use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Leveled, Retryable, batch, compare_and_set, delete, get, in_mode, mixed, op_delete, op_get,
    op_put, put, txn, update,
};

/// Each case runs this often, at other phases of the leader's rounds of removal.
const ROUNDS: u64 = 3;

/// Puts a key, and returns its revision just after a get has found it expired.
async fn expire(world: &TestCluster, key: &str, round: u64) -> u64 {
    let write = v1::PutRequest { ttl_ms: 1_000 + 70 * round, ..put(KEYSPACE, key, "old") };
    let revision = world.call(0, write).await.revision;
    sleep(Duration::from_millis(900)).await;
    while world.call(0, get(KEYSPACE, key).at("stale")).await.found {
        sleep(Duration::from_millis(5)).await;
    }
    revision
}

#[test]
fn a_write_just_after_an_expiry_does_not_inherit_it() {
    for mode in ["strong", "mixed"] {
        with_cluster(1, async |world| {
            world.create(KEYSPACE, in_mode(mode)).await;
            let keeping = v1::PutRequest { keep_ttl: true, ..put(KEYSPACE, "k", "new") };
            for round in 0..ROUNDS {
                expire(&world, "k", round).await;
                let error = world.request(0, keeping.clone()).await.unwrap_err();
                assert_eq!(error.reason(), Some(Reason::KeyNotFound));

                expire(&world, "k", round).await;
                world.call(0, v1::PutRequest { ttl_ms: 60_000, ..keeping.clone() }).await;
                sleep(Duration::from_secs(1)).await;
                assert_eq!(world.value(0, KEYSPACE, "k").await.as_deref(), Some("new"), "{mode}");
            }
        });
    }
}

#[test]
fn a_value_that_an_entry_has_found_expired_is_gone_for_later_reads() {
    with_cluster(2, async |world| {
        world.create(KEYSPACE, in_mode("strong")).await;
        split(&world, KEYSPACE, "m").await;
        for (case, round) in (0..6).flat_map(|case| (0..ROUNDS).map(move |round| (case, round))) {
            let revision = expire(&world, "k", round).await;
            let is_seen = match case {
                0 => {
                    let swap = compare_and_set(KEYSPACE, "k", State::Revision(revision), "v");
                    world.call(0, swap).await.succeeded
                }
                1 => world.call(0, delete(KEYSPACE, "k")).await.deleted > 0,
                2 => world.call(0, batch(KEYSPACE, vec![op_delete("k")])).await.results[0].found,
                // In one range, with a retry, and in a range that prepares its part.
                _ => {
                    let other = if case == 5 { "z" } else { "a" };
                    let request = txn(KEYSPACE, vec![op_get("k"), op_put(other, "v")]);
                    let request = request.with_id(world.request_id(case, round + 1));
                    if case == 4 {
                        world.call(0, request.clone()).await;
                    }
                    world.call(0, request).await.results[0].found
                }
            };
            assert!(!is_seen, "case {case}");
            assert_eq!(world.value(0, KEYSPACE, "k").await, None, "case {case}");
        }
    });
}

#[test]
fn an_update_returns_no_part_that_has_just_expired() {
    with_cluster(3, async |world| {
        world.create(KEYSPACE, mixed("set")).await;
        for round in 0..ROUNDS {
            let key = format!("k{round}");
            let add =
                |element: &'static str| update(KEYSPACE, &key, Update::Add(vec![element.into()]));
            world.call(0, v1::UpdateRequest { ttl_ms: 1_000 + 70 * round, ..add("old") }).await;
            sleep(Duration::from_millis(900)).await;
            while world.call(0, get(KEYSPACE, &key).at("stale")).await.found {
                sleep(Duration::from_millis(5)).await;
            }
            let set = v1::typed_value::Set { elements: vec!["new".into()] };
            let result = world.call(0, add("new")).await.typed.and_then(|it| it.value);
            assert_eq!(result, Some(v1::typed_value::Value::Set(set)));
        }
    });
}
