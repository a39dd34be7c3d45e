//! Measures and prints the cost of Merkle repair, and of maintaining the trees.
//!
//! `QUORATE_KEYS` sets the number of keys. The figures in the documentation use 1,000,000.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use quorate_seeds::number_from;
use quorate_types::Copies;
use quorate_types::causal::Update;
use quorate_types::planted::Bug;
use tracing_mutex::parkinglot::Mutex;

use crate::clients::{key, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{SIBLINGS, Settings, SharedWorld};

const KEYS: u64 = 5_000;
const DIFFERENT: u64 = 1_000;
const VALUE_BYTES: usize = 256;
/// Number of concurrent writes.
const IN_FLIGHT: usize = 256;
/// Number of measurements from which the median is taken.
const MAINTENANCE_ROUNDS: usize = 5;

fn settings() -> Settings {
    let mut settings = Settings {
        quality: FaultRates::GOOD,
        memory_bytes: 1 << 30,
        segment_bytes: 1 << 20,
        ..Settings::default()
    };
    settings.options.repair = false;
    settings.options.hinted_handoff = false;
    settings
}

async fn put_all(world: &SharedWorld, keys: impl Iterator<Item = u64>, copies: Copies) {
    let node = world.node(0).unwrap();
    let writes = keys.map(|number| {
        let node = node.clone();
        async move {
            let update = Update::Put(Bytes::from(vec![number as u8; VALUE_BYTES]));
            let rung = rung(copies, Duration::from_secs(60));
            let request = write_request(SIBLINGS, key(number), update, rung);
            let written = node.write(&request);
            written.await.unwrap();
        }
    });
    let mut writes = futures::stream::iter(writes).buffer_unordered(IN_FLIGHT);
    while writes.next().await.is_some() {}
}

/// This thread's CPU time so far. Falls back to wall time if the system does not report it.
fn cpu_time(since: Instant) -> Duration {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").ok();
    let nanos = schedstat.and_then(|schedstat| schedstat.split(' ').next()?.parse().ok());
    nanos.map_or_else(|| since.elapsed(), Duration::from_nanos)
}

/// CPU time of puts, with or without hash tree maintenance.
fn put_time(puts: u64, leave_trees_cold: bool) -> Duration {
    let mut settings = settings();
    if leave_trees_cold {
        settings.planted = Bug::LeaveTreesCold.into();
    }
    let took = Arc::new(Mutex::new(Duration::ZERO));
    let took_inside = took.clone();
    run(1, settings, |world: SharedWorld| async move {
        // Opens the replicas; their trees are built soon after.
        put_all(&world, 0..1, Copies::All).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let is_warm = world.report(0, SIBLINGS).unwrap().hash.is_some();
        assert_eq!(is_warm, !leave_trees_cold);
        let clock = Instant::now();
        let started = cpu_time(clock);
        put_all(&world, (0..puts).map(|number| number % KEYS), Copies::All).await;
        *took_inside.lock() = cpu_time(clock) - started;
    });
    *took.lock()
}

/// `QUORATE_PUTS` sets how many puts are measured. The figure in the documentation uses 200,000 and
/// a release build. The disks are simulated, and cheaper than real ones.
#[test]
fn maintenance_of_hash_trees_costs_little() {
    let puts = number_from("QUORATE_PUTS").unwrap_or(2_000);
    let mut ratios: Vec<f64> = (0..MAINTENANCE_ROUNDS)
        .map(|_| put_time(puts, false).as_secs_f64() / put_time(puts, true).as_secs_f64())
        .collect();
    ratios.sort_by(f64::total_cmp);
    let median = ratios[MAINTENANCE_ROUNDS / 2];
    println!("puts with hash trees take {median:.3} times as long as without: {ratios:.3?}");
    // The bound is far above the documented figure, which is for a release build.
    assert!(median < 1.5, "{ratios:?}");
}

#[test]
fn repair_cost_is_proportional_to_the_difference() {
    let keys = number_from("QUORATE_KEYS").unwrap_or(KEYS);
    run(1, settings(), |world: SharedWorld| async move {
        put_all(&world, 0..keys, Copies::All).await;
        let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
        world.network.partition(&ids[..1], &ids[1..]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let step = usize::try_from(keys / DIFFERENT).unwrap();
        put_all(&world, (0..keys).step_by(step), Copies::One).await;
        world.network.heal();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (node, clock) = (world.node(0).unwrap(), Instant::now());
        let started = tokio::time::Instant::now();
        let repaired = node.repair(SIBLINGS, ids[1]).await.unwrap();
        println!(
            "{keys} keys: {repaired:?}; {:?} of CPU time, {:?} simulated",
            clock.elapsed(),
            started.elapsed()
        );
        assert!(repaired.keys >= DIFFERENT);
        let records = 2 * repaired.keys * (VALUE_BYTES as u64 + 128);
        assert!(repaired.bytes <= (2 << 20) + records, "{repaired:?}");
        let equal = node.repair(SIBLINGS, ids[1]).await.unwrap();
        println!("equal: {equal:?}");
        assert!(equal.equal);
        assert!(equal.bytes <= 1 << 10);
    });
}
