//! Levels keep overlapping while a replica moves or its range splits.

use futures::future::{Either, select};
use quorate_eventual::{Fallback, WriteRequest, WriteRung};
use quorate_types::{Ack, Author, Copies};
use tokio::time::Instant;

use super::*;
use crate::cluster::moves::{holders, move_replica};
use crate::cluster::splits::split;

#[test]
fn a_read_at_all_waits_for_the_new_primary() {
    for mode in ["mixed", "eventual"] {
        with_cluster(41, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            let [leaving, reader] = keyspace.followers;
            keyspace.write(leaving, "k", put("v"), "eventual:one").await;
            let (range, _, free) = holders(&world, &keyspace.name);
            let moving = Box::pin(move_replica(&world, range, node_id(leaving), free));
            let fallback = Box::pin(async {
                loop {
                    let got = world.call(reader, keyspace.get_request("k", "eventual:all")).await;
                    if !got.found || !got.receipt.as_ref().unwrap().fallback.is_empty() {
                        return got;
                    }
                    sleep(Duration::from_millis(5)).await;
                }
            });
            if let Either::Right((got, _)) = select(moving, fallback).await {
                panic!("{mode}: {got:?}");
            }
        });
    }
}

#[test]
fn a_write_at_one_at_the_new_primary_replaces_a_write_at_all() {
    for at in ["eventual:one", "eventual:local"] {
        with_cluster(42, |world| async move {
            let keyspace = Keyspace::create(&world, "eventual", "siblings").await;
            let [leaving, writer] = keyspace.followers;
            let (range, _, free) = holders(&world, &keyspace.name);
            let writes = async {
                for _ in 0..30 {
                    keyspace.write(writer, "k", put("old"), "eventual:all").await;
                    sleep(Duration::from_millis(100)).await;
                    keyspace.write(keyspace.stand_in, "k", put("new"), at).await;
                    assert_eq!(keyspace.read(writer, "k", "eventual:all").await, ["new"]);
                }
            };
            futures::join!(move_replica(&world, range, node_id(leaving), free), writes);
        });
    }
}

#[test]
fn a_former_primary_does_not_count_a_ladder_again() {
    increment_after_leaving(LADDER, 0);
}

#[test]
fn a_former_primary_does_not_fold_an_amount_again() {
    increment_after_leaving("eventual:quorum", 1);
}

/// A node that has left a range has the hint of its first increment, but not of the `later` ones.
fn increment_after_leaving(level: &'static str, later: usize) {
    with_cluster(43, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        let [leaving, down] = keyspace.followers;
        let (range, _, free) = holders(&world, &keyspace.name);
        // Without a stand-in, the coordinator keeps the amount as a hint for the node that is down.
        world
            .network
            .partition(&[node_id(leaving), node_id(keyspace.leader)], &[node_id(down), free]);
        sleep(SETTLE).await;
        let first = keyspace.write(leaving, "k", Update::Increment(1), level).await;
        assert_eq!(first.is_linearizable(), level == LADDER);
        sleep(SETTLE).await;
        world.network.heal();
        world.isolate(down);
        sleep(SETTLE).await;
        for _ in 0..later {
            keyspace.write(leaving, "k", Update::Increment(100), level).await;
            sleep(SETTLE).await;
        }
        let has_left = eventually("the replica has moved", || {
            !world.nodes[leaving].catalog().replicas(range).contains(&node_id(leaving))
        });
        select(Box::pin(has_left), Box::pin(move_replica(&world, range, node_id(leaving), free)))
            .await;
        world.isolate(leaving);
        sleep(SETTLE).await;
        keyspace.write(leaving, "k", Update::Increment(10), "eventual:one").await;
        world.network.heal();
        sleep(SETTLE).await;
        assert_eq!(keyspace.settled("k").await, [(11 + 100 * later).to_string()]);
    });
}

/// A node coordinates without a replica when that replica leaves during the request.
#[test]
fn the_hint_of_a_coordinator_does_not_replace_a_reachable_primary() {
    with_cluster(44, |world| async move {
        let keyspace = Keyspace::create(&world, "eventual", "siblings").await;
        let (world, keyspace) = (&world, &keyspace);
        let late = keyspace.followers[0];
        keyspace.delay_to(late, 60);
        let write_at_all = async |value, budget_ms| {
            let node = &world.nodes[keyspace.stand_in];
            let catalog = node.catalog();
            let (range, key) = catalog.keyspace(&keyspace.name).unwrap().route(b"k");
            let request = WriteRequest {
                range: range.id,
                key,
                update: put(value),
                seen: Some(Default::default()),
                session: Default::default(),
                sent_at: None,
                prompt_until: None,
                read_at: quorate_types::Revision::ZERO,
                attempt: quorate_eventual::AttemptKind::First,
                expiry: None,
                timestamp: node.now(),
                author: Author::NONE,
                request_id: None,
                digest: 0,
                strong: Vec::new(),
                rungs: vec![WriteRung {
                    copies: Copies::All,
                    strict: false,
                    ack: Ack::Disk,
                    deadline: Instant::now() + Duration::from_millis(budget_ms),
                }],
            };
            let store = &world.eventual_stores[keyspace.stand_in];
            store.write(&request).await.unwrap().fallback
        };
        assert_eq!(write_at_all("v", 3_000).await, None);
        assert_eq!(keyspace.read(late, "k", "eventual:one").await, ["v"]);
        // Without the time for that primary, the write still succeeds.
        assert_eq!(write_at_all("w", 30).await, Some(Fallback::Primaries));
    });
}

#[test]
fn a_quorum_write_reaches_the_primaries_although_its_range_splits() {
    with_cluster(45, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        let (world, keyspace) = (&world, &keyspace);
        // The late coordinator is the last to learn of each split.
        let late = keyspace.followers[0];
        keyspace.delay_to(late, 60);
        let increments = (0..200).map(async |number| {
            sleep(Duration::from_millis(20) * number).await;
            let update = Update::Increment(1);
            let written = keyspace.write(late, "k", update, "eventual:quorum").await;
            assert_ne!(written.receipt.fallback, "primaries", "increment {number}");
        });
        let splits = async {
            for at in ["a", "b", "c"] {
                sleep(Duration::from_millis(300)).await;
                split(world, &keyspace.name, at).await;
            }
        };
        futures::join!(futures::future::join_all(increments), splits);
        assert_eq!(keyspace.settled("k").await, ["200"]);
    });
}
