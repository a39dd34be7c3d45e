//! All faults combined while clients read and write: partitions, kills, power cuts, lost disks, and
//! a node that stays down. Afterwards all primaries are equal, no acknowledged write is lost, no
//! replaced value has reappeared, and deletes have left no records.

use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::causal::Update;
use quorate_types::{Copies, NodeId};

use crate::clients::{Clients, key, read, rung, write_request};
use crate::oracle::Acknowledgement;
use crate::run::run_all;
use crate::world::{PRIMARIES, SIBLINGS, Settings, SharedWorld};

/// The workload and faults of a run.
#[derive(Clone, Copy, Debug)]
pub struct Storm {
    keys: u64,
    clients: u64,
    faults: u64,
    /// Longest pause of a client between two requests.
    pause_max_millis: u64,
    /// Percentage of faults that are lost disks; at most one per run.
    lost_disks_percent: u64,
}

impl Storm {
    pub const ALL: Storm =
        Storm { keys: 3, clients: 3, faults: 8, pause_max_millis: 120, lost_disks_percent: 8 };
    /// Many writes concurrent with repair.
    pub const BUSY: Storm = Storm { keys: 8, clients: 8, pause_max_millis: 20, ..Storm::ALL };
    pub const LOST_DISKS: Storm = Storm { lost_disks_percent: 25, ..Storm::ALL };
}

/// A scheduled power cut happens within this many mutating disk operations.
const OPERATIONS_MAX: u64 = 60;
/// Time after which all delayed messages have arrived.
const SETTLE_TIME: Duration = Duration::from_secs(4);

fn partition(world: &SharedWorld) {
    let side = 1 + world.random_below(30);
    let (left, right): (Vec<usize>, Vec<usize>) = world.all().partition(|at| side & (1 << at) != 0);
    let ids = |indexes: &[usize]| indexes.iter().map(|at| world.id(*at)).collect::<Vec<NodeId>>();
    let (left, right) = (ids(&left), ids(&right));
    if world.percent(70) {
        return world.network.partition(&left, &right);
    }
    for one in &left {
        for other in &right {
            world.network.block(*one, *other);
        }
    }
}

async fn inject_fault(world: &SharedWorld, storm: Storm, down_node: Option<usize>) {
    let at = world.random_index();
    let mut planned = None;
    let is_lost =
        world.lost_disks.load(Ordering::Relaxed) == 0 && world.percent(storm.lost_disks_percent);
    match world.random_below(92) {
        _ if is_lost => world.lose_disk(at),
        0..30 => partition(world),
        30..55 => world.network.heal(),
        55..70 => world.kill(at),
        70..82 => world.cut_power(at),
        _ => {
            let operations = world.random_below(OPERATIONS_MAX);
            world.disk(at).fail_power_after(operations);
            planned = Some(at);
        }
    }
    let millis = if world.percent(30) { 0 } else { world.random_below(700) };
    tokio::time::sleep(Duration::from_millis(millis)).await;
    if let Some(at) = planned {
        world.cut_power(at);
    }
    for at in world.all() {
        if Some(at) != down_node && world.percent(70) {
            world.restart(at).await;
        }
    }
}

/// Checks all keys on every primary.
async fn check_all_keys(world: &SharedWorld, storm: Storm) {
    let lost = world.lost_disks.load(Ordering::Relaxed) > 0;
    let must_be_kept =
        |promise: Acknowledgement| promise.durable && (!lost || promise.holders >= 2);
    for at in 0..PRIMARIES {
        let Some(node) = world.node(at) else { continue };
        if let Err(violation) = node.validate(SIBLINGS) {
            world.report_violation(format!("node {at}: {violation}"));
        }
        for key in (0..storm.keys).map(key) {
            match read(&node, SIBLINGS, key.clone(), Copies::One).await {
                Ok(done) => {
                    let oracle = world.oracle.lock();
                    if let Some(problem) = oracle.check_final_state(&key, &done.state, must_be_kept)
                    {
                        world.report_violation(problem);
                    }
                }
                Err(error) => {
                    world.report_violation(format!("{key:?} cannot be read at {at}: {error}"))
                }
            }
        }
    }
}

/// Deletes all keys. Their records must then disappear, unless a write was lost with a disk or from
/// memory: its dot is then missing until its incarnation is closed.
async fn delete_all(world: &SharedWorld, storm: Storm) {
    for number in 0..storm.keys {
        let Some(node) = world.node(0) else { return };
        let rung = rung(Copies::All, Duration::from_secs(2));
        let request = write_request(SIBLINGS, key(number), Update::Delete, rung);
        if let Err(error) = node.write(&request).await {
            world.report_violation(format!("a delete failed on a healthy cluster: {error}"));
        }
    }
    world.converge(SIBLINGS).await;
    for at in 0..PRIMARIES {
        let (Some(node), Some(report)) = (world.node(at), world.report(at, SIBLINGS)) else {
            continue;
        };
        let clock = node.clock(SIBLINGS).unwrap();
        let has_all_dots = world.oracle.lock().dots().all(|dot| clock.covers(dot));
        let bytes = report.record_bytes;
        if has_all_dots && bytes > 0 {
            world.report_violation(format!("node {at}: {bytes} bytes of deleted keys are left"));
        }
    }
}

pub async fn storm(world: SharedWorld, storm: Storm) {
    let down_node = world.percent(20).then(|| world.random_below(PRIMARIES as u64) as usize);
    if let Some(at) = down_node {
        world.kill(at);
    }
    let clients = Clients::start(&world, storm.clients, storm.keys, storm.pause_max_millis);
    for _ in 0..storm.faults {
        inject_fault(&world, storm, down_node).await;
    }
    clients.stop().await;
    world.heal_all().await;
    tokio::time::sleep(SETTLE_TIME).await;
    world.converge(SIBLINGS).await;
    check_all_keys(&world, storm).await;
    delete_all(&world, storm).await;
}

fn run_storm(seeds: u64, config: Storm) {
    run_all(seeds, &Settings::default(), |world| storm(world, config));
}

fn nothing_acknowledged_is_lost_and_nothing_replaced_comes_back() {
    run_storm(200, Storm::ALL);
}

fn nothing_is_lost_while_repair_meets_many_writes() {
    run_storm(50, Storm::BUSY);
}

fn a_lost_disk_loses_nothing_that_two_holders_have() {
    run_storm(100, Storm::LOST_DISKS);
}

quorate_seeds::seeded_tests!(
    nothing_acknowledged_is_lost_and_nothing_replaced_comes_back,
    nothing_is_lost_while_repair_meets_many_writes,
    a_lost_disk_loses_nothing_that_two_holders_have
);
