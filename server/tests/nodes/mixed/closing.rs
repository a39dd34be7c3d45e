//! Finished incarnations are retired by a log entry. The clocks of both stores stay small however often
//! nodes restart, and no acknowledged write is lost when gaps are dropped.

use std::time::Duration;

use quorate_types::causal::{Actor, Clock};
use quorate_types::planted::{Bug, Bugs};
use tokio::time::Instant;

use crate::mixed::asking::{Level, ONE, Saw};
use crate::mixed::judge::{EMPTY_WITHIN, EQUAL_WITHIN};
use crate::mixed::run::{must_be_found, number_from, run_all};
use crate::mixed::storm::{Storm, storm};
use crate::mixed::world::{NODES, PATIENCE, Settings, Shared};

/// Number of node restarts, unless `QUORATE_RESTARTS` is set.
const RESTARTS_DEFAULT: u64 = 40;
/// Number of writes on isolated nodes.
const ROUNDS: u64 = 8;
/// Maximum encoded size of a clock, regardless of the number of restarts.
const CLOCK_MAX_BYTES: usize = 4 << 10;
const WITHIN: Duration = Duration::from_millis(200);

/// Settings that retire incarnations as soon as possible.
fn closing(planted: Bugs) -> Settings {
    let mut settings = Settings::default();
    settings.eventual.close_interval = Duration::ZERO;
    settings.planted = planted;
    settings
}

/// Nodes write, crash and restart, one at a time.
async fn start_often(world: Shared) {
    for number in 0..number_from("QUORATE_RESTARTS").unwrap_or(RESTARTS_DEFAULT) {
        let at = world.any();
        let key = format!("key-{}", world.roll(4));
        let saw = Saw::default();
        let value = format!("value {number}");
        // Even a failed write leaves a gap.
        let put = world.put_within(at, &key, &value, (ONE, WITHIN), &saw);
        put.await.done();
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
    world.await_logs(EQUAL_WITHIN).await;
    world.await_empty(EMPTY_WITHIN).await;
}

/// Reports a primary whose eventual or log clock still lists finished incarnations.
fn large_clock(world: &Shared) -> Option<String> {
    world.primaries().into_iter().find_map(|at| {
        let beside = world.process(at)?.eventual.clock(world.range().0).ok()?;
        let of_log = Clock::of(world.group(at)?.taken_in().0);
        [beside, of_log].into_iter().find_map(|clock| {
            let starts = clock.dots().actors();
            let starts = starts.filter(|(actor, _)| *actor != Actor::LOG).count();
            let bytes = clock.encode().len();
            (starts > NODES || bytes > CLOCK_MAX_BYTES)
                .then(|| format!("a clock of node {at} has {starts} actors in {bytes} bytes"))
        })
    })
}

#[test]
fn clocks_stay_small_however_often_nodes_start() {
    run_all(
        "clocks_stay_small_across_restarts",
        3,
        &closing(Bugs::default()),
        start_often,
    );
}

#[test]
fn nothing_is_lost_while_starts_are_closed() {
    run_all(
        "retiring_incarnations_loses_nothing",
        20,
        &closing(Bugs::default()),
        |world| storm(world, Storm::ALL),
    );
}

/// Isolated nodes write, crash before replicating, and restart. Each round leaves an incarnation to retire,
/// with a write that only one node has.
async fn write_alone(world: Shared) {
    let mut kept = Vec::new();
    for number in 0..ROUNDS {
        let at = world.any();
        world.isolate(at);
        tokio::time::sleep(Duration::from_millis(world.roll(600))).await;
        let (key, saw) = (format!("key-{number}"), Saw::nothing());
        let put = world.put_within(at, &key, "value", (ONE, WITHIN), &saw);
        if put.await.done().is_some() {
            kept.push(key);
        }
        world.kill(at);
        world.network.heal();
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.roll(3_500))).await;
    }
    world.make_whole().await;
    world.await_logs(EQUAL_WITHIN).await;
    world.await_empty(EMPTY_WITHIN).await;
    for key in kept {
        for (at, level) in world
            .primaries()
            .into_iter()
            .flat_map(|at| [(at, ONE), (at, Level::Linearizable)])
        {
            let shown = world.read(at, &key, level).await.done();
            if shown.is_none_or(|shown| shown.values.len() != 1) {
                world.report_violation(format!("{key} is lost at node {at}, {level:?}"));
            }
        }
    }
}

#[test]
fn what_one_node_alone_has_survives_the_closing_of_its_start() {
    run_all(
        "an_unreplicated_write_survives_retirement",
        20,
        &closing(Bugs::default()),
        write_alone,
    );
}

#[test]
fn closing_before_the_last_repair_is_noticed() {
    let planted = Bug::CloseBeforeRepair.into();
    must_be_found(300, &closing(planted), write_alone);
}

#[test]
fn closing_before_the_log_has_what_the_repair_found_is_noticed() {
    let planted = Bug::CloseUnabsorbed.into();
    must_be_found(300, &closing(planted), write_alone);
}
