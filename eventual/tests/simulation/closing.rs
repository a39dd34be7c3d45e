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

use crate::clients::{key, read, rung, write_of};
use crate::run::{must_be_found, run_all};
use crate::storm::{Storm, storm};
use crate::world::{NODES, PATIENCE, PRIMARIES, SIBLINGS, Settings, Shared};

/// Number of node restarts, unless `QUORATE_RESTARTS` is set.
const RESTARTS_DEFAULT: u64 = 100;
/// Number of writes made on isolated nodes.
const ROUNDS: u64 = 12;
/// Maximum size of an encoded clock, regardless of the number of incarnations.
const CLOCK_MAX_BYTES: usize = 4 << 10;

/// Settings that close incarnations as early as possible.
fn closing(planted: Bugs) -> Settings {
    let mut settings = Settings::with_planted(planted);
    settings.options.close_interval = Duration::ZERO;
    settings
}

/// Nodes write, crash and restart, one at a time.
async fn start_often(world: Shared) {
    for _ in 0..number_from("QUORATE_RESTARTS").unwrap_or(RESTARTS_DEFAULT) {
        let at = world.any();
        if let Some(node) = world.node(at) {
            let rung = rung(Copies::One, Duration::from_secs(1));
            let update = Update::Put(Bytes::from_static(b"value"));
            // A failed write also leaves a gap.
            let request = write_of(SIBLINGS, key(world.roll(4)), update, rung);
            if node.write(&request).await.is_ok() {
                world.answered.fetch_add(1, Ordering::Relaxed);
            }
        }
        world.cut_power(at);
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.roll(100))).await;
    }
    world.make_whole().await;
    let began = Instant::now();
    while let Some(problem) = large_clock(&world) {
        if began.elapsed() > PATIENCE {
            world.report_violation(problem);
            break;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    world.converge(SIBLINGS).await;
}

/// Describes a primary whose clock still lists finished incarnations, if there is one.
fn large_clock(world: &Shared) -> Option<String> {
    (0..PRIMARIES).find_map(|at| {
        let clock = world.node(at)?.clock(SIBLINGS).ok()?;
        let (starts, bytes) = (clock.dots().actors().count(), clock.encode().len());
        (starts > NODES || bytes > CLOCK_MAX_BYTES)
            .then(|| format!("the clock of node {at} lists {starts} incarnations in {bytes} bytes"))
    })
}

#[test]
fn clocks_stay_small_however_often_nodes_start() {
    run_all(
        "clocks_stay_small_however_often_nodes_start",
        5,
        &closing(Bugs::default()),
        start_often,
    );
}

#[test]
fn nothing_is_lost_while_starts_are_closed() {
    run_all(
        "closing_incarnations_loses_no_writes",
        100,
        &closing(Bugs::default()),
        |world| storm(world, Storm::ALL),
    );
}

/// Nodes write while isolated, crash before replicating, and restart. Each round leaves an
/// incarnation to close, with a write that only one node has.
async fn write_alone(world: Shared) {
    let mut kept = Vec::new();
    for number in 0..ROUNDS {
        let at = world.any();
        let ids = world.all().map(|at| world.id(at));
        let others: Vec<NodeId> = ids.filter(|id| *id != world.id(at)).collect();
        world.network.partition(&[world.id(at)], &others);
        tokio::time::sleep(Duration::from_millis(world.roll(600))).await;
        let node = world.node(at).unwrap();
        let update = Update::Put(Bytes::from_static(b"value"));
        let rung = rung(Copies::One, Duration::from_millis(100));
        let request = write_of(SIBLINGS, key(number), update, rung);
        if node.write(&request).await.is_ok() {
            world.answered.fetch_add(1, Ordering::Relaxed);
            kept.push(key(number));
        }
        world.kill(at);
        world.network.heal();
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.roll(2_500))).await;
    }
    world.converge(SIBLINGS).await;
    for (key, at) in kept
        .iter()
        .flat_map(|key| (0..PRIMARIES).map(move |at| (key, at)))
    {
        let node = world.node(at).unwrap();
        let found = read(&node, SIBLINGS, key.clone(), Copies::One).await;
        if !found.is_ok_and(|found| found.state.live().len() == 1) {
            world.report_violation(format!("{key:?} is lost at node {at}"));
        }
    }
}

#[test]
fn what_one_node_alone_has_survives_the_closing_of_its_start() {
    let settings = closing(Bugs::default());
    run_all(
        "unreplicated_write_survives_closing_its_incarnation",
        30,
        &settings,
        write_alone,
    );
}

fn is_lost(violation: &str) -> bool {
    violation.contains("is lost")
}

#[test]
fn closing_before_the_last_repair_is_noticed() {
    let settings = closing(Bug::CloseBeforeRepair.into());
    must_be_found(1_000, &settings, is_lost, write_alone);
}

#[test]
fn closing_starts_of_which_there_are_hints_is_noticed() {
    let settings = closing(Bug::CloseDespiteHints.into());
    must_be_found(1_000, &settings, is_lost, write_alone);
}
