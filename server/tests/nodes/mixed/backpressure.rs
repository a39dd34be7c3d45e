//! Backpressure: like the log, the eventual store delays writers that outpace the disk, and rejects them
//! before memory is full.

use std::time::Duration;

use futures::future::join_all;

use crate::mixed::requests::Outcome;
use crate::mixed::run::assert_no_violations;
use crate::mixed::world::{Settings, TestCluster};
use crate::requests::{Leveled, ONE, put};

/// Together the writers send far more than these nodes' memory limit.
const WRITERS: usize = 64;
const VALUE_BYTES: usize = 4 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

async fn write(world: &TestCluster, key: String) -> Outcome<()> {
    let request = put(world.keyspace(), &key, &"v".repeat(VALUE_BYTES)).at(ONE);
    world.request(0, REQUEST_TIMEOUT, request).await.map(drop)
}

#[test]
fn eventual_writers_are_held_back_while_the_disk_is_behind() {
    assert_no_violations(1, Settings::default(), |world| async move {
        let (mut accepted, mut refused) = (0, 0);
        for round in 0..8 {
            let puts = (0..WRITERS).map(|at| write(&world, format!("key-{round}-{at}")));
            for outcome in join_all(puts).await {
                match outcome {
                    Outcome::Done(()) => accepted += 1,
                    Outcome::Refused(reason) if reason.contains("that are not yet on disk") => {
                        refused += 1;
                    }
                    other => world.report_violation(format!("{other:?}")),
                }
            }
        }
        assert!(accepted > 0 && refused > 0, "{accepted} taken, {refused} refused");
        // The disk catches up by itself.
        tokio::time::sleep(REQUEST_TIMEOUT).await;
        write(&world, "afterwards".to_owned()).await.unwrap();
    });
}
