//! A write is retried after its coordinator has crashed, and another client deletes it.

use std::ops::Range;
use std::time::Duration;

use quorate_eventual::{
    AttemptKind, EventualError, Fallback, RetryTimes, WriteRequest, WriteResult,
};
use quorate_types::causal::Update;
use quorate_types::memory::MemoryLimit;
use quorate_types::{ClientId, Copies, RequestId, Timestamp};
use tokio::time::{Instant, sleep};

use crate::clients::{key, read, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{
    PRIMARIES, RECOVERY_TIMEOUT, RETRIED_KEY, SIBLINGS, Settings, SharedWorld, World,
};

const TIMEOUT: Duration = Duration::from_secs(2);

fn with_world(test: impl AsyncFnOnce(&SharedWorld)) {
    with_memory(MemoryLimit::default(), test);
}

fn with_memory(memory: MemoryLimit, test: impl AsyncFnOnce(&SharedWorld)) {
    let mut settings = Settings { quality: FaultRates::GOOD, ..Settings::default() };
    settings.options.memory = memory;
    let outcome = run(1, settings, async |world| {
        sleep(TIMEOUT).await;
        test(&world).await;
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}

fn put_request(world: &World, first_tried: Timestamp, is_retry: bool) -> WriteRequest {
    let id = RequestId { client: ClientId(7), sequence: 1 };
    let timestamp = world.network.now();
    let (age, latest) = (timestamp.saturating_duration_since(first_tried), first_tried);
    let times = RetryTimes {
        prompt_until: Timestamp::ZERO,
        age,
        is_clock_ahead: false,
        earliest: first_tried,
        latest,
        timestamp: first_tried,
    };
    WriteRequest {
        timestamp,
        request_id: Some((id, first_tried)),
        attempt: if is_retry { AttemptKind::Retry(times) } else { AttemptKind::First },
        ..write_request(
            SIBLINGS,
            RETRIED_KEY.into(),
            Update::Put("v".into()),
            rung(Copies::One, TIMEOUT),
        )
    }
}

/// One attempt of the put.
async fn put(
    world: &World,
    at: usize,
    first_tried: Timestamp,
    is_retry: bool,
) -> Result<WriteResult, EventualError> {
    let request = put_request(world, first_tried, is_retry);
    world.node(at).unwrap().write(&request).await
}

async fn delete(world: &World, at: usize) {
    let request =
        write_request(SIBLINGS, RETRIED_KEY.into(), Update::Delete, rung(Copies::Quorum, TIMEOUT));
    let request = WriteRequest { timestamp: world.network.now(), ..request };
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

/// It arrives just in time, and waits while its retry succeeds elsewhere and another client writes.
#[test]
fn a_first_attempt_that_becomes_late_at_its_coordinator_keeps_later_values() {
    with_world(async |world| {
        let (node, step) = (world.node(0).unwrap(), Duration::from_millis(50));
        let arrived = world.network.now();
        let prompt_until = Some(arrived.saturating_add(step));
        let first = WriteRequest { prompt_until, ..put_request(world, arrived, false) };
        sleep(2 * step).await;
        let (request_id, update) = (None, Update::Put("later".into()));
        let later = WriteRequest { request_id, update, ..put_request(world, arrived, false) };
        node.write(&later).await.unwrap();

        let written = node.write(&first).await.unwrap();
        assert_eq!((written.state.live().len(), written.fallback), (2, Some(Fallback::Retry)));
    });
}

#[test]
fn a_first_attempt_that_was_never_replicated_stays_deleted() {
    for (is_deleted, restarts, expected) in
        [(true, 0, 0), (false, 0, 2), (true, 2, 0), (false, 2, 2)]
    {
        with_world(async |world| {
            isolate(world, 0);
            let first_tried = world.network.now();
            put(world, 0, first_tried, false).await.unwrap();
            world.kill(0);
            let retry = put(world, 1, first_tried, true).await.unwrap();
            assert_eq!((retry.replayed, retry.fallback), (false, Some(Fallback::Retry)));
            for _ in 0..restarts {
                world.cut_power(1);
                world.restart(1).await;
                sleep(RECOVERY_TIMEOUT).await;
            }
            if is_deleted {
                delete(world, 2).await;
            }
            assert_eq!(settled_values(world).await, expected);
        });
    }
}

#[test]
fn a_retry_reports_that_an_unreachable_stand_in_may_have_its_first_attempt() {
    with_world(async |world| {
        let stand_in = PRIMARIES;
        isolate(world, stand_in);
        sleep(TIMEOUT).await;
        let first_tried = world.network.now();
        put(world, stand_in, first_tried, false).await.unwrap();
        let retry = put(world, 1, first_tried, true).await.unwrap();
        assert_eq!(retry.fallback, Some(Fallback::Retry));
        delete(world, 2).await;
        assert_eq!(settled_values(world).await, 0);
    });
}

#[test]
fn a_retry_that_full_tables_have_forgotten_does_not_undo_a_delete() {
    with_memory(MemoryLimit::new(64 << 10), async |world| {
        let first_tried = world.network.now();
        put(world, 0, first_tried, false).await.unwrap();
        sleep(TIMEOUT).await;
        delete(world, 2).await;
        for sequence in 2..120 {
            let now = world.network.now();
            let request_id = Some((RequestId { client: ClientId(7), sequence }, now));
            let other = WriteRequest { key: key(0), request_id, ..put_request(world, now, false) };
            world.node(0).unwrap().write(&other).await.unwrap();
            sleep(Duration::from_millis(50)).await;
        }
        let retry = put(world, 1, first_tried, true).await;
        assert!(matches!(retry, Err(EventualError::RetryUnknown)), "{retry:?}");
        assert_eq!(settled_values(world).await, 0);
    });
}

fn isolate(world: &World, node: usize) {
    let others = world.all().filter(|at| *at != node);
    let others: Vec<_> = others.map(|at| world.id(at)).collect();
    world.network.partition(&[world.id(node)], &others);
}

/// Restarts all nodes once their writes have left the WAL.
async fn flush_and_restart(world: &SharedWorld, after: Duration) {
    sleep(after).await;
    world.all().for_each(|at| world.cut_power(at));
    for at in world.all() {
        world.restart(at).await;
    }
    sleep(TIMEOUT).await;
}

#[test]
fn duplicates_are_deleted_together_after_a_long_partition_and_restarts() {
    for isolated in [0, PRIMARIES] {
        for (first, second) in [(isolated, 1), (1, isolated)] {
            for (is_deleted, expected) in [(true, 0), (false, 2)] {
                with_world(async |world| {
                    isolate(world, isolated);
                    sleep(TIMEOUT).await;
                    let first_tried = world.network.now();
                    put(world, first, first_tried, false).await.unwrap();
                    put(world, second, first_tried, true).await.unwrap();
                    flush_and_restart(world, RECOVERY_TIMEOUT).await;
                    if is_deleted {
                        delete(world, 2).await;
                    }
                    assert_eq!(settled_values(world).await, expected, "{first}, then {second}");
                });
            }
        }
    }
}

#[test]
fn a_retry_after_a_delete_and_a_restart_restores_nothing_during_a_partition() {
    for isolated in 0..PRIMARIES {
        with_world(async |world| {
            let first_tried = world.network.now();
            put(world, 0, first_tried, false).await.unwrap();
            sleep(TIMEOUT).await;
            delete(world, 2).await;
            sleep(TIMEOUT).await;
            isolate(world, isolated);
            flush_and_restart(world, TIMEOUT).await;
            let retry = put(world, 1, first_tried, true).await;
            assert!(retry.unwrap().replayed);
            assert_eq!(settled_values(world).await, 0, "node {isolated} is isolated");
        });
    }
}

/// Makes the first attempt, and restarts all nodes. Returns its time.
async fn put_before_a_restart(world: &SharedWorld) -> Timestamp {
    let first_tried = world.network.now();
    put(world, 0, first_tried, false).await.unwrap();
    // Long enough for the write to leave the WAL.
    sleep(RECOVERY_TIMEOUT).await;
    world.kill_all();
    assert_eq!(settled_values(world).await, 1);
    first_tried
}

async fn assert_replayed(world: &SharedWorld, nodes: Range<usize>, retry: WriteRequest) {
    for at in nodes {
        assert!(world.node(at).unwrap().write(&retry).await.unwrap().replayed);
    }
    assert_eq!(settled_values(world).await, 0);
}

#[test]
fn a_retry_after_a_restart_of_all_nodes_is_recognised() {
    for strong in [None, Some(TIMEOUT / 2)] {
        with_world(async |world| {
            let first_tried = put_before_a_restart(world).await;
            delete(world, 2).await;
            let strong = strong.map(|budget| Instant::now() + budget).into_iter().collect();
            let retry = WriteRequest { strong, ..put_request(world, first_tried, true) };
            assert_replayed(world, 0..PRIMARIES, retry).await;
        });
    }
}

#[test]
fn a_primary_that_missed_the_delete_lets_no_retry_through() {
    with_world(async |world| {
        let first_tried = put_before_a_restart(world).await;
        world.network.block(world.id(2), world.id(0));
        delete(world, 2).await;
        let lagging = world.node(0).unwrap();
        let found = read(&lagging, SIBLINGS, RETRIED_KEY.into(), Copies::One).await;
        assert_eq!(found.unwrap().state.live().len(), 1);
        assert_replayed(world, 1..2, put_request(world, first_tried, true)).await;
    });
}

#[test]
fn a_retry_that_all_nodes_have_forgotten_has_an_unknown_outcome() {
    with_world(async |world| {
        let first_tried = put_before_a_restart(world).await;
        delete(world, 2).await;
        sleep(Duration::from_secs(13 * 60)).await;
        for at in 0..PRIMARIES {
            let result = put(world, at, first_tried, true).await;
            assert!(matches!(result, Err(EventualError::RetryUnknown)), "{result:?}");
        }
        assert_eq!(settled_values(world).await, 0);
    });
}
