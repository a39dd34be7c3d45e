//! Measures and prints the cost of Merkle repair.
//!
//! `QUORATE_KEYS` sets the number of keys. The figures in the documentation use 1,000,000.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use quorate_seeds::number_from;
use quorate_types::Copies;
use quorate_types::causal::Update;

use crate::clients::{key, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{SIBLINGS, Settings, SharedWorld};

const KEYS: u64 = 5_000;
const DIFFERENT: u64 = 1_000;
const VALUE_BYTES: usize = 256;
/// Number of concurrent writes.
const IN_FLIGHT: usize = 256;

fn settings() -> Settings {
    let mut settings = Settings {
        quality: FaultRates::GOOD,
        memory_bytes: 1 << 30,
        segment_bytes: 1 << 20,
        ..Settings::default()
    };
    settings.options.repair = false;
    settings.options.hinted_handoff = false;
    settings
}

async fn put_all(world: &SharedWorld, keys: impl Iterator<Item = u64>, copies: Copies) {
    let node = world.node(0).unwrap();
    let writes = keys.map(|number| {
        let node = node.clone();
        async move {
            let update = Update::Put(Bytes::from(vec![number as u8; VALUE_BYTES]));
            let rung = rung(copies, Duration::from_secs(60));
            let request = write_request(SIBLINGS, key(number), update, rung);
            let written = node.write(&request);
            written.await.unwrap();
        }
    });
    let mut writes = futures::stream::iter(writes).buffer_unordered(IN_FLIGHT);
    while writes.next().await.is_some() {}
}

#[test]
fn repair_cost_is_proportional_to_the_difference() {
    let keys = number_from("QUORATE_KEYS").unwrap_or(KEYS);
    run(1, settings(), |world: SharedWorld| async move {
        put_all(&world, 0..keys, Copies::All).await;
        let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
        world.network.partition(&ids[..1], &ids[1..]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let step = usize::try_from(keys / DIFFERENT).unwrap();
        put_all(&world, (0..keys).step_by(step), Copies::One).await;
        world.network.heal();
        tokio::time::sleep(Duration::from_secs(1)).await;
        let (node, clock) = (world.node(0).unwrap(), Instant::now());
        let started = tokio::time::Instant::now();
        let repaired = node.repair(SIBLINGS, ids[1]).await.unwrap();
        println!(
            "{keys} keys: {repaired:?}; {:?} of CPU time, {:?} simulated",
            clock.elapsed(),
            started.elapsed()
        );
        assert!(repaired.keys >= DIFFERENT);
        let records = 2 * repaired.keys * (VALUE_BYTES as u64 + 128);
        assert!(repaired.bytes <= (2 << 20) + records, "{repaired:?}");
        let equal = node.repair(SIBLINGS, ids[1]).await.unwrap();
        println!("equal: {equal:?}");
        assert!(equal.equal);
        assert!(equal.bytes <= 1 << 10);
    });
}
