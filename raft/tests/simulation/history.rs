//! Old versions stay readable for the keyspace's history retention, and are then removed from disk.

use std::time::Duration;

use quorate_storage::engine::EngineError;
use quorate_types::KeyspaceOptions;
use tokio::time::Instant;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, run_all};

const KEYS: u64 = 20;
const ROUNDS: u64 = 10;
const VALUE_BYTES: usize = 500;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);

/// Overwrites a set of keys repeatedly. Returns the last revision of the first round.
async fn overwrite(world: &SharedWorld) -> u64 {
    let mut first = 0;
    for round in 0..ROUNDS {
        for key in 0..KEYS {
            let revision = put_one(world, &format!("key-{key}"), round).await;
            if round == 0 {
                first = revision;
            }
        }
    }
    first
}

async fn put_one(world: &SharedWorld, key: &str, round: u64) -> u64 {
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    loop {
        let node = world.await_leader().await;
        let (group, key) = world.group_of(node, "default", key.as_bytes()).unwrap();
        let command = put(key, vec![round as u8; VALUE_BYTES].into());
        if let Ok(done) = group.propose(command, deadline_in(REQUEST_TIMEOUT)).await {
            world.count_completed();
            return done.applied.revision.0;
        }
        assert!(Instant::now() < deadline, "timed out retrying a put");
    }
}

/// Total blocks and bytes of old versions in the files of all nodes.
fn stored(world: &SharedWorld) -> (u64, u64) {
    let rafts = world.all().map(|node| world.raft(node).unwrap());
    let sizes = rafts.map(|raft| raft.engine().stored_history().unwrap());
    sizes.fold((0, 0), |(blocks, bytes), size| (blocks + size.blocks, bytes + size.bytes))
}

/// Waits until the stored history satisfies `predicate`.
async fn await_stored(
    world: &SharedWorld,
    description: &str,
    predicate: impl Fn((u64, u64)) -> bool,
) {
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    while !predicate(stored(world)) {
        if Instant::now() > deadline {
            let (blocks, bytes) = stored(world);
            world.report_violation(format!(
                "not {description}: {blocks} blocks of old versions in {bytes} bytes"
            ));
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Checks the result of a read at revision `at` on each node.
fn read_at(world: &SharedWorld, at: u64, is_right: impl Fn(Result<u8, EngineError>) -> bool) {
    for node in world.all() {
        let (group, key) = world.group_of(node, "default", b"key-0").unwrap();
        let found = group.table().get_at(&key, at).map(|v| v.unwrap().value[0]);
        if !is_right(found) {
            world.report_violation(format!("node {}: wrong result at revision {at}", node + 1));
        }
    }
}

async fn collect_old_versions(world: SharedWorld) {
    let started = Instant::now();
    let first = overwrite(&world).await;
    let superseded = world.all().count() as u64 * KEYS * (ROUNDS - 1);
    await_stored(&world, "flushed", |(_, bytes)| bytes >= superseded * VALUE_BYTES as u64).await;
    let history = KeyspaceOptions::default().history;
    tokio::time::sleep_until(started + history.mul_f64(0.9)).await;
    read_at(&world, first, |found| matches!(found, Ok(0)));
    // Writes have stopped. The range is quiesced, but must still collect garbage.
    tokio::time::sleep(history.mul_f64(0.2)).await;
    await_stored(&world, "collected", |stored| stored == (0, 0)).await;
    read_at(&world, first, |found| matches!(found, Err(EngineError::BelowFloor { .. })));
}

#[test]
fn old_versions_are_removed_after_retention() {
    let settings = Settings::default();
    run_all(1, &settings, collect_old_versions);
}
