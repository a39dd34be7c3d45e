//! Range splits in `mixed` keyspaces: writes in the overlay and on isolated nodes reach the successors
//! exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::typed_value;
use quorate_types::causal::Update;
use quorate_types::planted::Bug;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::{LINEARIZABLE, Leveled, NEW_SESSION, ONE, get, mixed, put, text, update};
use crate::tasks::Workers;

/// Puts at `eventual:one` through a node, and returns the new session token.
pub async fn put_eventual(
    world: &TestCluster,
    node: usize,
    (key, value): (&str, &str),
    token: &Bytes,
) -> Bytes {
    let request = put(KEYSPACE, key, value).at(ONE).in_session(token);
    let written = world.call(node, request).await;
    written.receipt.unwrap().session_token
}

fn isolate_during_split(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, mixed("siblings")).await;
        for key in ["10", "20", "40"] {
            world.put(0, KEYSPACE, key, "first").await;
        }
        let leader = world.leader(KEYSPACE, "10").await;
        let holders = world.replicas(KEYSPACE, "10").0;
        let isolated = holders.into_iter().find(|at| ![leader, 1].contains(at));
        let isolated = isolated.unwrap();
        // The node must have the values that it will overwrite.
        eventually("the follower has caught up", || {
            let applied = |at: usize| {
                let catalog = world.nodes[at].catalog();
                let range = catalog.keyspace(KEYSPACE).unwrap().ranges[0].id;
                world.nodes[at].group(range).unwrap().applied().index
            };
            applied(isolated) == applied(leader)
        })
        .await;
        world.isolate(isolated);
        let mut token = NEW_SESSION;
        for (key, value) in [("10", "second"), ("40", "second"), ("41", "new")] {
            token = put_eventual(&world, isolated, (key, value), &token).await;
        }
        split(&world, KEYSPACE, "30").await;
        // Meanwhile the successors accept other writes.
        put_eventual(&world, leader, ("11", "other"), &Bytes::new()).await;
        world.network.heal();
        for key in ["10", "40", "41", "11"] {
            let base = get(KEYSPACE, key).at(LINEARIZABLE).in_session(&token);
            let got = world.call(leader, base).await;
            let value = text(&got.entry.unwrap().value);
            let expected = match key {
                "41" => "new",
                "11" => "other",
                _ => "second",
            };
            assert_eq!((&value[..], got.siblings.len()), (expected, 0), "wrong value: {key}");
        }
        assert_eq!(world.value(0, KEYSPACE, "20").await.unwrap(), "first");
        await_settled(&world).await;
    });
}

#[test]
fn writes_on_an_isolated_node_survive_a_split() {
    (61..64).for_each(isolate_during_split);
}

#[test]
fn detects_successors_losing_overlay_rows() {
    assert_bug_detected(Bug::SuccessorsWithoutRows, "wrong value", 1, isolate_during_split);
}

#[test]
#[ignore = "extended"]
fn each_increment_counts_once_across_splits_and_merges() {
    with_cluster(62, |world| async move {
        world.create(KEYSPACE, mixed("counter")).await;
        let world = Arc::new(world);
        let writers = Workers::spawn(&world, 0..4, |world, node, stop| async move {
            let mut counts = [0_i64; 4];
            for turn in 0.. {
                if stop.is_set() {
                    break;
                }
                let at = if turn % 5 == 0 { "linearizable" } else { "eventual:one" };
                let key = (turn + node) % counts.len();
                let request = update(KEYSPACE, &format!("{key}0"), Update::Increment(1));
                world.call(node, request.at(at)).await;
                counts[key] += 1;
                tokio::time::sleep(Duration::from_millis(3)).await;
            }
            counts
        });
        for at in ["20", "10", "30"] {
            split(&world, KEYSPACE, at).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for at in ["20", "30"] {
            merge(&world, at).await;
        }
        split(&world, KEYSPACE, "20").await;
        merge(&world, "10").await;
        let mut sums = [0; 4];
        for counts in writers.finish().await {
            sums.iter_mut().zip(counts).for_each(|(sum, count)| *sum += count);
        }
        await_settled(&world).await;
        assert!(sums.iter().all(|sum| *sum > 50), "{sums:?}");
        for (key, sum) in sums.into_iter().enumerate() {
            let key = format!("{key}0");
            let until = deadline();
            loop {
                let got = world.call(key.len(), get(KEYSPACE, &key)).await;
                let Some(typed_value::Value::Counter(found)) = got.typed.unwrap().value else {
                    panic!("expected a counter");
                };
                if found == sum {
                    break;
                }
                let is_late = tokio::time::Instant::now() > until;
                assert!(found < sum && !is_late, "{key}: {found} of {sum}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    });
}

#[test]
fn a_range_under_a_bulk_load_leaves_few_rows_to_its_halves() {
    const WRITERS: usize = 32;
    with_cluster(68, |world| async move {
        world.create(KEYSPACE, mixed("siblings")).await;
        let leader = world.leader(KEYSPACE, "0").await;
        let (world, written) = (Arc::new(world), Arc::new(AtomicUsize::new(0)));
        let writers = Workers::spawn(&world, 0..WRITERS, |world, _, stop| {
            let written = written.clone();
            async move {
                while !stop.is_set() {
                    let key = written.fetch_add(1, Ordering::Relaxed).to_string();
                    // A local level takes the Dynamo path.
                    world.call(leader, put(KEYSPACE, &key, "v").at("eventual:local")).await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            }
        });
        eventually("a backlog", || written.load(Ordering::Relaxed) > 3_000).await;
        let parent = ranges(&world, leader)[0];
        let parent = world.nodes[leader].group(parent).unwrap();
        let rows = |range| {
            let report = world.eventual_stores[leader].report(range);
            report.unwrap().overlay_rows
        };
        assert!(rows(parent.range_id()) > 2_000);
        let left = async {
            let mut left = 0;
            while !parent.has_ended() {
                left = rows(parent.range_id());
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            left
        };
        let (left, _) = tokio::join!(left, split(&world, KEYSPACE, "5"));
        assert!(left < 1_500, "{left} rows");
        writers.finish().await;
        await_settled(&world).await;
    });
}
