//! The budget that the Raft logs of a node's ranges share.

use std::time::Duration;

use quorate_proto::internal::envelope::Body;
use quorate_types::{KeyspaceOptions, Partitioning};
use tokio::time::{Instant, sleep};

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run_all};

const KEYSPACE: &str = "spread";
const RANGES: u16 = 8;
const PURGE_BYTES: u64 = 200_000;
const BUDGET_BYTES: u64 = 2 * PURGE_BYTES;
const VALUE_BYTES: usize = 2_000;
/// Twice the budget in total, but only half of each range's own limit.
const KEYS: u64 = 400;

fn settings() -> Settings {
    Settings {
        memory_bytes: 256 << 10,
        purge_entries: 1_000_000,
        kept_entries: 1_000_000,
        purge_bytes: PURGE_BYTES,
        kept_bytes: PURGE_BYTES / 2,
        ..Settings::default()
    }
}

async fn create_keyspace(world: &SharedWorld) {
    let options =
        KeyspaceOptions { partitioning: Partitioning::Hash(RANGES), ..KeyspaceOptions::default() };
    world.create_keyspace(KEYSPACE, &options).await;
}

/// Writes each key through its leader, which must be one of the first `nodes` nodes.
async fn write_keys(world: &SharedWorld, nodes: usize) {
    for key in 0..KEYS {
        let deadline = deadline_in(RECOVERY_TIMEOUT);
        loop {
            let groups = (0..nodes).map(|node| world.group_of(node, KEYSPACE, &key.to_be_bytes()));
            if let Some((group, key)) = groups.flatten().find(|(group, _)| group.is_leader()) {
                let command = put(key, vec![0; VALUE_BYTES].into());
                if group.propose(command, deadline).await.is_ok() {
                    break;
                }
            }
            assert!(Instant::now() < deadline, "failed to put key {key}");
            sleep(Duration::from_millis(20)).await;
        }
        world.count_completed();
    }
}

fn log_bytes(world: &SharedWorld, node: usize) -> u64 {
    let raft = world.raft(node).unwrap();
    let logs = raft.log().groups().into_iter();
    logs.map(|id| raft.log().group(id).bytes_between(0, u64::MAX)).sum()
}

async fn await_within_budget(world: &SharedWorld) {
    let deadline = deadline_in(RECOVERY_TIMEOUT * 2);
    loop {
        let sizes: Vec<_> = world.all().map(|node| log_bytes(world, node)).collect();
        if sizes.iter().all(|bytes| *bytes <= BUDGET_BYTES) {
            return;
        }
        assert!(Instant::now() < deadline, "the logs have {sizes:?} bytes");
        sleep(Duration::from_millis(100)).await;
    }
}

fn the_logs_of_many_ranges_share_one_budget() {
    run_all(2, &settings(), |world| async move {
        create_keyspace(&world).await;
        write_keys(&world, 3).await;
        await_within_budget(&world).await;
    });
}

fn the_budget_does_not_apply_while_a_node_is_down() {
    run_all(2, &settings(), |world| async move {
        create_keyspace(&world).await;
        world.isolate(2);
        sleep(Duration::from_secs(5)).await;
        write_keys(&world, 2).await;
        sleep(Duration::from_secs(20)).await;
        for node in 0..2 {
            assert!(log_bytes(&world, node) > KEYS * VALUE_BYTES as u64);
        }
        world.network.heal();
        await_within_budget(&world).await;
    });
}

fn a_leader_retains_its_log_during_a_snapshot_transfer() {
    run_all(2, &settings(), |world| async move {
        create_keyspace(&world).await;
        world.isolate(2);
        for _ in 0..4 {
            write_keys(&world, 2).await;
        }
        sleep(Duration::from_secs(10)).await;
        let is_snapshot = |body: &Body| matches!(body, Body::Snapshot(_));
        let stalled = Duration::from_secs(90);
        world.network.lose_matching(node_id(2), is_snapshot, stalled);
        world.network.heal();
        sleep(stalled / 2).await;
        for key in 0..KEYS {
            let (group, _) = world.group_of(0, KEYSPACE, &key.to_be_bytes()).unwrap();
            let leader = group.leader().unwrap().0 as usize - 1;
            let log = world.raft(leader).unwrap().log().group(group.range_id().0);
            let bytes = log.bytes_between(0, u64::MAX);
            assert!(bytes > PURGE_BYTES * 2 / 5, "{bytes}");
        }
    });
}

quorate_seeds::seeded_tests!(
    the_logs_of_many_ranges_share_one_budget,
    the_budget_does_not_apply_while_a_node_is_down,
    a_leader_retains_its_log_during_a_snapshot_transfer
);
