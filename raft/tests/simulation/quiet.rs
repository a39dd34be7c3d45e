//! Idle ranges: the latency of their first write, and quiescence of many ranges.

use std::time::Duration;

use quorate_cluster::catalog::with_keyspace;
use quorate_types::{KeyspaceOptions, Partitioning};
use tokio::time::Instant;

use crate::simulation::clients::{put, within};
use crate::simulation::world::{PATIENCE, Settings, Shared, id_of, run_all};

const TIMES: usize = 31;
/// The longest round trip of the simulated network: a message takes up to 2 ms.
const ROUND_TRIP: Duration = Duration::from_millis(4);

async fn timed_put(world: &Shared, leader: usize) -> Duration {
    let (group, key) = world.group_of(leader, "default", b"key").unwrap();
    let began = Instant::now();
    let proposed = group.propose(put(key, "value".into()), within(PATIENCE));
    proposed.await.unwrap();
    world.count_answer();
    began.elapsed()
}

async fn use_a_little(world: &Shared) {
    for _ in 0..TIMES {
        timed_put(world, world.await_leader().await).await;
    }
}

async fn await_quiet(world: &Shared) {
    let deadline = within(PATIENCE);
    while !world.all().all(|n| world.group(n).unwrap().is_quiet()) {
        assert!(Instant::now() < deadline, "the range did not quiesce");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

async fn first_puts(world: Shared) {
    let leader = world.await_leader().await;
    let (mut first, mut second) = (Vec::new(), Vec::new());
    for _ in 0..TIMES {
        timed_put(&world, leader).await;
        await_quiet(&world).await;
        // Longer than the leader lease, so that a majority must confirm the leader again.
        tokio::time::sleep(Duration::from_secs(1)).await;
        first.push(timed_put(&world, leader).await);
        second.push(timed_put(&world, leader).await);
    }
    let (first, second) = (median(first), median(second));
    println!("first {first:?}, second {second:?}");
    if first > second + ROUND_TRIP {
        world.report_violation(format!("first put {first:?}, second {second:?}"));
    }
}

#[test]
fn a_quiet_range_answers_its_first_put_a_round_trip_later() {
    let settings = Settings::default();
    run_all(
        "a_quiet_range_answers_its_first_put_a_round_trip_later",
        3,
        &settings,
        first_puts,
    );
}

/// On a node that is kept busy by its groups, nearby peers appear to have this much latency.
#[test]
fn many_ranges_go_quiet_however_far_their_nodes_seem() {
    let settings = Settings {
        distance: Duration::from_millis(15),
        ..Settings::default()
    };
    run_all(
        "many_ranges_go_quiet_however_far_their_nodes_seem",
        1,
        &settings,
        async |world: Shared| {
            use_a_little(&world).await;
            let options = KeyspaceOptions {
                partitioning: Partitioning::Hash(130),
                ..KeyspaceOptions::default()
            };
            let (raft, deadline) = (world.raft(0).unwrap(), within(PATIENCE));
            raft.update_catalog(deadline, |base| with_keyspace(base, "many", &options))
                .await
                .unwrap();
            while raft
                .groups()
                .iter()
                .filter(|group| group.is_quiet())
                .count()
                < 130
            {
                assert!(Instant::now() < deadline, "the ranges did not quiesce");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        },
    );
}

#[test]
fn quiet_replicas_whose_candidate_dies_elect_another() {
    run_all(
        "quiet_replicas_whose_candidate_dies_elect_another",
        3,
        &Settings::default(),
        async |world: Shared| {
            use_a_little(&world).await;
            await_quiet(&world).await;
            let leader = world.await_leader().await;
            let (candidate, voter) = ((leader + 1) % 3, world.group((leader + 2) % 3).unwrap());
            world
                .network
                .partition(&[id_of(leader)], &[id_of(candidate)]);
            let deadline = within(PATIENCE);
            while voter.leader().is_some() {
                assert!(Instant::now() < deadline, "no replica started an election");
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            world.kill(candidate);
            while voter
                .leader()
                .is_none_or(|leader| leader == id_of(candidate))
            {
                assert!(
                    Instant::now() < deadline,
                    "the range did not elect a leader"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        },
    );
}
