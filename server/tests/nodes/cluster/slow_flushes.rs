//! Splits while the followers' flushes are slow, but their logs are not.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::world::{TestCluster, eventually, strong, with_cluster};

const BACKLOG_BYTES: usize = 2 << 20;
const SLOW_SYNC: Duration = Duration::from_secs(5);

/// Creates the keyspace, and returns the nodes of its leader and followers.
async fn create(world: &TestCluster) -> (usize, [usize; 2]) {
    world.create(KEYSPACE, strong("ordered")).await;
    let leader = world.leader(KEYSPACE, "").await;
    let (mut followers, _) = world.replicas(KEYSPACE, "");
    followers.retain(|node| *node != leader);
    (leader, followers.try_into().unwrap())
}

/// Keeps the flusher of each slow node busy, and writes more than a split's final flush should take.
async fn build_backlog(world: &TestCluster, leader: usize, slow: &[usize]) {
    let group = |node: usize| world.nodes[node].group(ranges(world, leader)[0]).unwrap();
    for node in slow {
        world.disks[*node].slow_down_files(".redb", SLOW_SYNC);
        group(*node).flush().await;
    }
    sleep(Duration::from_millis(10)).await;
    for node in slow {
        world.disks[*node].slow_down_files(".redb", Duration::ZERO);
    }
    let value = "v".repeat(BACKLOG_BYTES / 8);
    for key in 0..8 {
        world.put(leader, KEYSPACE, &key.to_string(), &value).await;
    }
    let has_backlog = |node: &usize| group(*node).table().memory_bytes() >= BACKLOG_BYTES;
    eventually("the slow nodes apply", || slow.iter().all(has_backlog)).await;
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
        let (leader, followers) = create(&world).await;
        build_backlog(&world, leader, &followers).await;
        let backlog = backlog_at_split(&world, leader, &followers).await;
        assert!(backlog < BACKLOG_BYTES / 2, "{backlog}");
        await_settled(&world).await;
    });
}

#[test]
fn a_follower_that_is_down_does_not_count_as_flushed() {
    with_cluster(2, async |world| {
        let (leader, [first, second]) = create(&world).await;
        // The split is requested from the second node.
        let (down, slow) = if first == 1 {
            (second, first)
        } else {
            (first, second)
        };
        world.isolate(down);
        sleep(Duration::from_secs(10)).await;
        build_backlog(&world, leader, &[slow]).await;
        let backlog = backlog_at_split(&world, leader, &[slow]).await;
        assert!(backlog < BACKLOG_BYTES / 2, "{backlog}");
    });
}

#[test]
fn a_split_does_not_wait_for_a_slow_minority() {
    with_cluster(3, async |world| {
        let (leader, [slow, _]) = create(&world).await;
        let started = Instant::now();
        build_backlog(&world, leader, &[slow]).await;
        split(&world, KEYSPACE, "4").await;
        assert!(started.elapsed() < SLOW_SYNC, "{:?}", started.elapsed());
    });
}
