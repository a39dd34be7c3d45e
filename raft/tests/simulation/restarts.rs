//! Rolling restarts of a cluster with many idle ranges: each restarted node must catch up.

use std::time::Duration;

use quorate_cluster::catalog::with_keyspace;
use quorate_types::{KeyspaceOptions, Partitioning};
use tokio::time::{Instant, sleep};

use crate::clients::within;
use crate::world::{PATIENCE, Settings, Shared, run_all};

const RESTARTS: usize = 12;
/// Well above an election, and well above the time after which a range quiesces.
const CATCH_UP_MAX: Duration = Duration::from_secs(10);

async fn rolling_restarts(world: Shared) {
    world.await_leader().await;
    let options = KeyspaceOptions {
        partitioning: Partitioning::Hash(16),
        ..KeyspaceOptions::default()
    };
    let (raft, deadline) = (world.raft(0).unwrap(), within(PATIENCE));
    let created = raft.update_catalog(deadline, |base| with_keyspace(base, "idle", &options));
    created.await.unwrap();
    drop(raft);
    sleep(Duration::from_secs(2)).await;
    for restart in 0..RESTARTS {
        let node = restart % 3;
        world.raft(node).unwrap().hand_over().await;
        world.kill(node);
        // The node returns at about the time when its ranges are due to quiesce.
        sleep(Duration::from_millis(2_500 + world.roll(1_500))).await;
        world.restart(node).await.unwrap();
        let (raft, deadline) = (world.raft(node).unwrap(), within(CATCH_UP_MAX));
        while let Some(range) = raft.range_behind(within(Duration::from_secs(1))).await {
            let seed = world.seed;
            assert!(Instant::now() < deadline, "seed {seed}: range {range}");
            sleep(Duration::from_millis(50)).await;
        }
        world.count_answer();
    }
}

#[test]
fn a_restarted_node_catches_up_with_idle_ranges() {
    let name = "a_restarted_node_catches_up_with_idle_ranges";
    run_all(name, 4, &Settings::default(), rolling_restarts);
}
