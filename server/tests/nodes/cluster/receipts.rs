//! Responses and receipts of eventual requests, compared with what happened to the data.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::transport::FaultRates;
use quorate_proto::v1;
use quorate_simulate::{EPOCH, node_id};
use quorate_types::causal::Update;
use tokio::time::sleep;

use crate::cluster::session_splits::{CONVERGENCE, Client, committed};
use crate::cluster::splits::KEYSPACE;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Causal, Leveled, ONE, Retryable, batch, delete, get, mixed, op_delete, put, request_id, update,
};

/// Creates the keyspace, and returns the nodes that hold it.
async fn create(world: &TestCluster, conflict: &str) -> Vec<usize> {
    world.create(KEYSPACE, mixed(conflict)).await;
    world.leader(KEYSPACE, "k").await;
    sleep(Duration::from_secs(1)).await;
    world.replicas(KEYSPACE, "k").0
}

fn delete_at(key: &str, at: &str) -> v1::DeleteRequest {
    delete(KEYSPACE, key).at(at)
}

async fn deleted(world: &TestCluster, node: usize, request: v1::DeleteRequest) -> u64 {
    world.call(node, request).await.deleted
}

#[test]
fn a_delete_counts_only_keys_that_existed() {
    with_cluster(421, async |world| {
        create(&world, "siblings").await;
        for node in 0..4 {
            for at in [ONE, "linearizable@200 > eventual:one"] {
                assert_eq!(deleted(&world, node, delete_at("never", at)).await, 0);
                world.put(node, KEYSPACE, "k", "v").await;
                sleep(Duration::from_secs(1)).await;
                assert_eq!(deleted(&world, node, delete_at("k", at)).await, 1, "{at}");
                sleep(Duration::from_secs(1)).await;
                assert_eq!(deleted(&world, node, delete_at("k", at)).await, 0, "{at}");
            }
        }
    });
}

#[test]
fn a_retried_delete_and_a_batch_report_what_they_deleted() {
    with_cluster(422, async |world| {
        let node = create(&world, "siblings").await[0];
        for key in ["k", "l"] {
            let request = put(KEYSPACE, key, "v").at(ONE);
            world.call(node, request).await;
        }
        let request = delete_at("k", ONE).with_id(request_id(99, 1, EPOCH));
        assert_eq!(deleted(&world, node, request.clone()).await, 1);
        assert_eq!(deleted(&world, node, request).await, 1);

        let batch = batch(KEYSPACE, vec![op_delete("k"), op_delete("l")]).at(ONE);
        let batch = world.call(node, batch).await;
        let found: Vec<bool> = batch.results.iter().map(|result| result.found).collect();
        assert_eq!(found, [false, true]);
    });
}

#[test]
fn a_node_that_missed_a_put_deletes_it_only_with_a_context() {
    with_cluster(423, async |world| {
        let holders = create(&world, "siblings").await;
        let (current, lagging) = (holders[0], holders[1]);
        world.isolate(lagging);
        let mut client = Client::default();
        let kept = client.put_at(&world, current, "kept", "v", ONE);
        kept.await.unwrap();
        let gone = client.put_at(&world, current, "gone", "v", ONE);
        let with_context = delete_at("gone", ONE).with_context(gone.await.unwrap().context);
        assert_eq!(deleted(&world, lagging, delete_at("kept", ONE)).await, 0);
        assert_eq!(deleted(&world, lagging, with_context.clone()).await, 1);
        assert_eq!(deleted(&world, lagging, with_context).await, 0);
        world.network.heal();
        sleep(CONVERGENCE).await;
        assert_eq!(committed(&world, "kept").await, ["v"]);
        assert!(committed(&world, "gone").await.is_empty());
    });
}

#[test]
fn a_delete_counts_a_value_that_its_session_wrote_at_another_node() {
    with_cluster(424, async |world| {
        let holders = create(&world, "siblings").await;
        let mut client = Client::with_session();
        let written = client.put_at(&world, holders[0], "k", "v", ONE);
        written.await.unwrap();
        let request = delete_at("k", ONE).in_session(&client.token);
        assert_eq!(deleted(&world, holders[1], request).await, 1);
    });
}

