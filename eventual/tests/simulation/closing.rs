//! Closing finished incarnations keeps clocks small however often nodes restart, and loses no
//! acknowledged write.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_seeds::number_from;
use quorate_types::causal::Update;
use quorate_types::planted::{Bug, Bugs};
use quorate_types::{Copies, NodeId};
use tokio::time::Instant;

use crate::clients::{key, read, rung, write_request};
use crate::run::{assert_bug_detected, run_all};
use crate::storm::{Storm, storm};
use crate::world::{NODES, PRIMARIES, RECOVERY_TIMEOUT, SIBLINGS, Settings, SharedWorld};

/// Number of node restarts, unless `QUORATE_RESTARTS` is set.
const RESTARTS_DEFAULT: u64 = 100;
/// Number of writes made on isolated nodes.
const ROUNDS: u64 = 12;
/// Maximum size of an encoded clock, regardless of the number of incarnations.
const CLOCK_MAX_BYTES: usize = 4 << 10;

/// Settings that close incarnations as early as possible.
fn eager_close_settings(planted: Bugs) -> Settings {
    let mut settings = Settings::with_planted(planted);
    settings.options.close_interval = Duration::ZERO;
    settings
}

/// Nodes write, crash and restart, one at a time.
async fn restart_repeatedly(world: SharedWorld) {
    for _ in 0..number_from("QUORATE_RESTARTS").unwrap_or(RESTARTS_DEFAULT) {
        let at = world.random_index();
        if let Some(node) = world.node(at) {
            let rung = rung(Copies::One, Duration::from_secs(1));
            let update = Update::Put(Bytes::from_static(b"value"));
            // A failed write also leaves a gap.
            let request = write_request(SIBLINGS, key(world.random_below(4)), update, rung);
            if node.write(&request).await.is_ok() {
                world.responses.fetch_add(1, Ordering::Relaxed);
            }
        }
        world.cut_power(at);
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.random_below(100))).await;
    }
    world.heal_all().await;
    let started = Instant::now();
    while let Some(problem) = find_oversized_clock(&world) {
        if started.elapsed() > RECOVERY_TIMEOUT {
            world.report_violation(problem);
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    world.converge(SIBLINGS).await;
}

/// Describes a primary whose clock still lists finished incarnations, if there is one.
fn find_oversized_clock(world: &SharedWorld) -> Option<String> {
    (0..PRIMARIES).find_map(|at| {
        let clock = world.node(at)?.clock(SIBLINGS).ok()?;
        let (incarnations, bytes) = (clock.dots().actors().count(), clock.encode().len());
        (incarnations > NODES || bytes > CLOCK_MAX_BYTES).then(|| {
            format!("the clock of node {at} lists {incarnations} incarnations in {bytes} bytes")
        })
    })
}

fn clocks_stay_small_however_often_nodes_start() {
    run_all(5, &eager_close_settings(Bugs::default()), restart_repeatedly);
}

fn closing_incarnations_loses_no_writes() {
    run_all(100, &eager_close_settings(Bugs::default()), |world| storm(world, Storm::ALL));
}

/// Nodes write while isolated, crash before replicating, and restart. Each round leaves an
/// incarnation to close, with a write that only one node has.
async fn write_while_isolated(world: SharedWorld) {
    let mut acknowledged = Vec::new();
    for number in 0..ROUNDS {
        let at = world.random_index();
        let ids = world.all().map(|at| world.id(at));
        let others: Vec<NodeId> = ids.filter(|id| *id != world.id(at)).collect();
        world.network.partition(&[world.id(at)], &others);
        tokio::time::sleep(Duration::from_millis(world.random_below(600))).await;
        let node = world.node(at).unwrap();
        let update = Update::Put(Bytes::from_static(b"value"));
        let rung = rung(Copies::One, Duration::from_millis(100));
        let request = write_request(SIBLINGS, key(number), update, rung);
        if node.write(&request).await.is_ok() {
            world.responses.fetch_add(1, Ordering::Relaxed);
            acknowledged.push(key(number));
        }
        world.kill(at);
        world.network.heal();
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.random_below(2_500))).await;
    }
    world.converge(SIBLINGS).await;
    for (key, at) in acknowledged.iter().flat_map(|key| (0..PRIMARIES).map(move |at| (key, at))) {
        let node = world.node(at).unwrap();
        let found = read(&node, SIBLINGS, key.clone(), Copies::One).await;
        if !found.is_ok_and(|found| found.state.live().len() == 1) {
            world.report_violation(format!("{key:?} is lost at node {at}"));
        }
    }
}

fn unreplicated_write_survives_closing_its_incarnation() {
    let settings = eager_close_settings(Bugs::default());
    run_all(30, &settings, write_while_isolated);
}

fn is_lost(violation: &str) -> bool {
    violation.contains("is lost")
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_closing_before_the_last_repair() {
    let settings = eager_close_settings(Bug::CloseBeforeRepair.into());
    assert_bug_detected(1_000, &settings, is_lost, write_while_isolated);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_closing_incarnations_with_pending_hints() {
    let settings = eager_close_settings(Bug::CloseDespiteHints.into());
    assert_bug_detected(1_000, &settings, is_lost, write_while_isolated);
}

quorate_seeds::seeded_tests!(
    clocks_stay_small_however_often_nodes_start,
    closing_incarnations_loses_no_writes,
    unreplicated_write_survives_closing_its_incarnation
);
