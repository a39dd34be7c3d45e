//! Keys that exceed a message between nodes and an entry of the node's log, with hints switched off
//! so that repair has to move them.

use std::time::Duration;

use bytes::Bytes;
use quorate_eventual::WriteRequest;
use quorate_types::Copies;
use quorate_types::causal::{Dots, Update};
use tokio::time::Instant;

use crate::clients::{key, read, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{PRIMARIES, RECOVERY_TIMEOUT, SIBLINGS, Settings, SharedWorld};

const SIBLINGS_PER_NODE: usize = 4;
const SMALL_KEYS: u64 = 50;

/// Unlike `World::converge`, this does not wait for hints, which nothing delivers here.
async fn await_equal_primaries(world: &SharedWorld) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    let hash = |at| world.report(at, SIBLINGS).and_then(|report| report.hash);
    while !(0..PRIMARIES).all(|at| hash(at).is_some() && hash(at) == hash(0)) {
        assert!(Instant::now() < deadline, "repair did not converge");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Repair joins in memory first, and the power cut that follows must find the result on disk.
    tokio::time::sleep(Duration::from_secs(1)).await;
}

async fn assert_all_hold_everything(world: &SharedWorld) {
    for at in 0..PRIMARIES {
        let node = world.node(at).unwrap();
        for (number, values) in [(0, SIBLINGS_PER_NODE * PRIMARIES), (SMALL_KEYS, PRIMARIES)] {
            let found = read(&node, SIBLINGS, key(number), Copies::One).await;
            assert_eq!(found.unwrap().state.live().len(), values, "node {at}");
        }
    }
}

#[test]
fn repair_moves_a_key_in_chunks_and_the_log_keeps_it_in_fragments() {
    let mut settings = Settings {
        quality: FaultRates::GOOD,
        memory_bytes: 64 << 20,
        segment_bytes: 64 << 10,
        ..Settings::default()
    };
    settings.options.hinted_handoff = false;
    settings.options.message_max_bytes = 16 << 10;
    let outcome = run(1, settings, |world: SharedWorld| async move {
        let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
        for at in 0..PRIMARIES {
            world.network.partition(&ids[at..=at], &ids[at + 1..]);
        }
        for at in 0..PRIMARIES {
            let large = [(0, 10 << 10); SIBLINGS_PER_NODE].into_iter();
            for (number, bytes) in large.chain((1..=SMALL_KEYS).map(|number| (number, 10))) {
                let update = Update::Put(Bytes::from(vec![7; bytes]));
                let rung = rung(Copies::One, Duration::from_secs(1));
                let request = WriteRequest {
                    seen: Some(Dots::new()),
                    ..write_request(SIBLINGS, key(number), update, rung)
                };
                world.node(at).unwrap().write(&request).await.unwrap();
            }
        }
        world.network.heal();
        await_equal_primaries(&world).await;
        assert_all_hold_everything(&world).await;
        (0..PRIMARIES).for_each(|at| world.cut_power(at));
        for at in 0..PRIMARIES {
            world.restart(at).await;
        }
        assert_all_hold_everything(&world).await;
    });
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
}
