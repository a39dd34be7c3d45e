//! Splits while the followers' flushes are slow, but their logs are not.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_raft::Group;
use quorate_raft::testing::pause_apply;
use tokio::time::{Instant, sleep};

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::in_mode;

const BACKLOG_BYTES: usize = 2 << 20;
const SLOW_SYNC: Duration = Duration::from_secs(5);

/// Creates the keyspace, and returns the nodes of its leader and followers.
async fn create(world: &TestCluster, mode: &str) -> (usize, [usize; 2]) {
    world.create(KEYSPACE, in_mode(mode)).await;
    world.followers(KEYSPACE, "").await
}

/// Writes more than a split's final flush should take, and keeps the slow nodes from freezing it for a while.
async fn build_backlog(world: &TestCluster, leader: usize, slow: &[usize]) {
    let group = |node: usize| world.nodes[node].group(ranges(world, leader)[0]).unwrap();
    let value = "v".repeat(BACKLOG_BYTES / 8);
    for key in 0..8 {
        world.put(leader, KEYSPACE, &key.to_string(), &value).await;
    }
    let has_backlog = |node: &usize| group(*node).table().memory_bytes() >= BACKLOG_BYTES;
    eventually("the slow nodes apply", || slow.iter().all(has_backlog)).await;
    for node in slow {
        pause_first_range(world, *node, SLOW_SYNC);
    }
}

/// Splits the range. Returns the least unflushed data among `followers` just before the leader ended it.
async fn backlog_at_split(world: &TestCluster, leader: usize, followers: &[usize]) -> usize {
    let range = ranges(world, leader)[0];
    let group = |node: usize| world.nodes[node].group(range).unwrap();
    let watch = async {
        let mut backlog = usize::MAX;
        while !group(leader).has_ended() {
            let all = followers.iter().map(|it| group(*it).table().memory_bytes());
            backlog = all.min().unwrap();
            sleep(Duration::from_millis(1)).await;
        }
        backlog
    };
    tokio::join!(watch, split(world, KEYSPACE, "4")).0
}

#[test]
fn a_split_waits_until_a_majority_has_flushed() {
    with_cluster(1, async |world| {
        let (leader, followers) = create(&world, "strong").await;
        build_backlog(&world, leader, &followers).await;
        let backlog = backlog_at_split(&world, leader, &followers).await;
        assert!(backlog < BACKLOG_BYTES / 2, "{backlog}");
        await_settled(&world).await;
    });
}

/// Keeps the flush workers of all replicas busy for [`SLOW_SYNC`].
async fn occupy_flushers(world: &TestCluster) {
    let (replicas, _) = world.replicas(KEYSPACE, "");
    for node in replicas {
        let group = world.nodes[node].group(ranges(world, node)[0]).unwrap();
        world.disks[node].slow_down_files(".redb", SLOW_SYNC);
        group.flush().await;
        sleep(Duration::from_millis(10)).await;
        world.disks[node].slow_down_files(".redb", Duration::ZERO);
    }
}

#[test]
fn splits_and_merges_do_not_wait_for_busy_flush_workers() {
    with_cluster(8, async |world| {
        let (leader, _) = create(&world, "strong").await;
        world.put(leader, KEYSPACE, "0", "").await;
        let started = Instant::now();
        occupy_flushers(&world).await;
        build_backlog(&world, leader, &[]).await;
        split(&world, KEYSPACE, "4").await;
        merge(&world, "4").await;
        assert!(started.elapsed() < SLOW_SYNC, "{:?}", started.elapsed());
    });
}

#[test]
fn a_range_ends_although_a_minority_has_not_flushed() {
    with_cluster(5, async |world| {
        let (leader, [slow, _]) = create(&world, "strong").await;
        build_backlog(&world, leader, &[slow]).await;
        let backlog = backlog_at_split(&world, leader, &[slow]).await;
        assert!((BACKLOG_BYTES..usize::MAX).contains(&backlog), "{backlog}");
    });
}

