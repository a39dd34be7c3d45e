//! Full disks stop new data and nothing else, and deleted data returns its space.

use std::time::Duration;

use quorate_gateway::{GatewayError, Limits};
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use quorate_simulate::node_id;
use quorate_types::{Effect, NodeId, Reason};
use tokio::time::sleep;

use crate::cluster::eventual_prefixes::delete_prefix;
use crate::cluster::world::{TestCluster, eventually, run_simulated};
use crate::requests::{Leveled, get, in_mode, lease_grant, put};

const MIB: u64 = 1 << 20;
const VALUE_BYTES: usize = 120_000;

/// Three nodes with disks of `capacity` bytes, and the keyspace `bulk`.
async fn start(capacity: u64, mode: &str) -> TestCluster {
    let world = TestCluster::with_nodes(3, Limits::default(), 3).await;
    world.disks.iter().for_each(|disk| disk.set_capacity(capacity));
    let options = v1::KeyspaceOptions {
        partitioning: "ordered".to_owned(),
        history_ms: (mode != "eventual").then_some(10_000),
        ..in_mode(mode)
    };
    world.create("bulk", options).await;
    sleep(Duration::from_secs(2)).await;
    world
}

async fn write(world: &TestCluster, number: usize, level: &str) -> Result<(), GatewayError> {
    let request = put("bulk", &format!("key/{number:04}"), &"v".repeat(VALUE_BYTES));
    world.request(number % 3, request.at(level)).await.map(drop)
}

