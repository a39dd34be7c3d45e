//! Proposal batching: the leader's sync count and the write latency with many concurrent writers.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, run_all};

const PUTS: u64 = 20;

/// Runs writers that sleep randomly before each put. Returns the leader's syncs per 100 puts, and the mean
/// put latency.
async fn write(world: &SharedWorld, writers: u64) -> (u64, Duration) {
    let leader = world.await_leader().await;
    let (group, key) = world.group_of(leader, "default", b"key").unwrap();
    let syncs = || world.raft(leader).unwrap().log().stats().syncs;
    let before = syncs();
    let writer = async |_| {
        let mut latency = Duration::ZERO;
        for _ in 0..PUTS {
            tokio::time::sleep(Duration::from_millis(world.random_below(8))).await;
            let started = Instant::now();
            let proposed =
                group.propose(put(key.clone(), "value".into()), deadline_in(RECOVERY_TIMEOUT));
            proposed.await.unwrap();
            latency += started.elapsed();
            world.count_completed();
        }
        latency
    };
    let latency: Duration = join_all((0..writers).map(writer)).await.into_iter().sum();
    let puts = writers * PUTS;
    ((syncs() - before) * 100 / puts, latency / puts as u32)
}

fn many_writers_share_the_leaders_syncs() {
    let settings = Settings {
        distance: Duration::from_millis(1),
        memory_bytes: 64 << 20,
        segment_bytes: 1 << 20,
        purge_entries: 100_000,
        ..Settings::default()
    };
    run_all(2, &settings, |world| async move {
        let (_, single_writer_latency) = write(&world, 1).await;
        let (syncs, latency) = write(&world, 64).await;
        println!(
            "{syncs} syncs per 100 puts, latency {latency:?}, with a single writer {single_writer_latency:?}"
        );
        // Without batching there are 16 syncs.
        if syncs > 6 || latency > 2 * single_writer_latency {
            world.report_violation(format!("{syncs} syncs per 100 puts, latency {latency:?}"));
        }
    });
}

quorate_seeds::seeded_tests!(many_writers_share_the_leaders_syncs);
