//! One node's clock is off by an hour: no key expires early or lives forever, no history is collected early,
//! and revisions follow real time. Also covers clusters of one and two nodes.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_proto::internal::{Command, Write, command};
use quorate_types::Revision;
use tokio::time::Instant;

use crate::simulation::clients::deadline_in;
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run};

const HOUR_MICROSECONDS: i64 = 3_600_000_000;
/// A range's default history retention.
const HISTORY_MICROSECONDS: u64 = 300_000_000;
const OFFSET_MAX_MICROSECONDS: u64 = 500_000;
/// The TTL of the test's keys.
const TTL: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Puts a key with a TTL. Returns the encoded key.
async fn put(world: &SharedWorld, name: &str) -> Bytes {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let leader = world.await_leader().await;
        let (group, key) = world.group_of(leader, "default", name.as_bytes()).unwrap();
        let write = Write {
            key: key.clone(),
            value: Bytes::from_static(b"value"),
            ttl: TTL.as_micros() as u64,
            ..Write::default()
        };
        let command =
            Command { operation: Some(command::Operation::Put(write)), ..Command::default() };
        match group.propose(command, deadline_in(REQUEST_TIMEOUT)).await {
            Ok(_) => return key,
            Err(error) => assert!(Instant::now() < deadline, "put failed: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn replicas_with_key(world: &SharedWorld, key: &Bytes) -> usize {
    let has = |node: &usize| {
        let group = world.group(*node);
        group.is_some_and(|group| group.table().get(key).unwrap().is_some())
    };
    world.all().filter(has).count()
}

async fn await_expiry(world: &SharedWorld, key: &Bytes, timeout: Duration) {
    let deadline = Instant::now() + timeout;
    while replicas_with_key(world, key) > 0 {
        assert!(Instant::now() < deadline, "the key did not expire");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn alarm_text(world: &SharedWorld, node: usize) -> String {
    let report = world.raft(node).unwrap().local_report(false, "").await;
    report.node.unwrap().trouble
}

/// Restarts a node with a wrong clock and makes it the leader.
async fn lead_with_a_wrong_clock(world: &SharedWorld, offset: i64) -> usize {
    let wrong = world.await_leader().await;
    world.kill(wrong);
    world.clock(wrong).set_offset(offset);
    world.restart(wrong).await.unwrap();
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while world.await_leader().await != wrong {
        assert!(Instant::now() < deadline, "the node did not become leader");
        let leader = world.group(world.await_leader().await).unwrap();
        // Fails while the target is lagging.
        let _ = leader.transfer_leadership(node_id(wrong), deadline_in(REQUEST_TIMEOUT)).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    wrong
}

/// Checks that the wrong clock has not affected the range's revision or GC floor.
fn check_range(world: &SharedWorld, wrong: usize) {
    let right = (wrong + 1) % world.all().count();
    let now = world.clock(right).now().0;
    let at = world.group(wrong).unwrap().applied();
    assert!(at.revision.0 <= now + OFFSET_MAX_MICROSECONDS, "{at:?} at {now}");
    assert!(at.floor.0 <= now - HISTORY_MICROSECONDS, "{at:?} at {now}");
}

async fn one_skewed_clock(world: SharedWorld, offset: i64) {
    let before = put(&world, "before").await;
    let wrong = match world.seed % 2 {
        0 => lead_with_a_wrong_clock(&world, offset).await,
        _ => {
            let leader = world.await_leader().await;
            world.clock(leader).set_offset(offset);
            leader
        }
    };
    let after = put(&world, "after").await;
    tokio::time::sleep(TTL / 2).await;
    assert_eq!((replicas_with_key(&world, &before), replicas_with_key(&world, &after)), (3, 3));
    check_range(&world, wrong);
    let alarm = alarm_text(&world, wrong).await;
    assert!(alarm.contains("clock") && alarm.contains("3600."), "{alarm:?}");
    assert_eq!(alarm_text(&world, (wrong + 1) % 3).await, "");
    await_expiry(&world, &before, TTL).await;
    await_expiry(&world, &after, TTL).await;
    check_range(&world, wrong);
    world.clock(wrong).set_offset(0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(alarm_text(&world, wrong).await, "");
}

#[test]
fn leader_an_hour_ahead_expires_nothing_early() {
    for seed in 0..4 {
        run(seed, Settings::default(), |world| one_skewed_clock(world, HOUR_MICROSECONDS));
    }
}

#[test]
fn leader_an_hour_behind_does_not_delay_expiry() {
    for seed in 0..4 {
        run(seed, Settings::default(), |world| one_skewed_clock(world, -HOUR_MICROSECONDS));
    }
}

/// A follower with a wrong clock asks the leader to close a revision in the future.
#[test]
fn future_revision_cannot_be_closed() {
    run(0, Settings::default(), async |world| {
        let leader = world.await_leader().await;
        let follower = world.group((leader + 1) % 3).unwrap();
        let now = world.clock(leader).now();
        let ahead = now.0 + HOUR_MICROSECONDS as u64;
        let closed = follower.close_at(Revision(ahead), deadline_in(REQUEST_TIMEOUT)).await;
        assert!(closed.is_err());
        assert!(follower.closed().0 < ahead);
        follower.close_at(Revision(now.0), deadline_in(REQUEST_TIMEOUT)).await.unwrap();
    });
}

/// Two clocks have no majority: the one that is ahead expires nothing, and both nodes raise an alarm.
#[test]
fn faster_of_two_clocks_expires_nothing() {
    let settings = Settings { nodes: 2, ..Settings::default() };
    run(0, settings, async |world| {
        let key = put(&world, "key").await;
        let leader = world.await_leader().await;
        world.clock(leader).set_offset(HOUR_MICROSECONDS);
        tokio::time::sleep(TTL / 2).await;
        assert_eq!(replicas_with_key(&world, &key), 2);
        for node in world.all() {
            let alarm = alarm_text(&world, node).await;
            assert!(alarm.contains("apart"), "{alarm:?}");
        }
        await_expiry(&world, &key, TTL).await;
    });
}

/// The third clock would outvote the wrong one, but its node is down.
#[test]
fn leader_that_starts_ahead_while_a_node_is_down_moves_no_revision() {
    run(0, Settings::default(), async |world| {
        let before = put(&world, "before").await;
        let leader = world.await_leader().await;
        world.kill((leader + 2) % 3);
        let wrong = lead_with_a_wrong_clock(&world, HOUR_MICROSECONDS).await;
        let after = put(&world, "after").await;
        tokio::time::sleep(TTL / 2).await;
        check_range(&world, wrong);
        assert_eq!(replicas_with_key(&world, &before), 2);
        await_expiry(&world, &after, TTL).await;
    });
}

/// A sleeping machine looks like a jump of all clocks.
#[test]
fn revisions_and_expiry_follow_the_clocks_after_a_sleep_or_a_shutdown() {
    for is_stopped in [false, true] {
        run(0, Settings::default(), async move |world| {
            let key = put(&world, "before").await;
            for node in world.all() {
                if is_stopped {
                    world.kill(node);
                }
                world.clock(node).set_offset(30 * 24 * HOUR_MICROSECONDS);
            }
            for node in world.all().filter(|_| is_stopped) {
                world.restart(node).await.unwrap();
            }
            tokio::time::sleep(Duration::from_secs(5)).await;
            put(&world, "after").await;
            assert_eq!(replicas_with_key(&world, &key), 0);
            let leader = world.await_leader().await;
            let revision = world.group(leader).unwrap().applied_revision();
            assert!(revision.0.abs_diff(world.clock(leader).now().0) < OFFSET_MAX_MICROSECONDS);
            assert_eq!(alarm_text(&world, leader).await, "");
        });
    }
}

/// A single node can only use its own clock.
#[test]
fn single_node_uses_its_own_clock() {
    let settings = Settings { nodes: 1, ..Settings::default() };
    run(0, settings, async |world| {
        let key = put(&world, "key").await;
        tokio::time::sleep(TTL / 2).await;
        assert_eq!(replicas_with_key(&world, &key), 1);
        world.clock(0).set_offset(HOUR_MICROSECONDS);
        await_expiry(&world, &key, Duration::from_secs(5)).await;
        assert_eq!(alarm_text(&world, 0).await, "");
    });
}
