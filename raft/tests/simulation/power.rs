//! Power loss on one or all nodes during log writes and engine flushes. No acknowledged write may be lost.
//! Includes planted bugs that the test must detect.

use std::time::Duration;

use quorate_types::planted::Bug;

use crate::simulation::clients::Clients;
use crate::simulation::world::{Settings, SharedWorld, SyncMode, assert_detected, run_all};

/// A scheduled power cut happens within this many mutating disk operations.
const OPERATIONS_MAX: u64 = 40;
/// Maximum time between the scheduled power cuts of different disks.
const CUT_SPREAD_MAX: Duration = Duration::from_millis(30);

/// Cuts power to all nodes in the middle of disk operations.
async fn cut_all_power(world: &SharedWorld) {
    if world.syncs_are_ignored() {
        world.all().for_each(|n| world.disk(n).drop_writes_from_now());
    }
    for node in world.all() {
        world.disk(node).fail_power_after(world.random_below(OPERATIONS_MAX));
    }
    tokio::time::sleep(CUT_SPREAD_MAX.mul_f64(world.random_below(100) as f64 / 100.0)).await;
    world.all().for_each(|node| world.cut_power(node));
}

async fn power_cuts(world: SharedWorld) {
    let mut clients = Clients::start(&world, 4, 2);
    for _ in 0..4 {
        tokio::time::sleep(Duration::from_millis(50 + world.random_below(400))).await;
        if world.random_below(3) == 0 {
            let node = world.any_node();
            world.disk(node).fail_power_after(world.random_below(OPERATIONS_MAX));
            tokio::time::sleep(CUT_SPREAD_MAX).await;
            world.cut_power(node);
            tokio::time::sleep(Duration::from_millis(world.random_below(200))).await;
        } else {
            cut_all_power(&world).await;
        }
        world.heal_all().await;
    }
    clients.stop().await;
    clients.verify().await;
}

fn acknowledged_writes_survive_power_cuts() {
    let settings = Settings::default();
    run_all(25, &settings, power_cuts);
}

fn is_lost_write(violation: &str) -> bool {
    violation.contains("lost or hid a write")
}

fn with_syncs(syncs: SyncMode) -> Settings {
    Settings { syncs, ..Settings::default() }
}

/// Without syncs, a power cut loses an arbitrary subset of the unsynced sectors. If a later part of the log
/// survives, the log detects the gap and reports corruption. The usual symptom is therefore a node that fails
/// to start, which masks any lost writes.
#[test]
#[ignore = "extended: searches for a planted bug"]
fn disks_that_never_sync_are_detected() {
    let is_found = |violation: &str| is_lost_write(violation) || violation.contains("corrupt");
    assert_detected(20, &with_syncs(SyncMode::Never), is_found, power_cuts);
}

/// A cache that ignores syncs but writes back in order loses the whole tail of the log, without a trace. The
/// lost writes must then be detected by the check that all other tests here rely on.
#[test]
#[ignore = "extended: searches for a planted bug"]
fn lost_unsynced_writes_are_detected() {
    assert_detected(20, &with_syncs(SyncMode::Late), is_lost_write, power_cuts);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn acknowledging_before_a_majority_is_detected() {
    let planted = Bug::AcknowledgeBeforeMajority.into();
    let settings = Settings { planted, ..Settings::default() };
    assert_detected(20, &settings, is_lost_write, power_cuts);
}

quorate_seeds::seeded_tests!(acknowledged_writes_survive_power_cuts);
