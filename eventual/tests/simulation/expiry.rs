//! Expiry under clock skew: no value is removed early, and all are eventually removed from memory and disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use quorate_eventual::{WriteRequest, WriteRung};
use quorate_types::causal::Update;
use quorate_types::planted::Bug;
use quorate_types::{Copies, Timestamp};
use tokio::time::Instant;

use crate::clients::{key, read, rung, write_request};
use crate::network::FaultRates;
use crate::run::{assert_bug_detected, run_all};
use crate::world::{PRIMARIES, SIBLINGS, Settings, SharedWorld};

const KEYS: u64 = 12;
const TTL_MIN_MILLIS: u64 = 500;
const TTL_MAX_MILLIS: u64 = 3_000;
/// Maximum number of crashes while values expire.
const CRASHES: u64 = 4;
/// Maximum time for a node to remove expired values.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

fn later(at: Timestamp, millis: u64) -> Timestamp {
    Timestamp(at.0 + millis * 1_000)
}

/// Puts all keys, each with its own expiry time. Returns those times.
async fn put_all(world: &SharedWorld) -> Vec<Timestamp> {
    let mut expiries = Vec::new();
    for number in 0..KEYS {
        let ttl = TTL_MIN_MILLIS + world.random_below(TTL_MAX_MILLIS - TTL_MIN_MILLIS);
        let expiry = later(world.network.now(), ttl);
        let update = Update::Put(Bytes::from_static(b"value"));
        let rung = WriteRung {
            // If a stand-in counted, a primary could lack the value for a while.
            strict: true,
            ..rung(Copies::All, Duration::from_secs(2))
        };
        let request = WriteRequest {
            expiry: Some(expiry),
            ..write_request(SIBLINGS, key(number), update, rung)
        };
        let node = world.node(world.random_index()).unwrap();
        if let Err(error) = node.write(&request).await {
            world.report_violation(format!("failed to put key {number}: {error}"));
        }
        expiries.push(expiry);
    }
    expiries
}

/// Reports a violation for each primary that lacks an unexpired value.
async fn check_no_early_removal(world: &SharedWorld, expiries: &[Timestamp]) {
    for (number, expiry) in (0..).zip(expiries) {
        for at in 0..PRIMARIES {
            let Some(node) = world.node(at) else { continue };
            let Ok(found) = read(&node, SIBLINGS, key(number), Copies::One).await else {
                continue;
            };
            if world.network.now() < *expiry && found.state.live().len() == 0 {
                world.report_violation(format!("node {at} removed key {number} before it expired"));
            }
            world.responses.fetch_add(1, Ordering::Relaxed);
        }
    }
}

async fn expire(world: SharedWorld) {
    let expiries = put_all(&world).await;
    let last = expiries.iter().copied().max().unwrap();
    let mut crashes = 0;
    while world.network.now() < last {
        check_no_early_removal(&world, &expiries).await;
        if crashes < CRASHES && world.percent(20) {
            crashes += 1;
            let at = world.random_index();
            if world.percent(50) {
                world.kill(at)
            } else {
                world.cut_power(at)
            }
            world.restart(at).await;
        }
        tokio::time::sleep(Duration::from_millis(50 + world.random_below(100))).await;
    }
    world.heal_all().await;
    let remaining_bytes = || {
        let report = |at| world.report(at, SIBLINGS);
        let reports = (0..PRIMARIES).map(report);
        reports.map(|report| report.map_or(0, |report| report.record_bytes)).sum::<u64>()
    };
    let started = Instant::now();
    while remaining_bytes() > 0 && started.elapsed() < REMOVAL_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    if remaining_bytes() > 0 {
        world.report_violation(format!("{} bytes of expired keys are left", remaining_bytes()));
    }
    world.converge(SIBLINGS).await;
    for at in 0..PRIMARIES {
        if let Err(violation) = world.node(at).unwrap().validate(SIBLINGS) {
            world.report_violation(format!("node {at}: {violation}"));
        }
    }
}

fn settings() -> Settings {
    Settings { quality: FaultRates::GOOD, ..Settings::default() }
}

fn values_are_removed_only_after_expiry() {
    run_all(30, &settings(), expire);
}

/// A primary whose clock is ten minutes ahead expires nothing itself, and learns of removals from
/// the others.
fn a_clock_that_is_far_ahead_removes_nothing() {
    let settings = Settings { clock_ahead: Some((1, Duration::from_secs(600))), ..settings() };
    run_all(20, &settings, expire);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_trusting_a_skewed_clock() {
    let mut settings = Settings { clock_ahead: Some((1, Duration::from_secs(600))), ..settings() };
    settings.planted = Bug::TrustAnyClock.into();
    assert_bug_detected(100, &settings, |v| v.contains("before it expired"), expire);
}

quorate_seeds::seeded_tests!(
    values_are_removed_only_after_expiry,
    a_clock_that_is_far_ahead_removes_nothing
);
