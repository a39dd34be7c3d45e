//! High-latency clusters with default settings: bootstrap, round trips per write and read, and failover time.

use std::time::Duration;

use futures::future::join_all;
use quorate_types::Revision;
use tokio::time::Instant;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run_all};

/// Allowance on top of the round trip, for disks and up to 2 ms per message.
const OVERHEAD: Duration = Duration::from_millis(12);
const SAMPLES: usize = 40;
/// Two round trips between nearby nodes.
const NEARBY_LATENCY: Duration = Duration::from_millis(20);

async fn timed<T>(future: impl Future<Output = T>) -> Duration {
    let started = Instant::now();
    future.await;
    started.elapsed()
}

async fn timed_put(world: &SharedWorld, leader: usize) -> Duration {
    let (group, key) = world.group_of(leader, "default", b"key").unwrap();
    timed(async {
        let proposed = group.propose(put(key, "value".into()), deadline_in(RECOVERY_TIMEOUT));
        proposed.await.unwrap();
        world.count_completed();
    })
    .await
}

/// Measures put and read latency while the group is active, and after it has been idle.
async fn check_latencies(world: SharedWorld, round_trip: Duration) {
    let leader = world.await_leader().await;
    timed_put(&world, leader).await;
    // Let the pace adapt to the measured round-trip times.
    tokio::time::sleep(Duration::from_secs(10)).await;
    let leader = world.await_leader().await;
    let term = world.group(leader).unwrap().leader_term();
    let first = timed_put(&world, leader).await;
    let mut slowest = Duration::ZERO;
    for at in 0..SAMPLES {
        slowest = slowest.max(timed_put(&world, leader).await);
        tokio::time::sleep(Duration::from_millis(37 * at as u64 % 500)).await;
    }
    println!("round trip {round_trip:?}: first put {first:?}, slowest {slowest:?}");
    if slowest > round_trip + OVERHEAD {
        world.report_violation(format!("a put took {slowest:?} at {round_trip:?}"));
    }
    // On a low-latency network, waking a quiesced range takes one extra round trip.
    if first > round_trip.max(NEARBY_LATENCY) + OVERHEAD {
        world.report_violation(format!("the first put took {first:?} at {round_trip:?}"));
    }
    let group = world.group(leader).unwrap();
    let mut slowest = Duration::ZERO;
    for at in 0..SAMPLES {
        let read =
            timed(async { group.read_barrier(deadline_in(RECOVERY_TIMEOUT)).await.unwrap() }).await;
        slowest = slowest.max(read);
        tokio::time::sleep(Duration::from_millis(37 * at as u64 % 500)).await;
    }
    println!("round trip {round_trip:?}: slowest read {slowest:?}");
    if slowest > round_trip + OVERHEAD {
        world.report_violation(format!("a read took {slowest:?} at {round_trip:?}"));
    }
    if group.leader_term() != term {
        world.report_violation("unexpected leader change".to_owned());
    }
    fail_over(&world, leader, round_trip).await;
}

/// Failover must take no longer than on a low-latency network, plus a number of round trips.
async fn fail_over(world: &SharedWorld, leader: usize, round_trip: Duration) {
    world.kill(leader);
    let elapsed = timed(async {
        loop {
            let next = world.await_leader().await;
            let (group, key) = world.group_of(next, "default", b"key").unwrap();
            let proposed = group.propose(put(key, "other".into()), deadline_in(RECOVERY_TIMEOUT));
            if next != leader && proposed.await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    println!("round trip {round_trip:?}: fail-over {elapsed:?}");
    if elapsed > Duration::from_millis(1_500) + 24 * round_trip {
        world.report_violation(format!("a fail-over took {elapsed:?} at {round_trip:?}"));
    }
}

fn at(round_trip_ms: u64) {
    let round_trip = Duration::from_millis(round_trip_ms);
    let settings = Settings { distance: round_trip / 2, ..Settings::default() };
    run_all(3, &settings, |world| check_latencies(world, round_trip));
}

fn nodes_5_ms_apart() {
    at(5);
}

fn nodes_80_ms_apart() {
    at(80);
}

fn nodes_250_ms_apart() {
    at(250);
}

#[test]
fn two_survivors_avoid_split_votes() {
    let settings = Settings { distance: Duration::from_millis(40), ..Settings::default() };
    run_all(1, &settings, |world| async move {
        let mut splits = 0;
        for _ in 0..30 {
            let leader = world.await_leader().await;
            // Long enough for the pace to adapt to the round-trip time.
            for _ in 0..30 {
                timed_put(&world, leader).await;
            }
            let term = |node| world.group(node).unwrap().leader_term().unwrap();
            let before = term(leader);
            world.kill(leader);
            splits += term(world.await_leader().await) - before - 1;
            world.restart(leader).await.unwrap();
        }
        println!("{splits} split votes in 30 failovers");
        // Without the pre-vote tie-break, one failover in four has a split vote.
        if splits > 2 {
            world.report_violation(format!("{splits} split votes"));
        }
    });
}

fn a_follower_waits_for_no_leader_that_has_been_replaced() {
    let round_trip = Duration::from_millis(80);
    let settings = Settings { distance: round_trip / 2, ..Settings::default() };
    run_all(3, &settings, |world| async move {
        let leader = world.await_leader().await;
        for _ in 0..30 {
            timed_put(&world, leader).await;
        }
        let follower = world.all().find(|node| *node != leader).unwrap();
        let group = world.group(follower).unwrap();
        world.isolate(leader);
        let is_replaced = || group.leader().is_some_and(|now| now != node_id(leader));
        let reads = async {
            tokio::time::sleep(Duration::from_millis(600)).await;
            group.read_barrier(deadline_in(RECOVERY_TIMEOUT)).await.unwrap_err();
        };
        let closes = async {
            let revision = Revision(world.clock_now());
            group.close_at(revision, deadline_in(RECOVERY_TIMEOUT)).await.unwrap_err();
        };
        let elects = async {
            while !is_replaced() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let (read, closed, elected) = futures::join!(timed(reads), timed(closes), timed(elects));
        println!("elected after {elected:?}; reads waited for {read:?}, closing for {closed:?}");
        if read.max(closed) > elected + OVERHEAD {
            world.report_violation(format!("{read:?} and {closed:?}, elected after {elected:?}"));
        }
    });
}

fn new_leader_avoids_binary_search_of_a_long_log() {
    let round_trip = Duration::from_millis(80);
    let settings =
        Settings { distance: round_trip / 2, purge_entries: 100_000, ..Settings::default() };
    run_all(2, &settings, |world| async move {
        let leader = world.await_leader().await;
        for _ in 0..16 {
            join_all((0..256).map(|_| timed_put(&world, leader))).await;
        }
        let (group, next) = (world.group(leader).unwrap(), (leader + 1) % 3);
        let transferred =
            group.transfer_leadership(node_id(next), deadline_in(RECOVERY_TIMEOUT)).await;
        transferred.unwrap();
        while !world.group(next).unwrap().is_leader() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let elapsed = timed_put(&world, next).await;
        println!("the first put: {elapsed:?}");
        // A binary search would take ten round trips.
        if elapsed > 6 * round_trip {
            world.report_violation(format!("the first put took {elapsed:?}"));
        }
    });
}

quorate_seeds::seeded_tests!(
    nodes_5_ms_apart,
    nodes_80_ms_apart,
    nodes_250_ms_apart,
    a_follower_waits_for_no_leader_that_has_been_replaced,
    new_leader_avoids_binary_search_of_a_long_log
);
