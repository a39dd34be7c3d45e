//! Deletes leave no records, even while a primary is down, and deleted keys never reappear.
//! Stand-ins never report a key as absent.
//!
//! `QUORATE_KEYS` sets how many keys are written and deleted.

use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use quorate_eventual::EventualError;
use quorate_seeds::number_from;
use quorate_types::Copies;
use quorate_types::causal::Update;
use tokio::time::Instant;

use crate::clients::{key, read, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{PRIMARIES, SIBLINGS, Settings, SharedWorld};

const KEYS: u64 = 2_000;
/// Number of concurrent writes.
const IN_FLIGHT: usize = 64;
/// Maximum time until all records are removed.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

fn settings() -> Settings {
    Settings {
        quality: FaultRates::GOOD,
        memory_bytes: 64 << 20,
        segment_bytes: 8 << 20,
        ..Settings::default()
    }
}

fn keys() -> u64 {
    number_from("QUORATE_KEYS").unwrap_or(KEYS)
}

/// Applies an update to every key, through running nodes.
async fn update_all_keys(world: &SharedWorld, update: impl Fn(u64) -> Update) {
    let nodes: Vec<_> = world.all().filter_map(|at| world.node(at)).collect();
    let nodes = &nodes[..2];
    let writes = (0..keys()).map(|number| {
        let update = update(number);
        async move {
            let node = &nodes[(number % 2) as usize];
            let rung = rung(Copies::Quorum, Duration::from_secs(5));
            let request = write_request(SIBLINGS, key(number), update, rung);
            let written = node.write(&request);
            written.await.unwrap();
        }
    });
    let mut writes = futures::stream::iter(writes).buffer_unordered(IN_FLIGHT);
    while writes.next().await.is_some() {}
}

async fn write_and_delete(world: &SharedWorld) {
    update_all_keys(world, |number| Update::Put(Bytes::from(format!("value {number}")))).await;
    assert!(record_bytes(world, 0) > keys() * 20);
    update_all_keys(world, |_| Update::Delete).await;
}

fn record_bytes(world: &SharedWorld, at: usize) -> u64 {
    world.report(at, SIBLINGS).map_or(0, |report| report.record_bytes)
}

/// Waits until no running primary holds a record.
async fn wait_for_no_records(world: &SharedWorld) {
    let started = Instant::now();
    while (0..PRIMARIES).any(|at| record_bytes(world, at) > 0) {
        let left: Vec<_> = (0..PRIMARIES).map(|at| record_bytes(world, at)).collect();
        assert!(started.elapsed() < REMOVAL_TIMEOUT, "left after {REMOVAL_TIMEOUT:?}: {left:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    println!("no record of {} keys after {:?}", keys(), started.elapsed());
}

#[test]
fn deletes_leave_nothing_behind() {
    run(1, settings(), |world: SharedWorld| async move {
        write_and_delete(&world).await;
        wait_for_no_records(&world).await;
    });
}

/// The primary is killed after the first round of puts, and a stand-in after it has stored hints
/// for the second.
#[test]
fn late_restart_does_not_resurrect_deleted_keys() {
    let outcome = run(2, settings(), |world: SharedWorld| async move {
        update_all_keys(&world, |_| Update::Put(Bytes::from_static(b"early"))).await;
        world.kill(2);
        tokio::time::sleep(Duration::from_secs(1)).await;
        update_all_keys(&world, |_| Update::Put(Bytes::from_static(b"late"))).await;
        world.kill(3);
        tokio::time::sleep(Duration::from_secs(1)).await;
        update_all_keys(&world, |_| Update::Delete).await;
        wait_for_no_records(&world).await;
        world.restart(3).await;
        tokio::time::sleep(Duration::from_secs(3)).await;
        wait_for_no_records(&world).await;
        world.restart(2).await;
        world.converge(SIBLINGS).await;
        wait_for_no_records(&world).await;
    });
    assert!(outcome.violations.is_empty(), "{:?}", outcome.violations);
}

#[test]
fn stand_ins_alone_never_show_absence() {
    run(3, settings(), |world: SharedWorld| async move {
        let ids: Vec<_> = world.all().map(|at| world.id(at)).collect();
        let put = |number, value: &'static str, at| {
            let node = world.node(at).unwrap();
            let value = Update::Put(Bytes::from_static(value.as_bytes()));
            let rung = rung(Copies::One, Duration::from_secs(1));
            async move { node.write(&write_request(SIBLINGS, key(number), value, rung)).await }
        };
        put(1, "of a primary", 0).await.unwrap();
        put(2, "of a primary too", 0).await.unwrap();
        world.network.partition(&ids[..PRIMARIES], &ids[PRIMARIES..]);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let stand_in = world.node(3).unwrap();
        let assert_unknown = |result: Result<_, EventualError>| {
            assert!(matches!(result, Err(EventualError::AbsenceUnknown { .. })), "{result:?}");
        };
        assert_unknown(read(&stand_in, SIBLINGS, key(1), Copies::One).await);
        put(3, "of a stand-in", 3).await.unwrap();
        let outcome = read(&stand_in, SIBLINGS, key(3), Copies::One).await.unwrap();
        assert!(outcome.partial);
        assert_eq!(outcome.state.live().len(), 1);
        // A delete known only to a stand-in does not prove absence: the stand-in has not seen the
        // existing values.
        let rung = rung(Copies::One, Duration::from_secs(1));
        let delete = write_request(SIBLINGS, key(2), Update::Delete, rung);
        let refused = stand_in.write(&delete).await;
        assert!(matches!(refused, Err(EventualError::AbsenceUnknown { .. })), "{refused:?}");
        put(2, "of a stand-in", 3).await.unwrap();
        stand_in.write(&delete).await.unwrap();
        assert_unknown(read(&stand_in, SIBLINGS, key(2), Copies::One).await);
    });
}
