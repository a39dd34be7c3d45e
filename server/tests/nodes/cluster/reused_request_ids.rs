//! A request ID that is reused for a different write is rejected; a retry never is.

use quorate_proto::v1::{self, pipeline_response::Response};
use quorate_types::causal::Update;
use quorate_types::{Effect, Reason};

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, split};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Call, LINEARIZABLE, Leveled, ONE, Retryable, batch, lease_grant, mixed, op_put, put, strong,
    txn, update,
};

/// Creates the keyspace in a cluster at the current version.
async fn prepare(world: &TestCluster, options: v1::KeyspaceOptions) {
    world.create(KEYSPACE, options).await;
}

fn put_as(id: v1::RequestId, key: &str, value: &str) -> v1::PutRequest {
    put(KEYSPACE, key, value).with_id(id)
}

/// Puts of one value to a key on each side of "m".
fn two_puts(value: &'static str) -> Vec<v1::Operation> {
    vec![op_put("a", value), op_put("x", value)]
}

async fn assert_rejected(world: &TestCluster, node: usize, request: impl Call) {
    let error = world.request(node, request.untyped()).await.unwrap_err();
    let expected = (Some(Reason::RequestIdReused), Effect::None);
    assert_eq!((error.reason(), error.effect()), expected, "{error}");
    assert!(error.to_string().contains("create a new client"), "{error}");
}

async fn assert_replayed(world: &TestCluster, node: usize, request: impl Call) {
    let receipt = match world.call(node, request.untyped()).await {
        Response::Put(response) => response.receipt,
        Response::Update(response) => response.receipt,
        Response::Txn(response) => response.receipt,
        Response::LeaseGrant(response) => response.receipt,
        Response::Batch(response) => {
            assert!(response.results.iter().all(|one| one.error.is_none()));
            response.receipt
        }
        other => panic!("{other:?}"),
    };
    assert!(receipt.unwrap().replayed);
}

#[test]
fn a_different_put_is_rejected_and_a_retry_is_replayed_through_every_node() {
    with_cluster(1, async |world| {
        prepare(&world, strong("ordered")).await;
        let first = world.request_id(7, 1);
        world.call(0, put_as(first, "a", "first")).await;
        for node in 0..world.nodes.len() {
            assert_rejected(&world, node, put_as(first, "a", "second")).await;
            assert_rejected(&world, node, put_as(first, "b", "first")).await;
            // Neither the time nor the level is part of the digest.
            let retry = put_as(world.request_id(7, 1), "a", "first");
            assert_replayed(&world, node, retry.at(LINEARIZABLE)).await;
        }
        assert_eq!(world.value(0, KEYSPACE, "a").await.unwrap(), "first");
        assert_eq!(world.value(0, KEYSPACE, "b").await, None);
    });
}

#[test]
fn batches_and_transactions_keep_their_digests_across_splits_and_merges() {
    with_cluster(2, async |world| {
        prepare(&world, strong("ordered")).await;
        let batch = |id, value| batch(KEYSPACE, two_puts(value)).with_id(id);
        let txn = |id, value| txn(KEYSPACE, two_puts(value)).with_id(id);
        let mut sent = Vec::new();
        for phase in 0..3 {
            if phase == 1 {
                split(&world, KEYSPACE, "m").await;
            } else if phase == 2 {
                merge(&world, "m").await;
            }
            await_settled(&world).await;
            let (batch_id, txn_id) =
                (world.request_id(7, 2 * phase + 1), world.request_id(7, 2 * phase + 2));
            world.call(0, batch(batch_id, "first")).await;
            world.call(0, txn(txn_id, "first")).await;
            sent.push((batch_id, txn_id));
            for node in 0..world.nodes.len() {
                for (batch_id, txn_id) in &sent {
                    assert_rejected(&world, node, batch(*batch_id, "second")).await;
                    assert_rejected(&world, node, txn(*txn_id, "second")).await;
                    assert_replayed(&world, node, txn(*txn_id, "first")).await;
                }
                // A merged range cannot replay a batch that its parents applied in parts.
                for (batch_id, _) in &sent[if phase == 2 { 2 } else { 0 }..] {
                    assert_replayed(&world, node, batch(*batch_id, "first")).await;
                }
            }
            for key in ["a", "x"] {
                assert_eq!(world.value(0, KEYSPACE, key).await.unwrap(), "first");
            }
        }
    });
}

/// Forked workers that take one lock send identical grants. With a shared lease all would hold the lock.
#[test]
fn identical_lease_grants_of_two_processes_do_not_share_a_lease() {
    with_cluster(3, async |world| {
        prepare(&world, strong("ordered")).await;
        let grant = |id| lease_grant(KEYSPACE, 0, 60_000).with_id(id);
        let first = world.request_id(7, 1);
        let mut second = first;
        second.first_tried += 1;
        world.call(0, grant(first)).await;
        for node in 0..world.nodes.len() {
            assert_rejected(&world, node, grant(second)).await;
            assert_replayed(&world, node, grant(first)).await;
        }
    });
}

#[test]
fn the_eventual_coordinator_rejects_a_different_put() {
    with_cluster(4, async |world| {
        prepare(&world, v1::KeyspaceOptions::default()).await;
        let node = world.leader(KEYSPACE, "a").await;
        let first = world.request_id(7, 1);
        let put = |key, value| put_as(first, key, value).at(ONE);
        world.call(node, put("a", "first")).await;
        assert_rejected(&world, node, put("a", "second")).await;
        assert_rejected(&world, node, put("b", "first")).await;
        assert_replayed(&world, node, put("a", "first")).await;
    });
}

#[test]
fn an_identical_increment_of_another_process_is_not_taken_for_a_retry() {
    with_cluster(5, async |world| {
        let counters = mixed("counter");
        prepare(&world, counters).await;
        let node = world.leader(KEYSPACE, "hits").await;
        let increment = |id| update(KEYSPACE, "hits", Update::Increment(1)).with_id(id);
        let first = world.request_id(7, 1);
        let mut second = first;
        second.first_tried += 1;
        world.call(node, increment(first)).await;
        assert_rejected(&world, node, increment(second)).await;
        assert_replayed(&world, node, increment(first)).await;
    });
}
