//! One key in both stores: ladders, fences, and what strong and eventual requests see of each other. The
//! tests are seeded and check exact timing.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::{NodeId, Reason};
use tokio::time::Instant;
use tonic::Code;

use crate::cluster::world::{
    NODES, TestCluster, at_level, eventually, get, level, put, with_cluster,
};

fn fenced() -> Option<v1::Consistency> {
    Some(v1::Consistency {
        fence: true,
        ..v1::Consistency::default()
    })
}

async fn put_at(
    world: &TestCluster,
    node: usize,
    key: &str,
    value: &str,
    at: &str,
) -> v1::PutResponse {
    let request = at_level(put("default", key, value), at);
    match world.request(node, request).await.unwrap() {
        Response::Put(put) => put,
        other => panic!("{other:?}"),
    }
}

/// All values of a key, sorted.
async fn values(world: &TestCluster, node: usize, key: &str, at: &str) -> Vec<String> {
    let request = v1::GetRequest {
        consistency: level(at),
        ..get("default", key)
    };
    let got = world.get(node, request).await;
    let entries = got.entry.iter().chain(&got.siblings);
    let mut values: Vec<String> = entries
        .map(|entry| String::from_utf8(entry.value.to_vec()).unwrap())
        .collect();
    values.sort();
    values
}

async fn await_committed(world: &TestCluster, node: usize, key: &str, wanted: &[&str]) {
    let deadline = Instant::now() + Duration::from_secs(10);
    while values(world, node, key, "linearizable").await != wanted {
        assert!(Instant::now() < deadline, "{key} is not {wanted:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn an_eventual_put_is_absorbed_and_a_strong_one_is_seen_eventually() {
    with_cluster(71, |world| async move {
        put_at(&world, 0, "k", "tentative", "eventual").await;
        await_committed(&world, 1, "k", &["tentative"]).await;
        let strong = world.put(2, "default", "k", "strong").await;
        assert_eq!(values(&world, 3, "k", "eventual").await, ["strong"]);
        let request = v1::GetRequest {
            consistency: level("eventual"),
            ..get("default", "k")
        };
        let receipt = world.get(3, request).await.receipt.unwrap();
        assert!(!receipt.tentative, "{receipt:?}");
        assert!(!receipt.context.is_empty());
        assert!(strong.revision > 0);
    });
}

#[test]
fn a_scan_of_committed_state_counts_the_siblings_of_its_snapshot() {
    with_cluster(77, |world| async move {
        for (key, value) in [("one", "a"), ("two", "a"), ("two", "b")] {
            let request = Request::Put(v1::PutRequest {
                keyspace: "default".to_owned(),
                key: key.into(),
                value: value.into(),
                consistency: level("eventual"),
                context: Some(Bytes::new()),
                ..v1::PutRequest::default()
            });
            world.request(0, request).await.unwrap();
        }
        await_committed(&world, 0, "one", &["a"]).await;
        await_committed(&world, 0, "two", &["a", "b"]).await;
        let before = world.put(0, "default", "plain", "a").await.revision;
        world.put(0, "default", "two", "merged").await;
        for (at_revision, expected) in [(before, [0, 0, 1]), (0, [0, 0, 0])] {
            for node in 0..4 {
                let scan = Request::Scan(v1::ScanRequest {
                    keyspace: "default".to_owned(),
                    keys_only: node % 2 == 0,
                    at_revision,
                    ..v1::ScanRequest::default()
                });
                let Response::Scan(page) = world.request(node, scan).await.unwrap() else {
                    panic!("expected a page");
                };
                let counts: Vec<u32> = page.entries.iter().map(|row| row.siblings).collect();
                assert_eq!(counts, expected, "node {node} at {at_revision}");
            }
        }
    });
}

#[test]
fn a_fence_shows_what_a_majority_had_acknowledged() {
    with_cluster(72, |world| async move {
        for round in 0..20 {
            let (key, value) = (format!("k{round}"), format!("v{round}"));
            put_at(&world, round % 4, &key, &value, "eventual").await;
            let request = v1::GetRequest {
                consistency: fenced(),
                ..get("default", &key)
            };
            let got = world.get((round + 1) % 4, request).await;
            assert_eq!(got.entry.unwrap().value, value, "round {round}");
        }
        let refused = v1::GetRequest {
            consistency: level("eventual").map(|eventual| v1::Consistency {
                fence: true,
                ..eventual
            }),
            ..get("default", "k0")
        };
        let error = world.request(0, Request::Get(refused)).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::FieldInvalid), "{error}");
    });
}

