//! Network partitions, and deterministic replay of a seed.

use std::time::Duration;

use crate::simulation::clients::Clients;
use crate::simulation::world::{Settings, SharedWorld, run, run_all};

/// Creates and heals partitions while clients write and read.
async fn partitions(world: SharedWorld) {
    let mut clients = Clients::start(&world, 3, 3);
    for _ in 0..6 {
        let pause = Duration::from_millis(world.random_below(400));
        tokio::time::sleep(pause).await;
        match world.random_below(3) {
            0 => world.network.heal(),
            _ => world.isolate(world.any_node()),
        }
    }
    world.network.heal();
    clients.stop().await;
    clients.verify().await;
}

fn acknowledged_writes_survive_partitions() {
    let settings = Settings::default();
    run_all(10, &settings, partitions);
}

/// Requires seeding tokio's own RNG, which only `--cfg tokio_unstable` allows.
#[test]
#[cfg_attr(not(tokio_unstable), ignore = "needs RUSTFLAGS='--cfg tokio_unstable'")]
fn a_seed_replays_the_same_run() {
    let once = |seed| {
        let mut delivered = 0;
        let counted = &mut delivered;
        let result = run(seed, Settings::default(), async |world| {
            partitions(world.clone()).await;
            *counted = world.network.delivered();
        });
        (delivered, result.completed)
    };
    for seed in 100..103 {
        assert_eq!(once(seed), once(seed), "seed {seed} is not deterministic");
    }
}

quorate_seeds::seeded_tests!(acknowledged_writes_survive_partitions);
