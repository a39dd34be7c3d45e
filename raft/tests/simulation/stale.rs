//! Linearizable reads on partitioned old leaders and on restarted followers must never be stale. They would
//! be if reads relied on a lease that voters forget, or joined a confirmation round in flight.

use std::time::Duration;

use quorate_types::planted::{Bug, Bugs};

use crate::simulation::clients::Clients;
use crate::simulation::world::{Settings, SharedWorld, assert_detected, run_all};

async fn pause(world: &SharedWorld, from: u64, to: u64) {
    let time = from + world.random_below(to - from);
    tokio::time::sleep(Duration::from_millis(time)).await;
}

/// Isolates the leader and restarts all other nodes, which can vote immediately if they forget its lease.
async fn old_leader_and_new_followers(world: &SharedWorld) {
    let leader = world.await_leader().await;
    world.isolate(leader);
    let others: Vec<usize> = world.all().filter(|n| *n != leader).collect();
    others.iter().for_each(|node| world.kill(*node));
    for node in others {
        world.restart(node).await.unwrap();
    }
    pause(world, 300, 1_500).await;
}

async fn restart_follower(world: &SharedWorld) {
    let leader = world.await_leader().await;
    let node = (leader + 1 + world.random_below(2) as usize) % 3;
    world.kill(node);
    world.restart(node).await.unwrap();
    pause(world, 50, 400).await;
}

async fn inject_faults(world: SharedWorld) {
    let mut clients = Clients::start(&world, 3, 12);
    for _ in 0..5 {
        pause(&world, 100, 400).await;
        match world.random_below(3) {
            0 => old_leader_and_new_followers(&world).await,
            1 => restart_follower(&world).await,
            _ => {
                let leader = world.await_leader().await;
                world.isolate(leader);
                pause(&world, 300, 900).await;
            }
        }
        world.network.heal();
    }
    clients.stop().await;
    clients.verify().await;
}

fn is_stale(violation: &str) -> bool {
    violation.contains("lost or hid a write")
}

fn with_planted(planted: Bugs) -> Settings {
    Settings { planted, ..Settings::default() }
}

fn linearizable_reads_are_never_stale() {
    let settings = Settings::default();
    run_all(6, &settings, inject_faults);
}

/// High-latency groups confirm reads differently, with overlapping rounds.
fn linearizable_reads_of_far_nodes_are_never_stale() {
    let settings = Settings { distance: Duration::from_millis(10), ..Settings::default() };
    run_all(6, &settings, inject_faults);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn leader_lease_reads_are_detected() {
    let planted = Bug::LeaseReads.into();
    assert_detected(40, &with_planted(planted), is_stale, inject_faults);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn joining_a_running_round_is_detected() {
    let planted = Bug::JoinRunningRound.into();
    assert_detected(40, &with_planted(planted), is_stale, inject_faults);
}

/// Each node's last applied term and presumed leader.
fn leader_views(world: &SharedWorld) -> Vec<(u64, Option<quorate_types::NodeId>)> {
    let groups = world.all().map(|n| world.group(n).unwrap());
    groups.map(|g| (g.applied().term, g.leader())).collect()
}

fn returning_follower_causes_no_election() {
    let settings = Settings::default();
    run_all(3, &settings, async |world| {
        let mut clients = Clients::start(&world, 3, 3);
        pause(&world, 500, 600).await;
        let leader = world.await_leader().await;
        let before = leader_views(&world)[leader];
        world.isolate((leader + 1 + world.random_below(2) as usize) % 3);
        pause(&world, 800, 2_500).await;
        world.network.heal();
        pause(&world, 1_000, 1_100).await;
        clients.stop().await;
        clients.verify().await;
        let after = leader_views(&world);
        if after.iter().any(|one| *one != before) {
            world.report_violation(format!("{before:?} led before, {after:?} lead now"));
        }
    });
}

quorate_seeds::seeded_tests!(
    linearizable_reads_are_never_stale,
    linearizable_reads_of_far_nodes_are_never_stale,
    returning_follower_causes_no_election
);
