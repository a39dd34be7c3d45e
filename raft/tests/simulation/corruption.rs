//! Bit flips in one node's log or engine. Corrupt data is never returned, and a replica that has lost entries
//! to corruption does not cause the cluster to lose them.

use std::time::Duration;

use quorate_storage::disk::Disk;

use crate::simulation::clients::Clients;
use crate::simulation::world::{Settings, SharedWorld, dir, run_all};

const FLIPS_MAX: u64 = 12;

/// Flips bits in the written part of a random file in the node's subdirectory `part`.
fn flip_bits(world: &SharedWorld, node: usize, part: &str) {
    let disk = world.disk(node);
    let dir = dir(node).join(part);
    let names = disk.list(&dir).unwrap();
    let files: Vec<_> = names
        .iter()
        .map(|name| dir.join(name))
        .filter_map(|path| {
            let data = disk.read_whole(&path).ok()?;
            let used = data.iter().rposition(|byte| *byte != 0)? + 1;
            Some((path, used as u64))
        })
        .collect();
    let (path, used) = &files[world.random_below(files.len() as u64) as usize];
    // Anywhere, or near the end, where corruption may look like a torn write.
    let from = match world.random_below(2) {
        0 => 0,
        _ => used.saturating_sub(4_096),
    };
    for _ in 0..=world.random_below(FLIPS_MAX) {
        let offset = from + world.random_below(used - from);
        let bit = world.random_below(8) as u8;
        disk.flip_bit(path, offset, bit).unwrap();
    }
}

/// Kills a node, corrupts its files and tries to restart it.
async fn corrupt_node(world: &SharedWorld, node: usize, part: &str) {
    world.kill(node);
    world.mark_corrupt(node);
    flip_bits(world, node, part);
    // A node that fails to start reports why and stays down.
    if let Err(problem) = world.restart(node).await {
        println!("node {} reports: {problem}", node + 1);
    }
}

async fn watch_disks(world: SharedWorld) {
    loop {
        tokio::time::sleep(Duration::from_millis(20)).await;
        world.reap_failed();
    }
}

fn part(world: &SharedWorld) -> &'static str {
    ["log", "engine"][world.random_below(2) as usize]
}

/// Corrupts one node while clients are running.
async fn corrupt_one_node(world: SharedWorld) {
    let watcher = tokio::spawn(watch_disks(world.clone()));
    let mut clients = Clients::start(&world, 4, 4);
    tokio::time::sleep(Duration::from_millis(300 + world.random_below(600))).await;
    let node = world.any_node();
    corrupt_node(&world, node, part(&world)).await;
    tokio::time::sleep(Duration::from_millis(500 + world.random_below(500))).await;
    clients.stop().await;
    clients.verify().await;
    watcher.abort();
}

fn corrupt_data_is_never_returned() {
    let settings = Settings::default();
    run_all(5, &settings, corrupt_one_node);
}

/// One replica lags, one is corrupt, and the only intact one goes down. The other two must not overwrite the
/// entries that only the intact one has.
async fn lagging_and_corrupt_majority(world: SharedWorld) {
    let watcher = tokio::spawn(watch_disks(world.clone()));
    let mut clients = Clients::start(&world, 3, 3);
    tokio::time::sleep(Duration::from_millis(400)).await;
    let leader = world.await_leader().await;
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let (lagging, corrupt, intact) = match world.random_below(3) {
        0 => (one, other, leader),
        1 => (one, leader, other),
        _ => (other, one, leader),
    };
    world.isolate(lagging);
    tokio::time::sleep(Duration::from_millis(600 + world.random_below(600))).await;
    clients.stop().await;
    // Wait until the idle log has sealed its tail.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    corrupt_node(&world, corrupt, part(&world)).await;
    world.cut_power(intact);
    world.network.heal();
    clients.resume(3);
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    world.restart(intact).await.unwrap();
    tokio::time::sleep(Duration::from_millis(500)).await;
    clients.stop().await;
    clients.verify().await;
    watcher.abort();
}

fn corrupt_replica_does_not_lose_committed_writes() {
    let settings = Settings::default();
    run_all(4, &settings, lagging_and_corrupt_majority);
}

quorate_seeds::seeded_tests!(
    corrupt_data_is_never_returned,
    corrupt_replica_does_not_lose_committed_writes
);
