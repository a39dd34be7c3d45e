//! Failure detection for nodes that are temporarily silent. A false suspicion may only cost latency.

use std::time::Duration;

use quorate_cluster::failure_detector::PeerLiveness;
use tokio::time::Instant;

use crate::simulation::clients::{Clients, within};
use crate::simulation::world::{PATIENCE, Settings, Shared, id_of, run_all};

/// Longer than the failure detector tolerates from a peer with regular heartbeats.
const PAUSE: Duration = Duration::from_secs(1);
/// After this long, the last pause has left the failure detector's window of heartbeat intervals.
const RHYTHM: Duration = Duration::from_secs(7);
const POLL: Duration = Duration::from_millis(10);

/// Node `by`'s failure detector view of node `of`.
fn view(world: &Shared, by: usize, of: usize) -> PeerLiveness {
    world.raft(by).unwrap().peer_liveness(id_of(of))
}

async fn await_views(world: &Shared, of: usize, is_so: impl Fn(PeerLiveness) -> bool) {
    let deadline = within(PATIENCE);
    loop {
        let views: Vec<_> = (world.all().filter(|by| *by != of))
            .map(|by| view(world, by, of))
            .collect();
        if views.iter().all(|view| is_so(*view)) {
            return;
        }
        assert!(Instant::now() < deadline, "node {}: {views:?}", of + 1);
        tokio::time::sleep(POLL).await;
    }
}

/// Pauses random nodes for one second while clients write and read.
async fn pauses(world: Shared) {
    let mut clients = Clients::start(&world, 1, 1);
    for _ in 0..3 {
        let node = world.any_node();
        let paused = Instant::now();
        world.network.pause(id_of(node), PAUSE);
        await_views(&world, node, |view| !view.reachable).await;
        if paused.elapsed() >= PAUSE {
            world.report_violation(format!(
                "node {} was suspected only after its pause",
                node + 1
            ));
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
        tokio::time::sleep(RHYTHM + Duration::from_millis(world.roll(1_500))).await;
    }
    clients.stop().await;
    clients.settle().await;
}

#[test]
fn a_node_wrongly_thought_dead_loses_nothing_but_latency() {
    let settings = Settings::default();
    run_all(
        "a_node_wrongly_thought_dead_loses_nothing_but_latency",
        4,
        &settings,
        pauses,
    );
}

/// A node flaps, then stays up.
async fn flapping(world: Shared) {
    let mut clients = Clients::start(&world, 1, 1);
    let node = world.any_node();
    for round in 0..4 {
        world.network.pause(id_of(node), 3 * PAUSE);
        await_views(&world, node, |view| !view.reachable).await;
        await_views(&world, node, |view| view.reachable).await;
        let damped = |view: PeerLiveness| view.returns > round && view.steady == (round < 2);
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
    clients.settle().await;
}

#[test]
fn a_node_that_comes_and_goes_is_trusted_later_each_time() {
    let settings = Settings::default();
    run_all(
        "a_node_that_comes_and_goes_is_trusted_later_each_time",
        2,
        &settings,
        flapping,
    );
}

async fn alone(world: Shared) {
    let mut clients = Clients::start(&world, 1, 1);
    tokio::time::sleep(Duration::from_secs(2)).await;
    clients.stop().await;
    let began = Instant::now();
    let (led, _) = world.raft(0).unwrap().hand_over().await;
    if led == 0 || began.elapsed() > Duration::from_millis(100) {
        world.report_violation(format!(
            "handover of {led} ranges took {:?}",
            began.elapsed()
        ));
    }
    clients.settle().await;
}

#[test]
fn a_node_without_others_does_not_wait_for_a_successor() {
    let settings = Settings {
        nodes: 1,
        ..Settings::default()
    };
    run_all(
        "a_node_without_others_does_not_wait_for_a_successor",
        2,
        &settings,
        alone,
    );
}