#[test]
fn a_range_serves_until_a_majority_has_applied_its_log() {
    with_cluster(6, async |world| {
        let (leader, followers) = create(&world, "strong").await;
        for follower in followers {
            pause_first_range(&world, follower, 2 * SLOW_SYNC);
        }
        for _ in 0..11 {
            join_all((0..100).map(|_| world.put(leader, KEYSPACE, "0", ""))).await;
        }
        let write = async {
            sleep(SLOW_SYNC).await;
            let started = Instant::now();
            world.put(leader, KEYSPACE, "0", "").await;
            assert!(started.elapsed() < Duration::from_secs(1));
        };
        tokio::join!(write, split(&world, KEYSPACE, "4"));
    });
}

#[test]
fn a_follower_that_is_down_does_not_count_as_flushed() {
    with_cluster(2, async |world| {
        let (leader, [first, second]) = create(&world, "strong").await;
        // The split is requested from the second node.
        let (down, slow) = if first == 1 { (second, first) } else { (first, second) };
        world.isolate(down);
        sleep(Duration::from_secs(10)).await;
        build_backlog(&world, leader, &[slow]).await;
        let backlog = backlog_at_split(&world, leader, &[slow]).await;
        assert!(backlog < BACKLOG_BYTES / 2, "{backlog}");
    });
}

/// Pauses the apply task of a node's replica, and returns that replica.
fn pause_first_range(world: &TestCluster, node: usize, pause: Duration) -> Arc<Group> {
    let replica = world.nodes[node].group(ranges(world, node)[0]).unwrap();
    let paused = replica.clone();
    tokio::spawn(async move { pause_apply(&paused, pause).await });
    replica
}

/// Pauses a follower's apply task, starts a split, and checks that both halves serve without the follower.
/// Returns the follower and its replica of the parent.
async fn split_during_pause(
    world: &TestCluster,
    mode: &str,
    pause: Duration,
) -> (usize, Arc<Group>) {
    let (leader, [slow, _]) = create(world, mode).await;
    let replica = pause_first_range(world, slow, pause);
    let started = Instant::now();
    build_backlog(world, leader, &[]).await;
    world.request_split(leader, KEYSPACE, "4").await.unwrap();
    eventually("the range ends", || ranges(world, leader).len() == 2).await;
    for (node, key) in [(leader, "0"), (slow, "1"), (leader, "6"), (slow, "7")] {
        world.put(node, KEYSPACE, key, "after").await;
        assert_eq!(world.value(slow, KEYSPACE, key).await.unwrap(), "after");
    }
    assert!(started.elapsed() < SLOW_SYNC, "{:?}", started.elapsed());
    (slow, replica)
}

#[test]
fn a_slow_follower_keeps_its_data_through_a_split() {
    for mode in ["strong", "mixed"] {
        with_cluster(3, async |world| {
            let pause = Duration::from_secs(15);
            let (slow, replica) = split_during_pause(&world, mode, pause).await;
            sleep(Duration::from_secs(1)).await;
            world.isolate(slow);
            sleep(Duration::from_secs(2)).await;
            world.network.heal();
            sleep(SLOW_SYNC).await;
            assert!(replica.table().get(b"any").is_ok(), "the replica is deleted");
            sleep(pause).await;
            assert!(replica.has_ended());
            await_settled(&world).await;
        });
    }
}

#[test]
fn a_slow_follower_keeps_its_data_through_a_merge() {
    with_cluster(7, async |world| {
        let (_, [slow, _]) = create(&world, "strong").await;
        split(&world, KEYSPACE, "4").await;
        let replica = pause_first_range(&world, slow, 3 * SLOW_SYNC);
        let check = async {
            sleep(2 * SLOW_SYNC).await;
            let read = replica.table().get(b"any");
            assert!(read.is_ok(), "the replica is deleted");
        };
        tokio::join!(check, merge(&world, "4"));
        assert!(replica.has_ended());
    });
}

#[test]
fn a_split_completes_without_a_follower_that_never_catches_up() {
    with_cluster(4, async |world| {
        split_during_pause(&world, "strong", Duration::from_secs(3600)).await;
        sleep(Duration::from_secs(120)).await;
        split(&world, KEYSPACE, "4").await;
    });
}
