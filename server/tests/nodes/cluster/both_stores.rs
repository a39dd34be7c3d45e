//! One key in both stores: ladders, fences, and what strong and eventual requests see of each other. The
//! tests are seeded and check exact timing.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_simulate::node_id;
use quorate_types::Reason;
use quorate_types::causal::Update;
use tokio::time::Instant;
use tonic::Code;

use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::{
    Causal, LINEARIZABLE, Leveled, get, mixed, put, scan, sorted_values, update,
};
use crate::tasks::holds_by;

async fn put_at(
    world: &TestCluster,
    node: usize,
    key: &str,
    value: &str,
    at: &str,
) -> v1::PutResponse {
    world.call(node, put("default", key, value).at(at)).await
}

/// All values of a key, sorted.
async fn values(world: &TestCluster, node: usize, key: &str, at: &str) -> Vec<String> {
    sorted_values(&world.call(node, get("default", key).at(at)).await)
}

async fn await_committed(world: &TestCluster, node: usize, key: &str, wanted: &[&str]) {
    let deadline = Instant::now() + Duration::from_secs(10);
    let is_committed = async || values(world, node, key, LINEARIZABLE).await == wanted;
    assert!(holds_by(deadline, 20, is_committed).await, "{key} is not {wanted:?}");
}

#[test]
fn an_eventual_put_is_absorbed_and_a_strong_one_is_seen_eventually() {
    with_cluster(71, |world| async move {
        put_at(&world, 0, "k", "tentative", "eventual").await;
        await_committed(&world, 1, "k", &["tentative"]).await;
        let strong = world.put(2, "default", "k", "strong").await;
        assert_eq!(values(&world, 3, "k", "eventual").await, ["strong"]);
        let request = get("default", "k").at("eventual");
        let receipt = world.call(3, request).await.receipt.unwrap();
        assert!(!receipt.tentative, "{receipt:?}");
        assert!(!receipt.context.is_empty());
        assert!(strong.revision > 0);
    });
}

#[test]
fn a_scan_of_committed_state_counts_the_siblings_of_its_snapshot() {
    with_cluster(77, |world| async move {
        for (key, value) in [("one", "a"), ("two", "a"), ("two", "b")] {
            let request = put("default", key, value).at("eventual").with_context(Bytes::new());
            world.call(0, request).await;
        }
        await_committed(&world, 0, "one", &["a"]).await;
        await_committed(&world, 0, "two", &["a", "b"]).await;
        let before = world.put(0, "default", "plain", "a").await.revision;
        world.put(0, "default", "two", "merged").await;
        for (at_revision, expected) in [(before, [0, 0, 1]), (0, [0, 0, 0])] {
            for node in 0..4 {
                let scan = v1::ScanRequest {
                    keys_only: node % 2 == 0,
                    at_revision,
                    ..scan("default", "")
                };
                let page = world.call(node, scan).await;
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
            let request = get("default", &key).fenced(true);
            let got = world.call((round + 1) % 4, request).await;
            assert_eq!(got.entry.unwrap().value, value, "round {round}");
        }
        let refused = get("default", "k0").at("eventual").fenced(true);
        let error = world.request(0, refused).await.unwrap_err();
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
        let range = world.range_of("default", "k");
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
        let others = world.others(&[isolated]);
        eventually("the peers are marked unreachable", || {
            others.iter().all(|other| !world.nodes[isolated].peer_reachable(node_id(*other)))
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
        let got = world.call(isolated, get("default", "k")).await;
        let context = got.receipt.unwrap().context;
        let merge = put("default", "k", "merged").with_context(context);
        world.call(holders[1], merge).await;
        for node in 0..4 {
            assert_eq!(values(&world, node, "k", "linearizable").await, ["merged"]);
        }
    });
}

#[test]
fn a_counter_counts_in_both_stores() {
    with_cluster(75, |world| async move {
        world.create("counts", mixed("counter")).await;
        for (turn, at) in ["linearizable", "eventual", "linearizable@500 > eventual"]
            .into_iter()
            .cycle()
            .take(9)
            .enumerate()
        {
            let request = update("counts", "n", Update::Increment(1)).at(at);
            world.call(turn % 4, request).await;
        }
        let request = get("counts", "n").fenced(true);
        let typed = world.call(2, request).await.typed.unwrap().value;
        assert_eq!(typed, Some(v1::typed_value::Value::Counter(9)));
    });
}

#[test]
fn invalid_fences_and_ladders_are_rejected_without_effect() {
    with_cluster(76, |world| async move {
        for refused in ["eventual@5 > linearizable", "linearizable > eventual"] {
            let request = put("default", "k", "v").at(refused);
            let error = world.request(0, request).await.unwrap_err();
            assert_eq!(error.code(), Code::InvalidArgument, "{refused}: {error}");
        }
        let scan = scan("default", "").fenced(true);
        let error = world.request(0, scan).await.unwrap_err();
        assert_eq!(error.reason(), Some(Reason::FieldInvalid), "{error}");
        assert_eq!(world.value(0, "default", "k").await, None);
    });
}
