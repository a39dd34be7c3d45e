//! Range splits in `mixed` keyspaces: writes in the overlay and on isolated nodes reach the successors
//! exactly once.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::change::Change as Of;
use quorate_proto::v1::{
    self, pipeline_request::Request, pipeline_response::Response, typed_value,
};
use quorate_types::planted::Bug;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::world::{
    TIMEOUT, TestCluster, at_level, eventually, get, level, put, strong, with_cluster,
};

pub fn mixed(conflict: &str) -> v1::KeyspaceOptions {
    v1::KeyspaceOptions {
        mode: "mixed".to_owned(),
        conflict: conflict.to_owned(),
        ..strong("ordered")
    }
}

/// Puts at `eventual:one` through a node, and returns the new session token.
pub async fn put_eventual(
    world: &TestCluster,
    node: usize,
    (key, value): (&str, &str),
    token: &Bytes,
) -> Bytes {
    let Request::Put(put) = at_level(put(KEYSPACE, key, value), "eventual:one") else {
        unreachable!("expected a put");
    };
    let consistency = put.consistency.map(|base| v1::Consistency {
        session_token: token.clone(),
        ..base
    });
    let request = Request::Put(v1::PutRequest { consistency, ..put });
    match world.request(node, request).await.unwrap() {
        Response::Put(put) => put.receipt.unwrap().session_token,
        other => panic!("{other:?}"),
    }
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
        let mut token = Bytes::from_static(&[0]);
        for (key, value) in [("10", "second"), ("40", "second"), ("41", "new")] {
            token = put_eventual(&world, isolated, (key, value), &token).await;
        }
        split(&world, KEYSPACE, "30").await;
        // Meanwhile the successors accept other writes.
        put_eventual(&world, leader, ("11", "other"), &Bytes::new()).await;
        world.network.heal();
        for key in ["10", "40", "41", "11"] {
            let consistency = level("linearizable").map(|base| v1::Consistency {
                session_token: token.clone(),
                ..base
            });
            let base = v1::GetRequest {
                consistency,
                ..get(KEYSPACE, key)
            };
            let got = world.get(leader, base).await;
            let value = String::from_utf8(got.entry.unwrap().value.to_vec()).unwrap();
            let expected = match key {
                "41" => "new",
                "11" => "other",
                _ => "second",
            };
            assert_eq!(
                (&value[..], got.siblings.len()),
                (expected, 0),
                "wrong value: {key}"
            );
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
    assert_bug_detected(
        Bug::SuccessorsWithoutRows,
        "wrong value",
        1,
        isolate_during_split,
    );
}

async fn increment(world: &TestCluster, node: usize, key: &str, at: &str) {
    let change = v1::Change {
        change: Some(Of::Increment(1)),
    };
    let request = Request::Update(v1::UpdateRequest {
        keyspace: KEYSPACE.to_owned(),
        key: Bytes::copy_from_slice(key.as_bytes()),
        change: Some(change),
        consistency: level(at),
        ..v1::UpdateRequest::default()
    });
    world.request(node, request).await.unwrap();
}

#[test]
fn each_increment_counts_once_across_splits_and_merges() {
    with_cluster(62, |world| async move {
        world.create(KEYSPACE, mixed("counter")).await;
        let (world, stop) = (Arc::new(world), Arc::new(AtomicBool::new(false)));
        let writers = (0..4).map(|node| {
            let (world, stop) = (world.clone(), stop.clone());
            tokio::spawn(async move {
                let mut counts = [0_i64; 4];
                for turn in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let at = if turn % 5 == 0 {
                        "linearizable"
                    } else {
                        "eventual:one"
                    };
                    let key = (turn + node) % counts.len();
                    increment(&world, node, &format!("{key}0"), at).await;
                    counts[key] += 1;
                    tokio::time::sleep(Duration::from_millis(3)).await;
                }
                counts
            })
        });
        let writers: Vec<_> = writers.collect();
        for at in ["20", "10", "30"] {
            split(&world, KEYSPACE, at).await;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for at in ["20", "30"] {
            merge(&world, at).await;
        }
        split(&world, KEYSPACE, "20").await;
        merge(&world, "10").await;
        stop.store(true, Ordering::Relaxed);
        let mut sums = [0; 4];
        for writer in writers {
            let counts = writer.await.unwrap();
            sums.iter_mut()
                .zip(counts)
                .for_each(|(sum, count)| *sum += count);
        }
        await_settled(&world).await;
        assert!(sums.iter().all(|sum| *sum > 50), "{sums:?}");
        for (key, sum) in sums.into_iter().enumerate() {
            let key = format!("{key}0");
            let until = tokio::time::Instant::now() + TIMEOUT;
            loop {
                let got = world.get(key.len(), get(KEYSPACE, &key)).await;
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
        let (world, stop) = (Arc::new(world), Arc::new(AtomicBool::new(false)));
        let written = Arc::new(AtomicUsize::new(0));
        let writers = (0..WRITERS).map(|_| {
            let (world, stop, written) = (world.clone(), stop.clone(), written.clone());
            tokio::spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    let key = written.fetch_add(1, Ordering::Relaxed).to_string();
                    put_eventual(&world, leader, (&key, "v"), &Bytes::new()).await;
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            })
        });
        let writers: Vec<_> = writers.collect();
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
        stop.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.await.unwrap();
        }
        await_settled(&world).await;
    });
}
