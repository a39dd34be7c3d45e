//! Followers whose apply task waits for a flush must keep acknowledging entries, and should not become leaders.
//! They must also leave memory for the ranges that their node leads.

use std::time::Duration;

use quorate_raft::testing::pause_apply;
use quorate_types::{KeyspaceOptions, LeaseId, Partitioning};

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{Settings, SharedWorld, run_all};

const PAUSE: Duration = Duration::from_secs(30);
/// More commits than openraft queues for the apply task by default.
const PUTS: usize = 1_500;

fn settings() -> Settings {
    Settings { memory_bytes: 16 << 20, ..Settings::default() }
}

fn followers_of(world: &SharedWorld, leader: usize) -> [usize; 2] {
    let followers: Vec<_> = world.all().filter(|node| *node != leader).collect();
    followers.try_into().unwrap()
}

async fn write_during_pause(world: &SharedWorld, leader: usize, paused: &[usize]) {
    let (group, key) = world.group_of(leader, "default", b"key").unwrap();
    for &follower in paused {
        let replica = world.group(follower).unwrap();
        tokio::spawn(async move { pause_apply(&replica, PAUSE).await });
    }
    for number in 0..PUTS {
        let deadline = deadline_in(Duration::from_secs(1));
        let proposed = group.propose(put(key.clone(), "value".into()), deadline);
        assert_eq!(proposed.await.map(drop), Ok(()), "put {number}");
        world.count_completed();
    }
    let lag = group.applied().index - world.group(paused[0]).unwrap().applied().index;
    assert!(lag > 1_400, "the pause ended too early: {lag}");
    // Let both followers acknowledge the last entry.
    tokio::time::sleep(Duration::from_millis(200)).await;
}

async fn write_while_followers_wait(world: SharedWorld) {
    let leader = world.await_leader().await;
    write_during_pause(&world, leader, &followers_of(&world, leader)).await;
    tokio::time::sleep(PAUSE).await;
}

#[test]
fn writes_commit_while_both_followers_wait_for_a_flush() {
    run_all(1, &settings(), write_while_followers_wait);
}

async fn transfer_while_a_follower_waits(world: SharedWorld) {
    let leader = world.await_leader().await;
    // Among equal followers, the leader would pick the higher ID.
    let [ready, slow] = followers_of(&world, leader);
    write_during_pause(&world, leader, &[slow]).await;
    let node = world.raft(leader).unwrap();
    node.transfer_leaderships().await;
    assert_eq!(world.await_leader().await, ready);
    tokio::time::sleep(PAUSE).await;
}

#[test]
fn leadership_avoids_a_follower_that_lags_in_apply() {
    run_all(1, &settings(), transfer_while_a_follower_waits);
}

async fn renew_while_the_leader_waits(world: SharedWorld) {
    let leader = world.group(world.await_leader().await).unwrap();
    let paused = leader.clone();
    tokio::spawn(async move { pause_apply(&paused, PAUSE / 3).await });
    tokio::time::sleep(Duration::from_millis(10)).await;
    // The lease does not exist, which only an applied entry can report.
    for _ in 0..20 {
        assert_eq!(leader.keep_alive(vec![LeaseId(1)], deadline_in(PAUSE)).await, Ok(vec![0]));
        world.count_completed();
    }
}

#[test]
fn keep_alive_waits_for_a_slow_leader_until_its_deadline() {
    run_all(1, &settings(), renew_while_the_leader_waits);
}

async fn follow_many_ranges_with_slow_flushes(world: SharedWorld) {
    let options =
        KeyspaceOptions { partitioning: Partitioning::Hash(16), ..KeyspaceOptions::default() };
    world.create_keyspace("many", &options).await;
    tokio::time::sleep(PAUSE).await;
    world.disk(2).slow_down_files("engine", PAUSE);
    let route = |node, key: u32| world.group_of(node, "many", &key.to_be_bytes()).unwrap();
    let routes = (0..4000).flat_map(|key| [route(0, key), route(1, key)]);
    let mut writes: Vec<_> = routes.filter(|(group, _)| group.is_leader()).collect();
    // The later ranges are empty when the follower reaches its limit.
    writes.sort_by_key(|(group, _)| group.range_id());
    for (group, key) in writes {
        let command = put(key, "v".repeat(1000).into());
        group.propose(command, deadline_in(PAUSE)).await.unwrap();
        world.count_completed();
    }

    let slow = world.raft(2).unwrap();
    let percent = slow.engine().backlog_bytes() * 100 / slow.engine().memory_bytes_max();
    assert!((88..95).contains(&percent), "{percent} % used");
    assert_eq!(slow.throttle_write(1000, deadline_in(PAUSE)).await, Ok(()));
    world.disk(2).slow_down_files("engine", Duration::ZERO);
    tokio::time::sleep(10 * PAUSE).await;
}

#[test]
#[ignore = "extended"]
fn a_follower_of_many_ranges_keeps_memory_for_its_own_writes() {
    let settings = Settings {
        memory_bytes: 1 << 20,
        purge_entries: 10_000,
        segment_bytes: 8 << 20,
        ..Settings::default()
    };
    run_all(1, &settings, follow_many_ranges_with_slow_flushes);
}
