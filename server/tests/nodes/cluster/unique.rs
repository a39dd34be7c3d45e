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

use crate::cluster::indexes::{build, by_town, drop_index, found, in_town, query};
use crate::cluster::keys::{op_delete, op_put};
use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::transactions::must_be_noticed;
use crate::cluster::world::{World, in_world, put, strong};

fn unique() -> v1::Index {
    v1::Index {
        unique: true,
        ..by_town()
    }
}

fn moves(key: &str, town: &str) -> Request {
    put(KEYSPACE, key, &in_town(town))
}

fn all_at_once(then: Vec<v1::Operation>) -> Request {
    Request::Txn(v1::TxnRequest {
        keyspace: KEYSPACE.to_owned(),
        then,
        ..v1::TxnRequest::default()
    })
}

/// Whether a write succeeded. If not, asserts that it was rejected as a duplicate.
fn was_done<T>(answer: Result<T, GatewayError>) -> bool {
    let Err(refused) = answer else {
        return true;
    };
    let told = (refused.code(), refused.effect());
    assert_eq!(told, (Code::AlreadyExists, Effect::None), "{refused}");
    assert!(refused.to_string().contains("`by-town` is unique"));
    false
}

/// Checks with a scan, which does not depend on the index.
async fn has_duplicates(world: &World) -> bool {
    let request = v1::ScanRequest {
        keyspace: KEYSPACE.to_owned(),
        ..v1::ScanRequest::default()
    };
    let rows = world.scan(0, request).await.unwrap().entries;
    let towns: BTreeSet<_> = rows.iter().map(|row| &row.value).collect();
    towns.len() < rows.len()
}

#[test]
fn a_term_is_free_again_once_its_key_has_let_it_go_and_two_keys_can_swap() {
    for partitioning in ["ordered", "hash(8)"] {
        in_world(91, |world| async move {
            world.create(KEYSPACE, strong(partitioning)).await;
            build(&world, KEYSPACE, unique()).await;
            let moving = |key, town| op_put(key, &in_town(town));
            let batch = Request::Batch(v1::BatchRequest {
                keyspace: KEYSPACE.to_owned(),
                operations: vec![moving("e", "y")],
                ..v1::BatchRequest::default()
            });
            let steps = [
                (moves("a", "x"), true),
                (moves("a", "x"), true),
                (moves("b", "x"), false),
                (moves("b", "y"), true),
                (batch, false),
                (all_at_once(vec![moving("a", "y"), moving("b", "x")]), true),
                (all_at_once(vec![moving("c", "z"), moving("d", "z")]), false),
                (all_at_once(vec![moving("c", "z"), moving("d", "x")]), false),
                (all_at_once(vec![op_delete("b"), moving("d", "x")]), true),
                (moves("a", "w"), true),
                (moves("c", "y"), true),
                // Values without a term are no duplicates.
                (put(KEYSPACE, "f", "{}"), true),
                (put(KEYSPACE, "g", "{}"), true),
            ];
            for (step, (request, is_done)) in steps.into_iter().enumerate() {
                let answer = world.ask(step % 4, request).await;
                assert_eq!(was_done(answer), is_done, "{partitioning}, step {step}");
            }
            let rows = found(&world, query(KEYSPACE, "", "linearizable")).await;
            let expected = [("w", "a"), ("x", "d"), ("y", "c")];
            assert_eq!(rows, expected.map(|it| (in_town(it.0), it.1.to_owned())));
            drop_index(&world, KEYSPACE).await.unwrap();
            assert!(was_done(world.ask(3, moves("b", "x")).await));
        });
    }
}

/// In each round, eight writers compete for one town with puts and transactions.
async fn race(world: &World, rounds: usize) {
    for round in 0..rounds {
        let town = format!("t{round}");
        let writers = (0..8).map(|writer| {
            let key = format!("{writer}/{round}");
            let request = match writer % 3 {
                0 => all_at_once(vec![op_put(&key, &in_town(&town)), op_delete("9")]),
                _ => moves(&key, &town),
            };
            async move { was_done(world.ask(writer % 4, request).await) }
        });
        let winners = join_all(writers).await.into_iter().filter(|won| *won);
        assert_eq!(winners.count(), 1, "round {round}");
    }
    assert!(!has_duplicates(world).await);
}

fn race_over_buckets(seed: u64) {
    in_world(seed, |world| async move {
        world.create(KEYSPACE, strong("hash(4)")).await;
        build(&world, KEYSPACE, unique()).await;
        race(&world, 10).await;
    });
}

#[test]
fn of_writers_that_want_the_same_term_one_wins() {
    race_over_buckets(92);
    in_world(93, |world| async move {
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
fn a_check_that_overlooks_writes_on_their_way_is_noticed() {
    must_be_noticed(Bug::IgnoreClaims, 3, race_over_buckets);
}

#[test]
fn an_index_over_duplicates_fails_names_them_and_refuses_nothing() {
    in_world(94, |world| async move {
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
    in_world(95, |world| async move {
        world.create(KEYSPACE, strong("hash(4)")).await;
        world.put(0, KEYSPACE, "ada", &in_town("x")).await;
        let began = tokio::time::Instant::now();
        build(&world, KEYSPACE, unique()).await;
        let (took, mut outcomes) = (began.elapsed(), BTreeSet::new());
        for moment in 0..=20 {
            drop_index(&world, KEYSPACE).await.unwrap();
            world.put(0, KEYSPACE, "eve", &in_town("y")).await;
            let writing = async {
                tokio::time::sleep(took * moment / 10).await;
                was_done(world.ask(moment as usize % 4, moves("eve", "x")).await)
            };
            let (index, is_done) = tokio::join!(build(&world, KEYSPACE, unique()), writing);
            assert_eq!(has_duplicates(&world).await, is_done);
            assert_eq!(index.state() == State::Failed, is_done, "at {moment}");
            outcomes.insert(is_done);
        }
        assert_eq!(outcomes.len(), 2);
    });
}
