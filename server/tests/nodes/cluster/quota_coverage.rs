//! A quota limits every linearizable write, whatever its kind, and counts all values of a key.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_types::Reason;
use quorate_types::causal::Update;
use tokio::time::sleep;

use crate::cluster::splits::split;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Call, Causal, Leveled, mixed, put, update};

/// Room for nine values, with their keys.
const QUOTA_BYTES: u64 = 10_000;
const LADDER: &str = "linearizable@3000 > eventual:one";

/// A value of 1,000 bytes.
fn value(number: usize) -> String {
    format!("{number:01000}")
}

/// One of two keys, which are in different ranges after a split.
fn key(number: usize) -> &'static str {
    ["a", "z"][number % 2]
}

async fn create(world: &TestCluster, conflict: &str, is_split: bool) {
    world
        .create("ks", v1::KeyspaceOptions { quota_bytes: Some(QUOTA_BYTES), ..mixed(conflict) })
        .await;
    if is_split {
        split(world, "ks", "m").await;
    }
    world.await_filled("ks").await;
    sleep(Duration::from_secs(2)).await;
}

/// How many of twelve writes fit.
async fn count_accepted<C: Call>(world: &TestCluster, request: impl Fn(usize) -> C) -> usize {
    let mut accepted = 0;
    for number in 0..12 {
        match world.request(number % 4, request(number)).await {
            Ok(_) => accepted += 1,
            Err(error) => assert_eq!(error.reason(), Some(Reason::QuotaExceeded), "{error}"),
        }
    }
    accepted
}

#[test]
fn updates_and_puts_that_keep_siblings_stop_at_the_quota() {
    for (conflict, is_split) in [
        ("set", false),
        ("set", true),
        ("map", true),
        ("siblings", false),
        ("siblings", true),
        ("last_write_wins", false),
    ] {
        with_cluster(1, async |world| {
            create(&world, conflict, is_split).await;
            let change = |at: usize| match conflict {
                "set" => Update::Add(vec![value(at).into()]),
                _ => Update::Fields(vec![(at.to_string().into(), Update::Put(value(at).into()))]),
            };
            let accepted = if matches!(conflict, "siblings" | "last_write_wins") {
                count_accepted(&world, |at| {
                    put("ks", key(at), &value(at)).with_context(Bytes::new())
                })
                .await
            } else {
                count_accepted(&world, |at| update("ks", key(at), change(at))).await
            };
            assert_eq!(accepted, 9, "{conflict}, split: {is_split}");
        });
    }
}

#[test]
fn a_ladder_beyond_the_quota_is_not_linearizable() {
    for is_split in [false, true] {
        with_cluster(2, async |world| {
            create(&world, "siblings", is_split).await;
            for at in 0..12 {
                let write = put("ks", &format!("{}{at}", key(at)), &value(at)).at(LADDER);
                let level = world.call(at % 4, write).await.receipt.unwrap().level.unwrap().level();
                assert_eq!(
                    level == v1::Level::Linearizable,
                    at < 9,
                    "write {at}, split: {is_split}"
                );
            }
        });
    }
}

#[test]
fn eventual_writes_are_counted_and_a_full_keyspace_can_shrink() {
    for is_split in [false, true] {
        with_cluster(3, async |world| {
            create(&world, "set", is_split).await;
            let add = |at: usize| update("ks", key(at), Update::Add(vec![value(at).into()]));
            let remove = |at: usize| update("ks", key(at), Update::Remove(vec![value(at).into()]));
            assert_eq!(count_accepted(&world, |at| add(at).at("eventual:quorum")).await, 12);
            sleep(Duration::from_secs(3)).await;
            assert_eq!(count_accepted(&world, |at| add(at + 12)).await, 0);
            assert_eq!(count_accepted(&world, add).await, 12, "the elements are already there");
            assert_eq!(count_accepted(&world, remove).await, 12);
            assert_eq!(count_accepted(&world, add).await, 9);
        });
    }
}