/// Writes until the alarm stays. Returns the number of keys.
async fn fill(world: &TestCluster, level: &str) -> u64 {
    let (mut keys, mut refusals) = (0, 0);
    while refusals < 10 {
        match write(world, keys, level).await {
            Ok(()) => (keys, refusals) = (keys + 1, 0),
            Err(error) => {
                assert_eq!(
                    (error.reason(), error.effect()),
                    (Some(Reason::DiskFull), Effect::None),
                    "{error}"
                );
                refusals += 1;
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
    keys as u64
}

async fn await_space(world: &TestCluster) {
    let has_space = |id| world.nodes.iter().all(|node| !node.is_disk_full(NodeId(id)));
    eventually("the alarms clear", || (1..=3).all(has_space)).await;
    for node in &world.nodes {
        assert_eq!(node.problem(), None);
    }
}

/// A full cluster serves reads, deletes and renewals, and then resumes.
fn fill_and_recover(mode: &str, level: &str) {
    run_simulated(async {
        let world = start(40 * MIB, mode).await;
        world.call(0, lease_grant("default", 7, 600_000)).await;
        let keys = fill(&world, level).await;
        assert!(keys > 100, "{mode}: only {keys} keys fit");
        let reports = world.nodes[0].reports(&Default::default()).await;
        let mut nodes = reports.into_iter().filter_map(|(_, report)| report?.node);
        assert!(nodes.any(|node| node.alarms == ["disk-full"]), "{mode}");
        assert!(world.call(1, get("bulk", "key/0000")).await.found);
        let renewal = v1::LeaseKeepAliveRequest { keyspace: "default".to_owned(), ids: vec![7] };
        world.call(2, renewal).await;
        let split = world.request_split(0, "bulk", "key/0050").await;
        assert_eq!(split.is_err(), mode == "eventual", "{split:?}");
        sleep(Duration::from_secs(3)).await;

        assert_eq!(delete_prefix(&world, "bulk", "key/", level).await, keys);
        sleep(Duration::from_secs(20)).await;
        await_space(&world).await;
        write(&world, 0, level).await.unwrap();
    });
}

#[test]
fn a_full_strong_keyspace_recovers() {
    fill_and_recover("strong", "linearizable");
}

#[test]
fn a_full_mixed_keyspace_recovers() {
    fill_and_recover("mixed", "eventual");
}

#[test]
fn a_full_eventual_keyspace_recovers() {
    fill_and_recover("eventual", "eventual");
}

#[test]
fn a_majority_continues_without_a_disk_that_another_program_has_filled() {
    for (mode, level) in [("strong", "linearizable"), ("eventual", "eventual")] {
        run_simulated(async {
            let world = start(64 * MIB, mode).await;
            let full = world.leader("bulk", "key/").await;
            world.disks[full].leave_free(0);
            sleep(Duration::from_secs(1)).await;
            for number in 0..100 {
                write(&world, number, level).await.unwrap();
            }
            assert!(world.call(full, get("bulk", "key/0099")).await.found);
            assert!(world.nodes[full].is_disk_bypassed());

            world.disks[full].leave_free(u64::MAX);
            await_space(&world).await;
            let stored = || world.nodes[full].engine().size_bytes();
            eventually("the node catches up", || stored() > 100 * VALUE_BYTES as u64).await;
        });
    }
}

#[test]
fn a_snapshot_waits_for_space() {
    run_simulated(async {
        let world = start(40 * MIB, "strong").await;
        let lagging = (world.leader("bulk", "key/").await + 1) % 3;
        world.isolate(lagging);
        for number in (0..90).filter(|number| number % 3 != lagging) {
            write(&world, number, "linearizable").await.unwrap();
        }
        // Full nodes purge the entries that the third one needs.
        sleep(Duration::from_secs(10)).await;
        world.disks.iter().for_each(|disk| disk.leave_free(4 * MIB));
        sleep(Duration::from_secs(10)).await;
        world.network.heal();
        sleep(Duration::from_secs(10)).await;
        let stored = || world.nodes[lagging].engine().size_bytes();
        assert!(stored() < MIB);
        world.disks.iter().for_each(|disk| disk.leave_free(u64::MAX));
        eventually("the node catches up", || stored() > 60 * VALUE_BYTES as u64).await;
        await_space(&world).await;
    });
}

/// The export of a snapshot whose chunks are lost must not pin the pages of deleted keys.
fn delete_during_snapshot(is_lost: fn(&Body) -> bool) {
    run_simulated(async {
        let world = start(40 * MIB, "strong").await;
        let leader = world.leader("bulk", "key/").await;
        let lagging = (leader + 1) % 3;
        world.isolate(lagging);
        let value = "v".repeat(VALUE_BYTES);
        let write = |number| world.request(leader, put("bulk", &format!("key/{number}"), &value));
        for number in 0..400 {
            let _ = write(number).await;
            sleep(Duration::from_millis(50)).await;
        }
        // The other follower's disk may have become full first.
        world.disks[leader].leave_free(8 * MIB);
        eventually("the leader's disk is full", || {
            world.nodes[leader].is_disk_full(node_id(leader))
        })
        .await;

        world.network.heal();
        world.network.lose_matching(node_id(lagging), is_lost, Duration::from_secs(600));
        // A simulated flush cannot wait for the release.
        sleep(Duration::from_secs(5)).await;
        delete_prefix(&world, "bulk", "key/", "linearizable").await;
        sleep(Duration::from_secs(20)).await;
        assert!(world.nodes[leader].engine().size_bytes() < 4 * MIB);
        write(0).await.unwrap();
    });
}

#[test]
fn a_snapshot_for_a_silent_receiver_does_not_keep_the_disk_full() {
    delete_during_snapshot(|body| matches!(body, Body::Snapshot(_)));
}

#[test]
fn an_interrupted_snapshot_does_not_keep_the_disk_full() {
    delete_during_snapshot(|body| matches!(body, Body::Snapshot(chunk) if chunk.number > 2));
}

#[test]
fn a_quiet_node_returns_the_space_of_deleted_keys() {
    for (mode, level) in [("strong", "linearizable"), ("eventual", "eventual")] {
        run_simulated(async {
            let world = start(128 * MIB, mode).await;
            for number in 0..100 {
                write(&world, number, level).await.unwrap();
            }
            sleep(Duration::from_secs(10)).await;
            delete_prefix(&world, "bulk", "key/", level).await;
            sleep(Duration::from_secs(80)).await;
            for (node, disk) in world.nodes.iter().zip(&world.disks) {
                let status = node.local_report(false, "").await.node.unwrap();
                assert!(status.engine_bytes < 3 * MIB && status.log_bytes <= 6 * MIB, "{status:?}");
                let reported = status.engine_bytes
                    + status.log_bytes
                    + node.engine().space().unwrap().ballast_bytes;
                assert!(
                    reported.abs_diff(disk.used_bytes()) < MIB / 8,
                    "{} and {status:?}",
                    disk.used_bytes()
                );
            }
        });
    }
}

#[test]
fn a_full_disk_that_has_stalled_does_not_stop_eventual_writes() {
    run_simulated(async {
        let world = start(64 * MIB, "eventual").await;
        world.isolate(1);
        world.disks[2].set_sync_latency(Duration::from_secs(60));
        write(&world, 0, "eventual:one").await.unwrap();
        let is_stalled = || world.nodes[0].is_disk_slow(NodeId(3));
        eventually("the disk has stalled", is_stalled).await;
        world.disks[2].leave_free(0);
        eventually("the disk is full", || world.nodes[0].is_disk_full(NodeId(3))).await;
        write(&world, 3, "eventual:one").await.unwrap();
    });
}
