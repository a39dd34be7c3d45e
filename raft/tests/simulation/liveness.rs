//! Failure detection for nodes that are temporarily silent. A false suspicion may only cost latency.

use std::time::Duration;

use quorate_cluster::failure_detector::PeerLiveness;
use tokio::time::Instant;

use crate::simulation::clients::{Clients, deadline_in};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run_all};

/// Longer than the failure detector tolerates from a peer with regular heartbeats.
const PAUSE: Duration = Duration::from_secs(1);
/// After this long, the last pause has left the failure detector's window of heartbeat intervals.
const DETECTOR_WINDOW: Duration = Duration::from_secs(7);
const POLL: Duration = Duration::from_millis(10);

/// Node `observer`'s failure detector view of node `target`.
fn view(world: &SharedWorld, observer: usize, target: usize) -> PeerLiveness {
    world.raft(observer).unwrap().peer_liveness(node_id(target))
}

async fn await_views(world: &SharedWorld, target: usize, predicate: impl Fn(PeerLiveness) -> bool) {
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    loop {
        let views: Vec<_> = (world.all().filter(|observer| *observer != target))
            .map(|observer| view(world, observer, target))
            .collect();
        if views.iter().all(|view| predicate(*view)) {
            return;
        }
        assert!(Instant::now() < deadline, "node {}: {views:?}", target + 1);
        tokio::time::sleep(POLL).await;
    }
}

/// Pauses random nodes for one second while clients write and read.
async fn pauses(world: SharedWorld) {
    let mut clients = Clients::start(&world, 1, 1);
    for _ in 0..3 {
        let node = world.any_node();
        let paused = Instant::now();
        world.network.pause(node_id(node), PAUSE);
        await_views(&world, node, |view| !view.reachable).await;
        if paused.elapsed() >= PAUSE {
            world.report_violation(format!("node {} was suspected only after its pause", node + 1));
        }
        await_views(&world, node, |view| view.reachable).await;
        let back = paused.elapsed().saturating_sub(PAUSE);
        if back > Duration::from_millis(200) {
            world.report_violation(format!(
                "node {} took {back:?} to become reachable after its pause",
                node + 1
            ));
        }
        // The next pause must also follow regular heartbeats.
        tokio::time::sleep(DETECTOR_WINDOW + Duration::from_millis(world.random_below(1_500)))
            .await;
    }
    clients.stop().await;
    clients.verify().await;
}

fn false_suspicion_only_costs_latency() {
    let settings = Settings::default();
    run_all(4, &settings, pauses);
}

/// A node flaps, then stays up.
async fn flapping(world: SharedWorld) {
    let mut clients = Clients::start(&world, 1, 1);
    let node = world.any_node();
    for round in 0..4 {
        world.network.pause(node_id(node), 3 * PAUSE);
        await_views(&world, node, |view| !view.reachable).await;
        await_views(&world, node, |view| view.reachable).await;
        let damped = |view: PeerLiveness| view.recoveries > round && view.steady == (round < 2);
        await_views(&world, node, damped).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    let back = Instant::now();
    await_views(&world, node, |view| view.steady).await;
    // It must stay up for ten seconds, two of which have passed.
    if back.elapsed() < Duration::from_secs(7) {
        world.report_violation(format!("trusted again after {:?}", back.elapsed()));
    }
    clients.stop().await;
    clients.verify().await;
}

fn flapping_node_is_trusted_later_each_time() {
    let settings = Settings::default();
    run_all(2, &settings, flapping);
}

async fn single_node(world: SharedWorld) {
    let mut clients = Clients::start(&world, 1, 1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    clients.stop().await;
    let started = Instant::now();
    let (led, _) = world.raft(0).unwrap().transfer_leaderships().await;
    if led == 0 || started.elapsed() > Duration::from_millis(100) {
        world.report_violation(format!("handover of {led} ranges took {:?}", started.elapsed()));
    }
    clients.verify().await;
}

fn a_node_without_others_does_not_wait_for_a_successor() {
    let settings = Settings { nodes: 1, ..Settings::default() };
    run_all(2, &settings, single_node);
}

quorate_seeds::seeded_tests!(
    false_suspicion_only_costs_latency,
    flapping_node_is_trusted_later_each_time,
    a_node_without_others_does_not_wait_for_a_successor
);