#[test]
fn a_ladder_falls_back_to_eventual_and_recovers() {
    with_cluster(73, |world| async move {
        const LADDER: &str = "linearizable@200 > eventual:one";
        let old = world.put(0, "default", "k", "old").await;
        let (holders, _) = world.replicas("default", "k");
        // A coordinator that knows no leader decides from its local state.
        let range = world.nodes[0].catalog();
        let range = range.keyspace("default").unwrap().route(b"k").0.id;
        eventually("all replicas have caught up", || {
            holders.iter().all(|node| {
                let group = world.nodes[*node].group(range);
                group.is_some_and(|group| group.applied_revision().0 >= old.revision)
            })
        })
        .await;
        let first = put_at(&world, 0, "k", "first", LADDER).await;
        let receipt = first.receipt.unwrap();
        assert_eq!((receipt.rung, receipt.tentative), (0, false));
        assert!(receipt.revision > 0);
        assert_eq!(values(&world, 1, "k", "linearizable").await, ["first"]);
        // Isolate one replica.
        let isolated = holders[0];
        world.isolate(isolated);
        let started = Instant::now();
        let second = put_at(&world, isolated, "k", "second", LADDER).await;
        let took = started.elapsed();
        assert!(took <= Duration::from_millis(250), "{took:?}");
        let receipt = second.receipt.unwrap();
        assert_eq!((receipt.rung, receipt.tentative), (1, true));
        assert_eq!(receipt.failed.len(), 1, "{receipt:?}");
        assert!(!second.dot.is_empty());
        // The ladder does not wait for a majority that is known to be unreachable.
        let node = NodeId(isolated as u64 + 1);
        let others: Vec<NodeId> = (1..=NODES).map(NodeId).filter(|id| *id != node).collect();
        eventually("the peers are marked unreachable", || {
            others
                .iter()
                .all(|other| !world.nodes[isolated].peer_reachable(*other))
        })
        .await;
        let started = Instant::now();
        let third = put_at(&world, isolated, "k", "third", LADDER).await;
        assert!(started.elapsed() < Duration::from_millis(20));
        assert_eq!(third.receipt.unwrap().failed, ["no majority in reach"]);
        world.network.heal();
        await_committed(&world, holders[1], "k", &["third"]).await;
        let back = put_at(&world, isolated, "k", "back", LADDER).await;
        assert_eq!(back.receipt.unwrap().rung, 0);
        await_committed(&world, isolated, "k", &["back"]).await;
    });
}

#[test]
fn writes_on_both_sides_of_a_partition_become_siblings() {
    with_cluster(74, |world| async move {
        world.put(0, "default", "k", "old").await;
        let (holders, _) = world.replicas("default", "k");
        let isolated = holders[0];
        assert_eq!(values(&world, isolated, "k", "eventual").await, ["old"]);
        world.isolate(isolated);
        put_at(&world, isolated, "k", "minority", "eventual:one").await;
        world.put(holders[1], "default", "k", "majority").await;
        world.network.heal();
        await_committed(&world, holders[2], "k", &["majority", "minority"]).await;
        // A write whose context covers both siblings replaces both.
        let got = world.get(isolated, get("default", "k")).await;
        let context = got.receipt.unwrap().context;
        let Request::Put(merge) = put("default", "k", "merged") else {
            panic!("not a put")
        };
        let merge = v1::PutRequest {
            context: Some(context),
            ..merge
        };
        world
            .request(holders[1], Request::Put(merge))
            .await
            .unwrap();
        for node in 0..4 {
            assert_eq!(values(&world, node, "k", "linearizable").await, ["merged"]);
        }
    });
}

#[test]
fn a_counter_counts_in_both_stores() {
    with_cluster(75, |world| async move {
        let options = v1::KeyspaceOptions {
            conflict: "counter".to_owned(),
            ..v1::KeyspaceOptions::default()
        };
        world.create("counts", options).await;
        for (turn, at) in ["linearizable", "eventual", "linearizable@500 > eventual"]
            .into_iter()
            .cycle()
            .take(9)
            .enumerate()
        {
            let request = Request::Update(v1::UpdateRequest {
                keyspace: "counts".to_owned(),
                key: Bytes::from_static(b"n"),
                change: Some(v1::Change {
                    change: Some(v1::change::Change::Increment(1)),
                }),
                consistency: level(at),
                ..v1::UpdateRequest::default()
            });
            world.request(turn % 4, request).await.unwrap();
        }
        let request = v1::GetRequest {
            consistency: fenced(),
            ..get("counts", "n")
        };
        let typed = world.get(2, request).await.typed.unwrap().value;
        assert_eq!(typed, Some(v1::typed_value::Value::Counter(9)));
    });
}

#[test]
fn invalid_fences_and_ladders_are_rejected_without_effect() {
    with_cluster(76, |world| async move {
        for refused in ["eventual@5 > linearizable", "linearizable > eventual"] {
            let request = at_level(put("default", "k", "v"), refused);
            let error = world.request(0, request).await.unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{refused}: {error}");
        }
        let scan = Request::Scan(v1::ScanRequest {
            keyspace: "default".to_owned(),
            consistency: fenced(),
            ..v1::ScanRequest::default()
        });
        let error = world.request(0, scan).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::FieldInvalid), "{error}");
        assert_eq!(world.value(0, "default", "k").await, None);
    });
}
