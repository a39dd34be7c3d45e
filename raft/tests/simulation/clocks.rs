//! One node's clock is off by an hour: no key expires early or lives forever, no history is collected early,
//! and revisions follow real time. Also covers clusters of one and two nodes.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_proto::internal::{Command, Write, command};
use quorate_types::Revision;
use tokio::time::Instant;

use crate::simulation::clients::within;
use crate::simulation::world::{PATIENCE, Settings, Shared, id_of, run};

const HOUR_MICROSECONDS: i64 = 3_600_000_000;
/// A range's default history retention.
const HISTORY_MICROSECONDS: u64 = 300_000_000;
const OFFSET_MAX_MICROSECONDS: u64 = 500_000;
/// The TTL of the test's keys.
const LIFE: Duration = Duration::from_secs(60);
const WITHIN: Duration = Duration::from_secs(5);

/// Puts a key with a TTL. Returns the encoded key.
async fn put(world: &Shared, name: &str) -> Bytes {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let leader = world.await_leader().await;
        let (group, key) = world.group_of(leader, "default", name.as_bytes()).unwrap();
        let write = Write {
            key: key.clone(),
            value: Bytes::from_static(b"value"),
            ttl: LIFE.as_micros() as u64,
            ..Write::default()
        };
        let command = Command {
            operation: Some(command::Operation::Put(write)),
            ..Command::default()
        };
        match group.propose(command, within(WITHIN)).await {
            Ok(_) => return key,
            Err(error) => assert!(Instant::now() < deadline, "put failed: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn holders(world: &Shared, key: &Bytes) -> usize {
    let has = |node: &usize| {
        let group = world.group(*node);
        group.is_some_and(|group| group.table().get(key).unwrap().is_some())
    };
    world.all().filter(has).count()
}

async fn await_end(world: &Shared, key: &Bytes, longest: Duration) {
    let deadline = Instant::now() + longest;
    while holders(world, key) > 0 {
        assert!(Instant::now() < deadline, "the key did not expire");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

async fn trouble(world: &Shared, node: usize) -> String {
    let report = world.raft(node).unwrap().local_report(false, "").await;
    report.node.unwrap().trouble
}

/// Restarts a node with a wrong clock and makes it the leader.
async fn lead_with_a_wrong_clock(world: &Shared, offset: i64) -> usize {
    let wrong = world.await_leader().await;
    world.kill(wrong);
    world.clock(wrong).set_offset(offset);
    world.restart(wrong).await.unwrap();
    let deadline = Instant::now() + PATIENCE;
    while world.await_leader().await != wrong {
        assert!(Instant::now() < deadline, "the node did not become leader");
        let leader = world.group(world.await_leader().await).unwrap();
        // Fails while the target is lagging.
        let _ = leader.move_leader(id_of(wrong), within(WITHIN)).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    wrong
}

/// Checks that the wrong clock has not affected the range's revision or GC floor.
fn check_range(world: &Shared, wrong: usize) {
    let right = (wrong + 1) % world.all().count();
    let now = world.clock(right).now().0;
    let at = world.group(wrong).unwrap().applied();
    assert!(
        at.revision.0 <= now + OFFSET_MAX_MICROSECONDS,
        "{at:?} at {now}"
    );
    assert!(at.floor.0 <= now - HISTORY_MICROSECONDS, "{at:?} at {now}");
}

async fn one_of_three_is_wrong(world: Shared, offset: i64) {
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
    tokio::time::sleep(LIFE / 2).await;
    assert_eq!((holders(&world, &before), holders(&world, &after)), (3, 3));
    check_range(&world, wrong);
    let said = trouble(&world, wrong).await;
    assert!(said.contains("clock") && said.contains("3600."), "{said:?}");
    assert_eq!(trouble(&world, (wrong + 1) % 3).await, "");
    await_end(&world, &before, LIFE).await;
    await_end(&world, &after, LIFE).await;
    check_range(&world, wrong);
    world.clock(wrong).set_offset(0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(trouble(&world, wrong).await, "");
}

#[test]
fn a_leader_an_hour_ahead_ends_nothing_early() {
    for seed in 0..4 {
        run(seed, Settings::default(), |world| {
            one_of_three_is_wrong(world, HOUR_MICROSECONDS)
        });
    }
}

#[test]
fn a_leader_an_hour_behind_keeps_nothing_longer() {
    for seed in 0..4 {
        run(seed, Settings::default(), |world| {
            one_of_three_is_wrong(world, -HOUR_MICROSECONDS)
        });
    }
}

/// A follower with a wrong clock asks the leader to close a revision in the future.
#[test]
fn no_promise_reaches_into_the_future() {
    run(0, Settings::default(), async |world| {
        let leader = world.await_leader().await;
        let follower = world.group((leader + 1) % 3).unwrap();
        let now = world.clock(leader).now();
        let ahead = now.0 + HOUR_MICROSECONDS as u64;
        let closed = follower.close_at(Revision(ahead), within(WITHIN)).await;
        assert!(closed.is_err());
        assert!(follower.closed().0 < ahead);
        follower
            .close_at(Revision(now.0), within(WITHIN))
            .await
            .unwrap();
    });
}

/// Two clocks have no majority: the one that is ahead expires nothing, and both nodes raise an alarm.
#[test]
fn of_two_clocks_the_later_one_ends_nothing() {
    let settings = Settings {
        nodes: 2,
        ..Settings::default()
    };
    run(0, settings, async |world| {
        let key = put(&world, "key").await;
        let leader = world.await_leader().await;
        world.clock(leader).set_offset(HOUR_MICROSECONDS);
        tokio::time::sleep(LIFE / 2).await;
        assert_eq!(holders(&world, &key), 2);
        for node in world.all() {
            let said = trouble(&world, node).await;
            assert!(said.contains("apart"), "{said:?}");
        }
        await_end(&world, &key, LIFE).await;
    });
}

/// A single node can only use its own clock.
#[test]
fn one_node_goes_by_its_clock() {
    let settings = Settings {
        nodes: 1,
        ..Settings::default()
    };
    run(0, settings, async |world| {
        let key = put(&world, "key").await;
        tokio::time::sleep(LIFE / 2).await;
        assert_eq!(holders(&world, &key), 1);
        world.clock(0).set_offset(HOUR_MICROSECONDS);
        await_end(&world, &key, Duration::from_secs(5)).await;
        assert_eq!(trouble(&world, 0).await, "");
    });
}
