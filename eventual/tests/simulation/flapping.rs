//! A flapping primary delays writes only the first time it fails, and ends up with every write.

use std::time::Duration;

use quorate_types::Copies;
use quorate_types::causal::Update;
use tokio::time::Instant;

use crate::clients::{key, read, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{PRIMARIES, SIBLINGS, Settings, SharedWorld};

/// Downtime per round; longer than the failure detection delay.
const DOWNTIME: Duration = Duration::from_secs(1);
/// Uptime per round; long enough to be detected, too short to count as steady.
const UPTIME: Duration = Duration::from_millis(600);
const ROUNDS: u64 = 4;
/// Latency bound of a write that waits only for round trips and syncs, not for a failed node.
const FAST_WRITE_MAX: Duration = Duration::from_millis(20);

/// Writes through the first node with as many copies as there are primaries. Returns the latency.
async fn put(world: &SharedWorld, number: u64) -> Duration {
    let node = world.node(0).unwrap();
    let value = Update::Put(format!("value {number}").into());
    let rung = rung(Copies::All, Duration::from_secs(2));
    let started = Instant::now();
    let request = write_request(SIBLINGS, key(number), value, rung);
    let written = node.write(&request);
    if let Err(error) = written.await {
        world.report_violation(format!("write {number}: {error}"));
    }
    started.elapsed()
}

#[test]
fn flapping_primary_delays_only_the_first_write() {
    let settings = Settings { quality: FaultRates::GOOD, ..Settings::default() };
    let outcome = run(3, settings, |world: SharedWorld| async move {
        let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
        let others = [ids[0], ids[1], ids[3], ids[4]];
        world.network.lose_silently();
        let mut took = Vec::new();
        // Wait until all nodes see each other.
        tokio::time::sleep(DOWNTIME).await;
        for round in 0..ROUNDS {
            world.network.partition(&[ids[2]], &others);
            // The failure has not been detected yet.
            took.push(put(&world, round).await);
            tokio::time::sleep(DOWNTIME).await;
            world.network.heal();
            tokio::time::sleep(UPTIME).await;
            put(&world, ROUNDS + round).await;
        }
        println!("latencies of writes to all three replicas, right after one failed: {took:?}");
        if took[0] < FAST_WRITE_MAX || took[1..].iter().any(|took| *took > FAST_WRITE_MAX) {
            world.report_violation(format!("only the first write should be delayed: {took:?}"));
        }
        world.converge(SIBLINGS).await;
        for at in 0..PRIMARIES {
            let node = world.node(at).unwrap();
            for number in 0..2 * ROUNDS {
                let found = read(&node, SIBLINGS, key(number), Copies::One).await;
                if found.unwrap().state.live().len() != 1 {
                    world.report_violation(format!("node {} lacks value {number}", at + 1));
                }
            }
        }
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}
