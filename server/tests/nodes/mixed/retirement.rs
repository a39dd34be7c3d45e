//! Finished incarnations are retired by a log entry. The clocks of both stores stay small however often
//! nodes restart, and no acknowledged write is lost when gaps are dropped.

use std::time::Duration;

use quorate_seeds::number_from;
use quorate_types::causal::{Actor, Clock};
use quorate_types::planted::{Bug, Bugs};
use tokio::time::Instant;

use crate::mixed::requests::WriteContext;
use crate::mixed::run::{assert_bug_detected, run_seeds};
use crate::mixed::world::{NODES, Settings, SharedCluster, TIMEOUT};
use crate::requests::{LINEARIZABLE, Leveled, NEW_SESSION, ONE, get, put};

/// Number of node restarts, unless `QUORATE_RESTARTS` is set.
const RESTARTS_DEFAULT: u64 = 40;
/// Number of writes on isolated nodes.
const ROUNDS: u64 = 8;
/// Maximum encoded size of a clock, regardless of the number of restarts.
const CLOCK_MAX_BYTES: usize = 4 << 10;
/// Time in which a finished incarnation is retired, with [`eager_retirement`].
const RETIREMENT_TIME: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(200);

/// Settings that retire incarnations as soon as possible.
fn eager_retirement(planted: Bugs) -> Settings {
    let mut settings = Settings::default();
    settings.eventual.close_interval = Duration::ZERO;
    // The planted bugs lose only writes that are in an overlay.
    settings.eventual.log_first = planted == Bugs::default();
    settings.planted = planted;
    settings
}

/// Nodes write, crash and restart, one at a time.
async fn restart_repeatedly(world: SharedCluster) {
    for number in 0..number_from("QUORATE_RESTARTS").unwrap_or(RESTARTS_DEFAULT) {
        let at = world.random_node();
        let key = format!("key-{}", world.random_below(4));
        let write_context = WriteContext::default();
        let value = format!("value {number}");
        // Even a failed write leaves a gap.
        let put = world.put_within(at, &key, &value, (ONE, REQUEST_TIMEOUT), &write_context);
        put.await.done();
        world.cut_power(at);
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.random_below(100))).await;
    }
    let deadline = Instant::now() + TIMEOUT;
    world.check_by(deadline, 500, async || large_clock(&world)).await;
    world.await_drained().await;
}

/// Reports a primary whose eventual or log clock still lists finished incarnations.
fn large_clock(world: &SharedCluster) -> Option<String> {
    world.primaries().into_iter().find_map(|at| {
        let eventual_clock = world.process(at)?.eventual.clock(world.range().0).ok()?;
        let log_clock = Clock::from_dots(world.group(at)?.absorbed_dots().0);
        [eventual_clock, log_clock].into_iter().find_map(|clock| {
            let incarnations = clock.dots().actors();
            let incarnations = incarnations.filter(|(actor, _)| *actor != Actor::LOG).count();
            let bytes = clock.encode().len();
            (incarnations > NODES || bytes > CLOCK_MAX_BYTES)
                .then(|| format!("a clock of node {at} has {incarnations} actors in {bytes} bytes"))
        })
    })
}

fn clocks_stay_small_across_restarts() {
    run_seeds(&eager_retirement(Bugs::default()), restart_repeatedly);
}

/// Isolated nodes write, crash before replicating, and restart. Each round leaves an incarnation to retire,
/// with a write that only one node has.
async fn write_while_isolated(world: SharedCluster) {
    let mut kept = Vec::new();
    for number in 0..ROUNDS {
        let at = world.random_node();
        world.isolate(at);
        tokio::time::sleep(Duration::from_millis(world.random_below(600))).await;
        let (key, write_context) = (format!("key-{number}"), WriteContext::empty());
        let put = world.put_within(at, &key, "value", (ONE, REQUEST_TIMEOUT), &write_context);
        if put.await.done().is_some() {
            kept.push(key);
        }
        world.kill(at);
        world.network.heal();
        world.restart(at).await;
        tokio::time::sleep(Duration::from_millis(world.random_below(3_500))).await;
    }
    world.await_drained().await;
    for key in kept {
        for (at, level) in
            world.primaries().into_iter().flat_map(|at| [(at, ONE), (at, LINEARIZABLE)])
        {
            let result = world.read(at, &key, level).await.done();
            if result.is_none_or(|result| result.values.len() != 1) {
                world.report_violation(format!("{key} is lost at node {at}, {level}"));
            }
        }
    }
}

fn an_unreplicated_write_survives_retirement() {
    run_seeds(&eager_retirement(Bugs::default()), write_while_isolated);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_retirement_before_the_last_repair() {
    let settings = eager_retirement(Bug::CloseBeforeRepair.into());
    assert_bug_detected(300, &settings, &["is lost"], write_while_isolated);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_retirement_before_repaired_writes_are_absorbed() {
    let settings = eager_retirement(Bug::CloseUnabsorbed.into());
    assert_bug_detected(300, &settings, &["is lost"], write_while_isolated);
}

/// Sessions read values of a retired incarnation, and overwrite them at `one`.
async fn overwrite_retired_value(world: SharedCluster) {
    let (writer, other) = (world.primaries()[0], world.primaries()[1]);
    let keys = Vec::from_iter((0..ROUNDS).map(|number| format!("key-{number}")));
    for key in &keys {
        world.must_put(writer, key, "old", ONE, &WriteContext::default()).await;
    }
    world.await_drained().await;
    world.cut_power(writer);
    world.restart(writer).await;
    tokio::time::sleep(RETIREMENT_TIME).await;
    for key in &keys {
        let read = get(world.keyspace(), key).at(ONE).in_session(&NEW_SESSION);
        let receipt = world.request(other, TIMEOUT, read).await.unwrap().receipt.unwrap();
        let write = put(world.keyspace(), key, "new").at(ONE).in_session(&receipt.session_token);
        world.request(other, TIMEOUT, write).await.unwrap();
        world.await_drained().await;
        assert_eq!(world.read(other, key, LINEARIZABLE).await.unwrap().texts(), ["new"]);
    }
}

fn a_session_replaces_a_value_of_a_retired_incarnation() {
    run_seeds(&eager_retirement(Bugs::default()), overwrite_retired_value);
}

quorate_seeds::seeded_tests!(
    a_session_replaces_a_value_of_a_retired_incarnation,
    clocks_stay_small_across_restarts,
    an_unreplicated_write_survives_retirement
);
