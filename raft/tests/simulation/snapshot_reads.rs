//! Snapshot reads across many ranges, from any replica, during transfers within ranges. Every total must be
//! correct, and the state at a closed revision must not change. The five nodes suffer leader kills, power
//! cuts, partitions, and clock jumps with up to 400 ms of skew.

use std::time::Duration;

use quorate_seeds::number_from;

use crate::simulation::bank::{Bank, RANGES};
use crate::simulation::world::{Settings, SharedWorld, node_id, run_all};

/// Maximum skew between clocks.
const OFFSET_MAX_MICROSECONDS: u64 = 400_000;
const WRITERS: usize = 8;
const SCANNERS: usize = 4;
/// Scans per seed, for each of two seeds. Set `QUORATE_SCANS=5000` for a long run.
const SCANS_DEFAULT: u64 = 40;
/// The workload counts as stalled once the fault rounds outnumber the requested scans by more than this.
const FAULT_ROUNDS_MAX: u64 = 20;

async fn clocks_jump(world: SharedWorld) {
    loop {
        let node = world.any_node();
        let offset = world.random_below(OFFSET_MAX_MICROSECONDS) as i64;
        let half = OFFSET_MAX_MICROSECONDS as i64 / 2;
        world.clock(node).set_offset(offset - half);
        tokio::time::sleep(Duration::from_millis(world.random_below(150))).await;
    }
}

/// Partitions the cluster in two, with a minority of random size on one side.
fn partition_network(world: &SharedWorld) {
    let mut ids: Vec<_> = world.all().map(node_id).collect();
    ids.rotate_left(world.any_node());
    let minority = 1 + world.random_below(ids.len() as u64 / 2) as usize;
    let (few, many) = ids.split_at(minority);
    world.network.partition(few, many);
}

async fn inject_fault(world: &SharedWorld, bank: &Bank) {
    tokio::time::sleep(Duration::from_millis(100 + world.random_below(400))).await;
    match world.random_below(5) {
        0 | 1 => partition_network(world),
        2 => world.all().for_each(|node| world.cut_power(node)),
        3 => world.cut_power(world.any_node()),
        _ => {
            let range = world.random_below(u64::from(RANGES)) as usize;
            world.kill(bank.leader(range).unwrap_or_default());
        }
    }
    tokio::time::sleep(Duration::from_millis(world.random_below(800))).await;
    world.heal_all().await;
    tokio::time::sleep(Duration::from_millis(800)).await;
}

async fn run_snapshot_reads(world: SharedWorld) {
    let scans = number_from("QUORATE_SCANS").unwrap_or(SCANS_DEFAULT);
    // With three replicas, ranges are on different nodes. With five, each fault affects all ranges.
    let replication = [3, 5][(world.seed % 2) as usize];
    let bank = Bank::open(&world, replication).await;
    let clocks = tokio::spawn(clocks_jump(world.clone()));
    let writers = (0..WRITERS).map(|_| tokio::spawn(bank.clone().run_transfers()));
    let mut tasks: Vec<_> = writers.collect();
    tasks.extend((0..SCANNERS).map(|_| tokio::spawn(bank.clone().run_snapshot_scans())));
    let mut fault_rounds = 0;
    while bank.scans() < scans && world.violations().is_empty() {
        inject_fault(&world, &bank).await;
        fault_rounds += 1;
        if fault_rounds > FAULT_ROUNDS_MAX + scans {
            world.report_violation(format!("{} scans in {fault_rounds} rounds", bank.scans()));
        }
    }
    bank.close();
    for task in tasks {
        task.await.unwrap();
    }
    clocks.abort();
    println!("{} scans of {RANGES} ranges, {fault_rounds} disturbances", bank.scans());
}

#[test]
fn snapshot_reads_are_consistent() {
    let settings = Settings { nodes: 5, ..Settings::default() };
    run_all("snapshot_reads_are_consistent", 2, &settings, run_snapshot_reads);
}
