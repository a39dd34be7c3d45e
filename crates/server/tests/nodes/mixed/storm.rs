//! Randomized fault tests ("storms"): partitions, kills, power loss, a lossy network, clock skew and a
//! stopped node, while clients read and write in both stores.

use std::time::Duration;

use quorate_simulate::node_id;

use crate::mixed::checks::check_keys;
use crate::mixed::clients::{key, start_clients};
use crate::mixed::run::run_seeds;
use crate::mixed::world::{LOSSY_LINKS, NODES, Settings, SharedCluster};

/// The workload and fault parameters of a storm.
#[derive(Clone, Copy, Debug)]
pub struct Storm {
    pub keys: u64,
    pub clients: u64,
    pub faults: u64,
    /// Longest pause of a client between two requests.
    pub pause_max_millis: u64,
    /// Longest time between two faults.
    pub fault_interval_max_millis: u64,
    /// Inject only partitions that leave a primary connected to a single other primary.
    pub single_link: bool,
}

impl Storm {
    pub const ALL: Storm = Storm {
        keys: 3,
        clients: 4,
        faults: 6,
        pause_max_millis: 120,
        fault_interval_max_millis: 900,
        single_link: false,
    };
    /// Partitions long enough for repair to fetch what the log does not deliver.
    pub const LONG: Storm =
        Storm { faults: 3, pause_max_millis: 400, fault_interval_max_millis: 7_000, ..Storm::ALL };
    /// Repair between primaries, one of which cannot reach the Raft leader.
    pub const SINGLE_LINK: Storm = Storm {
        keys: 12,
        clients: 5,
        faults: 3,
        pause_max_millis: 500,
        fault_interval_max_millis: 9_000,
        single_link: true,
    };
    /// Many writes while rows are absorbed and trimmed.
    pub const BUSY: Storm =
        Storm { keys: 5, clients: 8, faults: 3, pause_max_millis: 25, ..Storm::ALL };
}

/// A scheduled power failure happens within this many mutating disk operations.
const OPERATIONS_MAX: u64 = 60;
/// Maximum clock offset.
const OFFSET_MAX_MILLIS: u64 = 400;

fn partition(world: &SharedCluster) {
    let side = 1 + world.random_below(30);
    let (left, right): (Vec<usize>, Vec<usize>) = world.all().partition(|at| side & (1 << at) != 0);
    if world.percent(70) {
        return world.partition(&left, &right);
    }
    for one in &left {
        for other in &right {
            world.network.block(node_id(*one), node_id(*other));
        }
    }
}

/// Disconnects two primaries from each other. Other nodes still reach both.
fn partition_primaries(world: &SharedCluster) {
    let mut primaries = world.primaries();
    let one = primaries.remove(world.random_below(3) as usize);
    let other = primaries[world.random_below(2) as usize];
    world.partition(&[one], &[other]);
}

/// Leaves a primary connected only to one other primary: it gets no hints, and possibly no log entries.
fn leave_one_link(world: &SharedCluster) {
    let mut primaries = world.primaries();
    let one = primaries.remove(world.random_below(3) as usize);
    let other = primaries[world.random_below(2) as usize];
    world.partition(&[one], &world.others(&[one, other]));
}

async fn inject_fault(world: &SharedCluster, storm: Storm, stopped: Option<usize>) {
    let at = world.random_node();
    let mut planned = None;
    match world.random_below(100) {
        0..80 if storm.single_link => leave_one_link(world),
        _ if storm.single_link => world.network.heal(),
        0..18 => partition(world),
        18..26 => world.isolate(at),
        26..36 => partition_primaries(world),
        36..58 => world.network.heal(),
        58..70 => world.kill(at),
        70..82 => world.cut_power(at),
        82..88 => {
            world.all().for_each(|at| world.cut_power(at));
        }
        88..92 => {
            let millis =
                world.random_below(2 * OFFSET_MAX_MILLIS) as i64 - OFFSET_MAX_MILLIS as i64;
            world.clock(at).set_offset(millis * 1_000);
        }
        _ => {
            let operations = world.random_below(OPERATIONS_MAX);
            world.disk(at).fail_power_after(operations);
            planned = Some(at);
        }
    }
    let millis =
        if world.percent(20) { 0 } else { world.random_below(storm.fault_interval_max_millis) };
    tokio::time::sleep(Duration::from_millis(millis)).await;
    if let Some(at) = planned {
        world.cut_power(at);
    }
    world.reap_failed();
    for at in world.all() {
        if Some(at) != stopped && world.percent(70) {
            world.restart(at).await;
        }
    }
}

/// All faults of a storm, one after the other.
pub async fn faults(world: &SharedCluster, storm: Storm) {
    if !storm.single_link && world.percent(60) {
        world.network.set_fault_rates(LOSSY_LINKS);
    }
    let stopped = (!storm.single_link && world.percent(20))
        .then(|| world.random_below(NODES as u64) as usize);
    if let Some(at) = stopped {
        world.kill(at);
    }
    for _ in 0..storm.faults {
        inject_fault(world, storm, stopped).await;
    }
}

pub async fn storm(world: SharedCluster, storm: Storm) {
    let clients = start_clients(&world, storm);
    faults(&world, storm).await;
    clients.finish().await;
    world.heal_all().await;
    let keys: Vec<String> = (0..storm.keys).map(key).collect();
    check_keys(&world, &keys).await;
}

#[test]
fn both_stores_keep_their_guarantees() {
    run_seeds(&Settings::default(), |world| storm(world, Storm::ALL));
}

#[test]
fn both_stores_agree_after_long_partitions() {
    run_seeds(&Settings::default(), |world| storm(world, Storm::LONG));
}

#[test]
fn repair_does_not_run_ahead_of_the_log() {
    run_seeds(&Settings::default(), |world| storm(world, Storm::SINGLE_LINK));
}

#[test]
fn absorption_is_correct_under_heavy_writes() {
    run_seeds(&Settings::default(), |world| storm(world, Storm::BUSY));
}

#[test]
fn the_last_write_wins_in_both_stores() {
    let settings = Settings::with_conflict("last_write_wins");
    run_seeds(&settings, |world| storm(world, Storm::ALL));
}
