//! Rolling restarts of a cluster with many idle ranges: each restarted node must catch up.

use std::time::Duration;

use quorate_types::{KeyspaceOptions, Partitioning};
use tokio::time::{Instant, sleep};

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, node_id, run_all};

const RESTARTS: usize = 3;
/// Writes after each restart.
const PUTS: usize = 20;
/// Well above an election, and well above the time after which a range quiesces.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);

async fn rolling_restarts(world: SharedWorld) {
    world.await_leader().await;
    let options =
        KeyspaceOptions { partitioning: Partitioning::Hash(8), ..KeyspaceOptions::default() };
    world.create_keyspace("idle", &options).await;
    sleep(Duration::from_secs(2)).await;
    for restart in 0..RESTARTS {
        let node = restart % 3;
        let peer = world.raft((node + 1) % 3).unwrap();
        world.raft(node).unwrap().transfer_leaderships().await;
        sleep(Duration::from_secs(1)).await;
        world.kill(node);
        // No append reaches the restarted node until its leaders have quiesced, if they do.
        for other in world.all().filter(|other| *other != node) {
            world.network.block(node_id(other), node_id(node));
        }
        world.restart(node).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        let deadline = deadline_in(Duration::from_secs(3));
        let is_quiesced = || peer.groups().iter().any(|it| it.is_leader() && it.is_quiesced());
        while !is_quiesced() && Instant::now() < deadline {
            sleep(Duration::from_millis(20)).await;
        }
        sleep(Duration::from_millis(20)).await;
        world.network.heal();
        let (raft, deadline) = (world.raft(node).unwrap(), deadline_in(CATCH_UP_MAX));
        while let Some(range) = raft.find_lagging_range(deadline_in(Duration::from_secs(1))).await {
            let seed = world.seed;
            assert!(Instant::now() < deadline, "seed {seed}: range {range}");
            sleep(Duration::from_millis(50)).await;
        }
        for _ in 0..PUTS {
            let leader = world.await_leader().await;
            let (group, key) = world.group_of(leader, "default", b"key").unwrap();
            if group.propose(put(key, "value".into()), deadline_in(RECOVERY_TIMEOUT)).await.is_ok()
            {
                world.count_completed();
            }
        }
    }
}

fn a_restarted_node_catches_up_with_idle_ranges() {
    run_all(2, &Settings::default(), rolling_restarts);
}

quorate_seeds::seeded_tests!(a_restarted_node_catches_up_with_idle_ranges);