#[test]
fn the_elements_of_a_set_are_one_key_without_siblings() {
    with_cluster(425, async |world| {
        let node = create(&world, "set").await[0];
        let elements = ["x", "y", "z"].map(Bytes::from).to_vec();
        let add = update(KEYSPACE, "k", Update::Add(elements)).at(ONE);
        let added = world.call(node, add).await;
        assert_eq!(added.receipt.unwrap().siblings, 0);
        assert_eq!(deleted(&world, node, delete_at("k", ONE)).await, 1);
        assert_eq!(deleted(&world, node, delete_at("k", ONE)).await, 0);
    });
}

/// Reads whose receipts had an estimate, and how many of them missed a write that was older than it.
#[derive(Debug, Default)]
struct Measured {
    estimates: usize,
    misses: usize,
}

async fn read(world: &TestCluster, node: usize, key: &str) -> v1::GetResponse {
    let request = get(KEYSPACE, key).at(ONE);
    world.call(node, request).await
}

/// Writes new keys at each replica in turn, and reads them at the next one after its estimate.
async fn measure(world: &TestCluster, holders: &[usize], phase: &str, writes: usize) -> Measured {
    let mut measured = Measured::default();
    for index in 0..writes {
        let key = format!("{phase}{index}");
        let [writer, reader] = [index, index + 1].map(|at| holders[at % holders.len()]);
        let request = put(KEYSPACE, &key, "v").at(ONE);
        world.call(writer, request).await;
        let receipt = read(world, reader, &key).await.receipt.unwrap();
        if let Some(micros) = receipt.visible_after_us {
            sleep(Duration::from_micros(micros)).await;
            measured.estimates += 1;
            measured.misses += usize::from(!read(world, reader, &key).await.found);
        }
        sleep(Duration::from_millis(20)).await;
    }
    measured
}

async fn assert_estimates_hold(world: &TestCluster, holders: &[usize], phase: &str) {
    let measured = measure(world, holders, phase, 150).await;
    assert!(measured.estimates >= 30, "{phase}: {measured:?}");
    assert_eq!(measured.misses, 0, "{phase}: {measured:?}");
}

#[test]
fn the_visibility_estimate_holds_or_is_absent_under_packet_loss() {
    with_cluster(426, async |world| {
        let holders = create(&world, "siblings").await;
        assert_estimates_hold(&world, &holders, "healthy").await;
        world.network.set_fault_rates(FaultRates { lost_per_mille: 200, ..FaultRates::default() });
        // Each node must lose a message of its own before it can know.
        measure(&world, &holders, "onset", 30).await;
        let lossy = measure(&world, &holders, "lossy", 200).await;
        assert_eq!(lossy.misses, 0, "{lossy:?}");
        world.network.set_fault_rates(FaultRates::default());
        sleep(CONVERGENCE * 3).await;
        assert_estimates_hold(&world, &holders, "recovered").await;
    });
}

#[test]
fn the_visibility_estimate_is_absent_before_a_partition_is_detected() {
    with_cluster(427, async |world| {
        let holders = create(&world, "siblings").await;
        assert_estimates_hold(&world, &holders, "healthy").await;
        world.isolate(holders[1]);
        measure(&world, &holders, "onset", 12).await;
        let isolated = node_id(holders[1]);
        assert!(world.nodes[holders[0]].peer_reachable(isolated));
        let partitioned = measure(&world, &holders, "partitioned", 60).await;
        assert_eq!(partitioned.estimates, 0, "{partitioned:?}");
    });
}

#[test]
fn the_visibility_estimate_expires_with_its_samples() {
    with_cluster(428, async |world| {
        let holders = create(&world, "siblings").await;
        assert_estimates_hold(&world, &holders, "healthy").await;
        sleep(Duration::from_secs(12)).await;
        let receipt = read(&world, holders[0], "k").await.receipt.unwrap();
        assert_eq!(receipt.visible_after_us, None);
    });
}
