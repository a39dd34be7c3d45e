//! Backpressure: like the log, the eventual store delays writers that outpace the disk, and rejects them
//! before memory is full.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::v1::{self, pipeline_request::Request};

use crate::mixed::requests::{ONE, Outcome};
use crate::mixed::run::assert_no_violations;
use crate::mixed::world::{Settings, TestCluster};

/// Together the writers send far more than these nodes' memory limit.
const WRITERS: usize = 64;
const VALUE_BYTES: usize = 4 << 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

async fn put(world: &TestCluster, key: String) -> Outcome<()> {
    let request = Request::Put(v1::PutRequest {
        keyspace: world.keyspace().to_owned(),
        key: key.into(),
        value: Bytes::from(vec![7; VALUE_BYTES]),
        consistency: ONE.to_proto(),
        ..v1::PutRequest::default()
    });
    match world.request(0, REQUEST_TIMEOUT, request).await {
        Outcome::Done(_) => Outcome::Done(()),
        Outcome::Refused(reason) => Outcome::Refused(reason),
        Outcome::Unknown(reason) => Outcome::Unknown(reason),
    }
}

#[test]
fn eventual_writers_are_held_back_while_the_disk_is_behind() {
    assert_no_violations(1, Settings::default(), |world| async move {
        let (mut accepted, mut refused) = (0, 0);
        for round in 0..8 {
            let puts = (0..WRITERS).map(|at| put(&world, format!("key-{round}-{at}")));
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
        assert!(
            accepted > 0 && refused > 0,
            "{accepted} taken, {refused} refused"
        );
        // The disk catches up by itself.
        tokio::time::sleep(REQUEST_TIMEOUT).await;
        put(&world, "afterwards".to_owned()).await.unwrap();
    });
}
