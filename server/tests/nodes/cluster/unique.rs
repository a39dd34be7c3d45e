//! No two keys share a term of a unique index, across ranges and with concurrent writers.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use quorate_gateway::GatewayError;
use quorate_proto::v1::index::State;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::Effect;
use quorate_types::planted::Bug;
use tonic::Code;

use crate::cluster::indexes::{build, by_town, drop_index, in_town, query, query_all};
use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Call, batch, op_delete, op_put, put, scan, strong, txn};

fn unique() -> v1::Index {
    v1::Index { unique: true, ..by_town() }
}

fn put_town(key: &str, town: &str) -> Request {
    put(KEYSPACE, key, &in_town(town)).untyped()
}

fn transaction(then: Vec<v1::Operation>) -> Request {
    txn(KEYSPACE, then).untyped()
}

/// Whether a write succeeded. If not, asserts that it was rejected as a duplicate.
fn succeeded<T>(result: Result<T, GatewayError>) -> bool {
    let Err(refused) = result else {
        return true;
    };
    let actual = (refused.code(), refused.effect());
    assert_eq!(actual, (Code::AlreadyExists, Effect::None), "{refused}");
    assert!(refused.to_string().contains("`by-town` is unique"));
    false
}

/// Checks with a scan, which does not depend on the index.
async fn has_duplicates(world: &TestCluster) -> bool {
    let request = scan(KEYSPACE, "");
    let rows = world.call(0, request).await.entries;
    let towns: BTreeSet<_> = rows.iter().map(|row| &row.value).collect();
    towns.len() < rows.len()
}

#[test]
fn a_released_term_can_be_reused_and_two_keys_can_swap() {
    for partitioning in ["ordered", "hash(8)"] {
        with_cluster(91, |world| async move {
            world.create(KEYSPACE, strong(partitioning)).await;
            build(&world, KEYSPACE, unique()).await;
            let moving = |key, town| op_put(key, &in_town(town));
            let batch = batch(KEYSPACE, vec![moving("e", "y")]).untyped();
            let steps = [
                (put_town("a", "x"), true),
                (put_town("a", "x"), true),
                (put_town("b", "x"), false),
                (put_town("b", "y"), true),
                (batch, false),
                (transaction(vec![moving("a", "y"), moving("b", "x")]), true),
                (transaction(vec![moving("c", "z"), moving("d", "z")]), false),
                (transaction(vec![moving("c", "z"), moving("d", "x")]), false),
                (transaction(vec![op_delete("b"), moving("d", "x")]), true),
                (put_town("a", "w"), true),
                (put_town("c", "y"), true),
                // Values without a term are no duplicates.
                (put(KEYSPACE, "f", "{}").untyped(), true),
                (put(KEYSPACE, "g", "{}").untyped(), true),
            ];
            for (step, (request, is_done)) in steps.into_iter().enumerate() {
                let result = world.request(step % 4, request).await;
                assert_eq!(succeeded(result), is_done, "{partitioning}, step {step}");
            }
            let rows = query_all(&world, query(KEYSPACE, "", "linearizable")).await;
            let expected = [("w", "a"), ("x", "d"), ("y", "c")];
            assert_eq!(rows, expected.map(|it| (in_town(it.0), it.1.to_owned())));
            drop_index(&world, KEYSPACE).await.unwrap();
            assert!(succeeded(world.request(3, put_town("b", "x")).await));
        });
    }
}

/// In each round, eight writers compete for one town with puts and transactions.
async fn race(world: &TestCluster, rounds: usize) {
    for round in 0..rounds {
        let town = format!("t{round}");
        let writers = (0..8).map(|writer| {
            let key = format!("{writer}/{round}");
            let request = match writer % 3 {
                0 => transaction(vec![op_put(&key, &in_town(&town)), op_delete("9")]),
                _ => put_town(&key, &town),
            };
            async move { succeeded(world.request(writer % 4, request).await) }
        });
        let winners = join_all(writers).await.into_iter().filter(|won| *won);
        assert_eq!(winners.count(), 1, "wrong number of winners: round {round}");
    }
    assert!(!has_duplicates(world).await);
}

fn race_over_buckets(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, strong("hash(4)")).await;
        build(&world, KEYSPACE, unique()).await;
        race(&world, 10).await;
    });
}

#[test]
fn exactly_one_concurrent_writer_of_a_term_wins() {
    race_over_buckets(92);
    with_cluster(93, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        build(&world, KEYSPACE, unique()).await;
        let changing = async {
            for at in ["4", "2", "6"] {
                split(&world, KEYSPACE, at).await;
            }
            merge(&world, "4").await;
        };
        tokio::join!(race(&world, 40), changing);
    });
}

#[test]
fn detects_uniqueness_check_ignoring_in_flight_writes() {
    assert_bug_detected(Bug::IgnoreClaims, "wrong number of winners", 3, race_over_buckets);
}

#[test]
fn an_index_over_duplicates_fails_lists_them_and_blocks_no_writes() {
    with_cluster(94, |world| async move {
        world.create(KEYSPACE, strong("hash(4)")).await;
        for (key, town) in [("ada", "x"), ("bob", "y"), ("eve", "x")] {
            world.put(0, KEYSPACE, key, &in_town(town)).await;
        }
        let failed = build(&world, KEYSPACE, unique()).await;
        assert_eq!(failed.state(), State::Failed);
        let is_named = |key| failed.problem.contains(key);
        assert!(is_named("ada") && is_named("eve"), "{}", failed.problem);
        tokio::time::sleep(Duration::from_secs(1)).await;
        world.put(1, KEYSPACE, "kim", &in_town("y")).await;
    });
}

/// Whenever a duplicate is written during the build, either it is rejected or the index fails.
#[test]
fn an_index_does_not_become_ready_over_a_duplicate_that_came_while_it_was_built() {
    with_cluster(95, |world| async move {
        world.create(KEYSPACE, strong("hash(4)")).await;
        world.put(0, KEYSPACE, "ada", &in_town("x")).await;
        let started = tokio::time::Instant::now();
        build(&world, KEYSPACE, unique()).await;
        let (took, mut outcomes) = (started.elapsed(), BTreeSet::new());
        for moment in 0..=20 {
            drop_index(&world, KEYSPACE).await.unwrap();
            world.put(0, KEYSPACE, "eve", &in_town("y")).await;
            let writing = async {
                tokio::time::sleep(took * moment / 10).await;
                succeeded(world.request(moment as usize % 4, put_town("eve", "x")).await)
            };
            let (index, is_done) = tokio::join!(build(&world, KEYSPACE, unique()), writing);
            assert_eq!(has_duplicates(&world).await, is_done);
            assert_eq!(index.state() == State::Failed, is_done, "at {moment}");
            outcomes.insert(is_done);
        }
        assert_eq!(outcomes.len(), 2);
    });
}
