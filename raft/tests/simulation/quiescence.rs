//! Idle ranges: the latency of their first write, and quiescence of many ranges.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_proto::internal::envelope::Body;
use quorate_types::{KeyspaceOptions, Partitioning};
use tokio::time::Instant;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run, run_all};

const SAMPLES: usize = 31;
/// The longest round trip of the simulated network: a message takes up to 2 ms.
const ROUND_TRIP: Duration = Duration::from_millis(4);

async fn timed_put(world: &SharedWorld, leader: usize) -> Duration {
    let (group, key) = world.group_of(leader, "default", b"key").unwrap();
    let started = Instant::now();
    let proposed = group.propose(put(key, "value".into()), deadline_in(RECOVERY_TIMEOUT));
    proposed.await.unwrap();
    world.count_completed();
    started.elapsed()
}

async fn warm_up(world: &SharedWorld) {
    for _ in 0..SAMPLES {
        timed_put(world, world.await_leader().await).await;
    }
}

async fn await_quiesced(world: &SharedWorld) {
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    while !world.all().all(|n| world.group(n).unwrap().is_quiesced()) {
        assert!(Instant::now() < deadline, "the range did not quiesce");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

async fn first_puts(world: SharedWorld) {
    let leader = world.await_leader().await;
    let (mut first, mut second) = (Vec::new(), Vec::new());
    for _ in 0..SAMPLES {
        timed_put(&world, leader).await;
        await_quiesced(&world).await;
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

fn first_put_after_quiescing_costs_one_extra_round_trip() {
    let settings = Settings::default();
    run_all(3, &settings, first_puts);
}

#[test]
fn followers_do_not_campaign_while_quiesced_or_when_a_write_wakes_them() {
    run(0, Settings::default(), async |world| {
        let leader = world.await_leader().await;
        timed_put(&world, leader).await;
        await_quiesced(&world).await;
        let range = world.group(leader).unwrap().range_id();
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = requests.clone();
        world.network.watch(move |_, _, _, envelope, _| {
            if envelope.group == range.0 && matches!(envelope.body, Some(Body::Vote(_))) {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        for _ in 0..5 {
            // Longer than the election timeout.
            tokio::time::sleep(Duration::from_secs(3)).await;
            timed_put(&world, leader).await;
            await_quiesced(&world).await;
        }
        assert_eq!(requests.load(Ordering::Relaxed), 0);
    });
}

/// On a node that is kept busy by its groups, nearby peers appear to have this much latency.
#[test]
fn many_ranges_quiesce_despite_high_latency() {
    let settings = Settings { distance: Duration::from_millis(15), ..Settings::default() };
    run_all(1, &settings, async |world: SharedWorld| {
        warm_up(&world).await;
        let options =
            KeyspaceOptions { partitioning: Partitioning::Hash(130), ..KeyspaceOptions::default() };
        let (raft, deadline) = (world.raft(0).unwrap(), deadline_in(RECOVERY_TIMEOUT));
        world.create_keyspace("many", &options).await;
        while raft.groups().iter().filter(|group| group.is_quiesced()).count() < 130 {
            assert!(Instant::now() < deadline, "the ranges did not quiesce");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

fn quiet_replicas_whose_candidate_dies_elect_another() {
    run_all(3, &Settings::default(), async |world: SharedWorld| {
        warm_up(&world).await;
        await_quiesced(&world).await;
        let leader = world.await_leader().await;
        let (candidate, voter) = ((leader + 1) % 3, world.group((leader + 2) % 3).unwrap());
        world.network.partition(&[node_id(leader)], &[node_id(candidate)]);
        let deadline = deadline_in(RECOVERY_TIMEOUT);
        while voter.leader().is_some() {
            assert!(Instant::now() < deadline, "no replica started an election");
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        world.kill(candidate);
        while voter.leader().is_none_or(|leader| leader == node_id(candidate)) {
            assert!(Instant::now() < deadline, "the range did not elect a leader");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
}

quorate_seeds::seeded_tests!(
    first_put_after_quiescing_costs_one_extra_round_trip,
    quiet_replicas_whose_candidate_dies_elect_another
);
