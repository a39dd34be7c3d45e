//! A write is retried after its coordinator has crashed, and another client deletes it.

use std::time::Duration;

use quorate_eventual::{EventualError, Fallback, WriteRequest, WriteResult};
use quorate_types::causal::Update;
use quorate_types::{ClientId, Copies, RequestId, Timestamp};
use tokio::time::sleep;

use crate::clients::{read, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{
    PRIMARIES, RECOVERY_TIMEOUT, RETRIED_KEY, SIBLINGS, Settings, SharedWorld, World,
};

const TIMEOUT: Duration = Duration::from_secs(2);

fn with_world(test: impl AsyncFnOnce(&SharedWorld)) {
    let settings = Settings {
        quality: FaultRates::GOOD,
        ..Settings::default()
    };
    let outcome = run(1, settings, async |world| {
        sleep(TIMEOUT).await;
        test(&world).await;
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// One attempt of the put.
async fn put(
    world: &World,
    at: usize,
    first_tried: Timestamp,
    is_retry: bool,
) -> Result<WriteResult, EventualError> {
    let id = RequestId {
        client: ClientId(7),
        sequence: 1,
    };
    let request = WriteRequest {
        request_id: Some((id, first_tried)),
        is_retry,
        ..write_request(
            SIBLINGS,
            RETRIED_KEY.into(),
            Update::Put("v".into()),
            rung(Copies::One, TIMEOUT),
        )
    };
    world.node(at).unwrap().write(&request).await
}

async fn delete(world: &World, at: usize) {
    let request = write_request(
        SIBLINGS,
        RETRIED_KEY.into(),
        Update::Delete,
        rung(Copies::Quorum, TIMEOUT),
    );
    world.node(at).unwrap().write(&request).await.unwrap();
}

/// The number of values once all nodes have converged.
async fn settled_values(world: &SharedWorld) -> usize {
    world.heal_all().await;
    sleep(TIMEOUT).await;
    world.converge(SIBLINGS).await;
    let node = world.node(1).unwrap();
    let found = read(&node, SIBLINGS, RETRIED_KEY.into(), Copies::All).await;
    found.unwrap().state.live().len()
}

#[test]
fn a_first_attempt_that_was_never_replicated_stays_deleted() {
    for (is_deleted, expected) in [(true, 0), (false, 2)] {
        with_world(async |world| {
            let others: Vec<_> = world.all().skip(1).map(|at| world.id(at)).collect();
            world.network.partition(&[world.id(0)], &others);
            let first_tried = world.network.now();
            put(world, 0, first_tried, false).await.unwrap();
            world.kill(0);
            let retry = put(world, 1, first_tried, true).await.unwrap();
            assert_eq!(
                (retry.replayed, retry.fallback),
                (false, Some(Fallback::Retry))
            );
            if is_deleted {
                delete(world, 2).await;
            }
            assert_eq!(settled_values(world).await, expected);
        });
    }
}

#[test]
fn a_retry_that_all_nodes_have_forgotten_has_an_unknown_outcome() {
    with_world(async |world| {
        let first_tried = world.network.now();
        put(world, 0, first_tried, false).await.unwrap();
        // Long enough for the write to leave the WAL.
        sleep(RECOVERY_TIMEOUT).await;
        world.kill_all();
        assert_eq!(settled_values(world).await, 1);
        delete(world, 2).await;
        for at in 0..PRIMARIES {
            let retry = put(world, at, first_tried, true).await;
            assert!(
                matches!(retry, Err(EventualError::RetryUnknown)),
                "{retry:?}"
            );
        }
        assert_eq!(settled_values(world).await, 0);
    });
}
