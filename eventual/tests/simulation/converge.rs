//! Partitions five nodes into two and three, with writes on both sides. All primaries converge soon
//! after the heal, with hinted handoff, repair, or both.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_eventual::BackgroundWork;
use quorate_types::Copies;
use quorate_types::causal::Update;
use tokio::time::Instant;

use crate::clients::{key, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{PRIMARIES, SIBLINGS, Settings, SharedWorld};

const PARTITION: Duration = Duration::from_secs(20);
const KEYS: u64 = 500;
/// Pause between two writes of each node's writer.
const PAUSE: Duration = Duration::from_millis(25);
/// Small enough that some best-effort hints are dropped, so that only repair delivers their writes.
const BEST_EFFORT_HINTS_MAX_BYTES: usize = 4 << 10;

/// Writes through one node until the deadline. Returns the number of acknowledged puts.
async fn put_through(world: SharedWorld, at: usize, until: Instant) -> u64 {
    let mut done = 0;
    for sequence in 0_u64.. {
        if Instant::now() > until {
            break;
        }
        let Some(node) = world.node(at) else { break };
        let value = Bytes::from(format!("{at}-{sequence}"));
        let rung = rung(Copies::One, Duration::from_millis(500));
        let key = key(world.random_below(KEYS));
        let request = write_request(SIBLINGS, key, Update::Put(value), rung);
        let written = node.write(&request);
        done += u64::from(written.await.is_ok());
        tokio::time::sleep(PAUSE).await;
    }
    done
}

fn work(world: &SharedWorld) -> BackgroundWork {
    let mut sum = BackgroundWork::default();
    for node in world.all().filter_map(|at| world.node(at)) {
        let work = node.background_work();
        sum.hints_handed_over += work.hints_handed_over;
        sum.keys_repaired += work.keys_repaired;
        sum.repair_bytes += work.repair_bytes;
    }
    sum
}

/// Returns the time to converge after the heal, and the background work done in that time.
fn run_partition(settings: Settings, wait_for_hints: bool) -> (Duration, BackgroundWork) {
    let took = Arc::new(tracing_mutex::parkinglot::Mutex::new(None));
    let (took_inside, acknowledged) = (took.clone(), AtomicU64::new(0));
    let outcome = run(5, settings, |world: SharedWorld| async move {
        let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
        // One side has one primary, the other has two. Each has a stand-in.
        world.network.partition(&[ids[0], ids[3]], &[ids[1], ids[2], ids[4]]);
        let until = Instant::now() + PARTITION;
        let writers = world.all().map(|at| tokio::spawn(put_through(world.clone(), at, until)));
        for writer in writers.collect::<Vec<_>>() {
            acknowledged.fetch_add(writer.await.unwrap(), Ordering::Relaxed);
        }
        let before = work(&world);
        world.network.heal();
        let started = Instant::now();
        let equal = || {
            let hash = |at| Some(world.report(at, SIBLINGS)?.hash);
            let hashes: Vec<_> = (0..PRIMARIES).map(hash).collect();
            let hints = world.all().filter_map(|at| world.report(at, SIBLINGS));
            let hints: u64 = hints.map(|report| report.hints).sum();
            hashes.windows(2).all(|pair| pair[0] == pair[1]) && (!wait_for_hints || hints == 0)
        };
        while !equal() && started.elapsed() < Duration::from_secs(60) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let after = work(&world);
        let work = BackgroundWork {
            hints_handed_over: after.hints_handed_over - before.hints_handed_over,
            keys_repaired: after.keys_repaired - before.keys_repaired,
            repair_bytes: after.repair_bytes - before.repair_bytes,
            incarnations_closed: after.incarnations_closed - before.incarnations_closed,
        };
        println!("{acknowledged:?} writes; equal {:?} after the heal; {work:?}", started.elapsed());
        *took_inside.lock() = Some((started.elapsed(), work));
    });
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
    let took = *took.lock();
    took.unwrap()
}

fn settings() -> Settings {
    Settings {
        quality: FaultRates::GOOD,
        memory_bytes: 4 << 20,
        segment_bytes: 4 << 20,
        ..Settings::default()
    }
}

#[test]
fn converges_with_hints_and_repair() {
    let mut settings = settings();
    settings.options.best_effort_hints_max_bytes = BEST_EFFORT_HINTS_MAX_BYTES;
    let (took, work) = run_partition(settings, true);
    assert!(took <= Duration::from_secs(10), "{took:?}");
    assert!(work.hints_handed_over > 0);
    assert!(work.keys_repaired > 0);
}

#[test]
fn converges_with_repair_only() {
    let mut settings = settings();
    settings.options.hinted_handoff = false;
    let (took, work) = run_partition(settings, false);
    assert!(took <= Duration::from_secs(30), "{took:?}");
    assert_eq!(work.hints_handed_over, 0);
}

#[test]
fn converges_with_hints_only() {
    let mut settings = settings();
    settings.options.repair = false;
    let (took, work) = run_partition(settings, true);
    assert!(took <= Duration::from_secs(10), "{took:?}");
    assert_eq!(work.keys_repaired, 0);
}
