//! Backpressure: like the log, the eventual store delays writers that outpace the disk, and rejects them
//! before memory is full.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::v1::{self, pipeline_request::Request};

use crate::mixed::asking::{Asked, ONE};
use crate::mixed::run::must_be_right;
use crate::mixed::world::{Settings, World};

/// Together the writers send far more than these nodes' memory limit.
const WRITERS: usize = 64;
const VALUE_BYTES: usize = 4 << 10;
const WITHIN: Duration = Duration::from_secs(5);

async fn put(world: &World, key: String) -> Asked<()> {
    let request = Request::Put(v1::PutRequest {
        keyspace: world.keyspace().to_owned(),
        key: key.into(),
        value: Bytes::from(vec![7; VALUE_BYTES]),
        consistency: ONE.wire(),
        ..v1::PutRequest::default()
    });
    match world.ask(0, WITHIN, request).await {
        Asked::Done(_) => Asked::Done(()),
        Asked::Refused(why) => Asked::Refused(why),
        Asked::Unknown(why) => Asked::Unknown(why),
    }
}

#[test]
fn eventual_writers_are_held_back_while_the_disk_is_behind() {
    must_be_right(1, Settings::default(), |world| async move {
        let (mut taken, mut refused) = (0, 0);
        for round in 0..8 {
            let puts = (0..WRITERS).map(|at| put(&world, format!("key-{round}-{at}")));
            for asked in join_all(puts).await {
                match asked {
                    Asked::Done(()) => taken += 1,
                    Asked::Refused(why) if why.contains("that are not yet on disk") => {
                        refused += 1;
                    }
                    other => world.report_violation(format!("{other:?}")),
                }
            }
        }
        assert!(taken > 0 && refused > 0, "{taken} taken, {refused} refused");
        // The disk catches up by itself.
        tokio::time::sleep(WITHIN).await;
        put(&world, "afterwards".to_owned()).await.unwrap();
    });
}
