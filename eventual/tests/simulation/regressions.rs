//! Regression tests, each with the shortest scenario that reproduces its bug.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use quorate_eventual::{EventualNode, ReadRequest, ScanRequest, WriteRung};
use quorate_proto::internal::{
    ClockMerge, EventualRequest, Store, Stores, TreeRoot, eventual_request::Request,
    eventual_response::Response,
};
use quorate_types::causal::{Actor, Clock, Delta, Dot, Dots, Update};
use quorate_types::{Author, Copies, NodeId, RangeId, Timestamp};

use crate::clients::{key, read, rung, write_request};
use crate::network::FaultRates;
use crate::run::run;
use crate::world::{PRIMARIES, SIBLINGS, Settings, SharedWorld};

const OTHER: NodeId = NodeId(2);

/// A cluster without repair or hinted handoff.
fn quiet() -> Settings {
    let mut settings = Settings { quality: FaultRates::GOOD, ..Settings::default() };
    settings.options.repair = false;
    settings.options.hinted_handoff = false;
    settings
}

/// A node whose replica is open and has its hash tree.
async fn node_with_tree(world: &SharedWorld, at: usize) -> EventualNode {
    let node = world.node(at).unwrap();
    while world.report(at, SIBLINGS).unwrap().hash.is_none() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    node
}

fn delta(counter: u64, value: Option<&'static str>) -> Bytes {
    let delta = Delta {
        dot: Dot::new(Actor { disk: 77, start: 1 }, counter),
        context: Dots::new(),
        value: value.map(|value| Bytes::from_static(value.as_bytes())),
        timestamp: Timestamp(1),
        expiry: None,
        author: Author::NONE,
        basis: None,
        attempt: None,
    };
    delta.encode()
}

fn store(number: u64, deltas: Vec<Bytes>, memory: bool) -> Request {
    let store = Store { key: key(number), deltas, holders_wanted: 1, ..Default::default() };
    Request::Stores(Stores { stores: vec![store], memory })
}

async fn call(node: &EventualNode, request: Request) -> Response {
    let request = EventualRequest { request: Some(request), ..Default::default() };
    let response = node.handle(OTHER, SIBLINGS, request).await;
    response.response.unwrap()
}

/// Reporting on a range without an eventual store used to create one.
#[test]
fn reporting_on_an_unknown_range_does_not_open_it() {
    run(1, quiet(), |world| async move {
        let node = world.node(0).unwrap();
        let unknown_range = RangeId(99);
        assert!(node.report(unknown_range).is_err());
        assert!(!node.has_replica(unknown_range));
    });
}

/// A late duplicate that changed nothing itself, but settled records of other keys, did not persist
/// that change. The tree and the table then diverged permanently.
#[test]
fn records_settled_by_a_duplicate_are_persisted() {
    let outcome = run(1, quiet(), |world: SharedWorld| async move {
        let node = node_with_tree(&world, 0).await;
        // More records than one step settles, all waiting for the first dot.
        for counter in 2..=600 {
            call(&node, store(counter, vec![delta(counter, None)], true)).await;
        }
        call(&node, store(1, vec![delta(1, None)], true)).await;
        call(&node, store(1, vec![delta(1, None)], true)).await;
        if let Err(violation) = node.validate(SIBLINGS) {
            world.report_violation(violation);
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
        let report = world.report(0, SIBLINGS).unwrap();
        if report.record_bytes > 0 {
            world.report_violation(format!("deleted keys are left: {report:?}"));
        }
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// Repair responses included records that were only in memory. A power cut lost them, and the clock
/// of a peer that had found them equal then deleted them everywhere.
#[test]
fn records_reported_to_repair_survive_a_power_cut() {
    let settings = Settings { sync_latency: Duration::from_millis(500), ..quiet() };
    let outcome = run(1, settings, |world: SharedWorld| async move {
        let node = node_with_tree(&world, 0).await;
        let stored = call(&node, store(1, vec![delta(1, Some("told"))], true)).await;
        assert!(matches!(stored, Response::StoresTaken(_)), "{stored:?}");
        let response = call(&node, Request::TreeRoot(TreeRoot::default())).await;
        assert!(matches!(response, Response::TreeSums(_)), "{response:?}");
        world.cut_power(0);
        world.restart(0).await;
        let node = world.node(0).unwrap();
        let found = read(&node, SIBLINGS, key(1), Copies::One).await.unwrap();
        if found.state.live().len() == 0 {
            world.report_violation("a record reported to repair is lost".to_owned());
        }
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// Only the lower node ID of a pair initiated repair, and only for its own changes. A write that
/// only the other node had took half a minute to arrive.
#[test]
fn changes_on_the_higher_node_id_are_repaired_promptly() {
    let mut settings = quiet();
    settings.options.repair = true;
    let outcome = run(1, settings, |world: SharedWorld| async move {
        for at in 0..PRIMARIES {
            node_with_tree(&world, at).await;
        }
        tokio::time::sleep(Duration::from_secs(5)).await;
        let node = world.node(PRIMARIES - 1).unwrap();
        call(&node, store(1, vec![delta(1, Some("value"))], false)).await;
        let took = world.converge(SIBLINGS).await;
        if took > Duration::from_secs(8) {
            world.report_violation(format!("repairing a one-sided change took {took:?}"));
        }
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// A replaced primary did not hand off the writes that only it had.
#[test]
fn a_primary_that_leaves_hands_over() {
    let mut settings = quiet();
    settings.options.repair = true;
    let outcome = run(1, settings, |world: SharedWorld| async move {
        for at in 0..PRIMARIES {
            node_with_tree(&world, at).await;
        }
        let node = world.node(PRIMARIES - 1).unwrap();
        call(&node, store(1, vec![delta(1, Some("value"))], false)).await;
        world.retire(PRIMARIES - 1);
        world.converge(SIBLINGS).await;
        let found = async |at| {
            let node = world.node(at).unwrap();
            read(&node, SIBLINGS, key(1), Copies::One).await
        };
        let is_everywhere = async || {
            for at in 0..PRIMARIES {
                if !found(at).await.is_ok_and(|found| found.state.live().len() == 1) {
                    return false;
                }
            }
            true
        };
        let started = tokio::time::Instant::now();
        while !is_everywhere().await {
            if started.elapsed() > Duration::from_secs(10) {
                world.report_violation("the former primary's write is missing".to_owned());
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}

/// A step that failed halfway left its dots in the clock, so their values were treated as dead when
/// they were sent again.
#[test]
fn a_step_that_fails_leaves_the_clock_alone() {
    run(1, quiet(), |world: SharedWorld| async move {
        let node = world.node(0).unwrap();
        let torn = vec![delta(1, Some("good")), Bytes::from_static(b"torn")];
        let refused = call(&node, store(1, torn, false)).await;
        let is_refused =
            matches!(&refused, Response::StoresTaken(taken) if taken.refused.len() == 1);
        assert!(is_refused, "{refused:?}");
        call(&node, store(1, vec![delta(1, Some("good"))], false)).await;
        let found = read(&node, SIBLINGS, key(1), Copies::One).await.unwrap();
        assert_eq!(found.state.live().len(), 1);
    });
}

/// A best-effort hint stayed best-effort even after an acknowledgement came to rely on it.
#[test]
fn best_effort_hint_is_upgraded_when_counted() {
    run(1, quiet(), |world: SharedWorld| async move {
        let stand_in = world.node(3).unwrap();
        for holders_wanted in [0, 2] {
            let request = Store {
                key: key(1),
                deltas: vec![delta(1, Some("value"))],
                holders_wanted,
                ..Default::default()
            };
            let stores = vec![request];
            let memory = false;
            call(&stand_in, Request::Stores(Stores { stores, memory })).await;
        }
        assert_eq!(world.report(3, SIBLINGS).unwrap().counted_hints, 1);
        world.kill(3);
        world.restart(3).await;
        assert_eq!(world.report(3, SIBLINGS).unwrap().counted_hints, 1);
    });
}

/// An old copy of a disk reuses the incarnation number that the original took after the copy was
/// made. Only the dot counter distinguishes them.
#[test]
fn unissued_dot_reveals_a_stale_disk() {
    run(1, quiet(), |world: SharedWorld| async move {
        let node = world.node(0).unwrap();
        let mut clock = Dots::new();
        clock.insert(Dot::new(node.actor(), 1));
        let merge = ClockMerge {
            clock: Clock::from_dots(clock).encode(),
            filled: true,
            committed: 0,
            epoch: 0,
        };
        let refused = call(&node, Request::ClockMerge(merge)).await;
        assert!(matches!(refused, Response::Problem(_)), "{refused:?}");
        let rung = rung(Copies::One, Duration::from_secs(1));
        let update = Update::Put(Bytes::from_static(b"value"));
        let written = node.write(&write_request(SIBLINGS, key(1), update, rung)).await;
        assert!(written.is_err());
    });
}

/// A long session has coarse dots. If its gateway's clock was behind, its own values looked like later writes.
#[test]
fn a_forwarded_delete_removes_the_value_of_its_session_despite_clock_skew() {
    run(1, quiet(), |world: SharedWorld| async move {
        let node = node_with_tree(&world, 0).await;
        let request = |update| {
            write_request(SIBLINGS, key(0), update, rung(Copies::One, Duration::from_secs(1)))
        };
        let put = request(Update::Put(Bytes::from_static(b"value")));
        let mut delete = request(Update::Delete);
        delete.session.dots = node.write(&put).await.unwrap().dots;
        delete.session.awaited.dots = delete.session.dots.clone();
        delete.sent_at = Some(put.timestamp.saturating_sub(Duration::from_millis(100)));
        assert_eq!(node.write(&delete).await.unwrap().state.live().len(), 0);
    });
}

async fn put(node: &EventualNode, number: u64) {
    let update = Update::Put(Bytes::from_static(b"value"));
    let rung = rung(Copies::One, Duration::from_secs(1));
    let request = write_request(SIBLINGS, key(number), update, rung);
    node.write(&request).await.unwrap();
}

/// A coordinator buffers its WAL entries. A peer's write must not overtake them, and they must be written
/// although the request that began the batch is cancelled.
#[test]
fn buffered_writes_survive_a_power_cut() {
    run(1, quiet(), |world: SharedWorld| async move {
        let node = node_with_tree(&world, 0).await;
        let others: Vec<_> = world.all().skip(1).map(|at| world.id(at)).collect();
        world.network.partition(&[world.id(0)], &others);
        assert!(put(&node, 0).now_or_never().is_none());
        let stored = call(&node, store(1, vec![delta(1, Some("peer"))], false)).await;
        assert!(matches!(stored, Response::StoresTaken(_)), "{stored:?}");
        assert!(put(&node, 2).now_or_never().is_none());
        join_all((3..300).map(|number| put(&node, number))).await;
        world.cut_power(0);
        world.restart(0).await;
        let node = world.node(0).unwrap();
        for number in 0..300 {
            let found = read(&node, SIBLINGS, key(number), Copies::One).await;
            assert_eq!(found.unwrap().state.live().len(), 1, "key {number}");
        }
    });
}

/// A busy range was compared in every round. It must be compared less often, but still be repaired.
#[test]
fn a_busy_range_is_repaired_at_longer_intervals() {
    let mut settings = quiet();
    settings.options.repair = true;
    settings.options.repair_interval = Duration::from_secs(1);
    run(1, settings, |world: SharedWorld| async move {
        for at in 0..PRIMARIES {
            node_with_tree(&world, at).await;
        }
        let node = world.node(0).unwrap();
        let mut repair_bytes = Vec::new();
        for burst in 0..20 {
            let pause = tokio::time::sleep(Duration::from_millis(500));
            join_all((0..1_000).map(|at| put(&node, burst * 1_000 + at))).await;
            pause.await;
            repair_bytes.push(node.background_work().repair_bytes);
        }
        // The first rounds cannot know that the range is busy.
        let changes = repair_bytes[5..].windows(2).filter(|it| it[0] != it[1]);
        assert!((1..=3).contains(&changes.count()), "{repair_bytes:?}");
    });
}

/// Fixed timeouts of 1 to 10 s failed requests that had time left, although every node was reachable.
#[test]
fn requests_wait_for_slow_primaries_until_their_deadline() {
    const TIMEOUT: Duration = Duration::from_secs(60);
    let outcome = run(1, quiet(), |world: SharedWorld| async move {
        let node = node_with_tree(&world, 0).await;
        while !node.measurements(SIBLINGS).unwrap().iter().all(|it| it.reachable) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        world.network.set_latency(Duration::from_secs(6));
        let (range, copies) = (SIBLINGS, Copies::Quorum);
        let strict = WriteRung { strict: true, ..rung(copies, TIMEOUT) };
        let put = write_request(range, key(1), Update::Put("value".into()), strict);
        assert_eq!(node.write(&put).await.unwrap().fallback, None);

        let (wanted, deadline) = (Default::default, tokio::time::Instant::now() + TIMEOUT);
        let get =
            ReadRequest { range, key: key(1), copies, strict: true, wanted: wanted(), deadline };
        assert_eq!(node.read(get).await.unwrap().state.live().len(), 1);

        let (start, end, wanted) = (Bytes::new(), Bytes::new(), wanted());
        let (reverse, rows_max, bytes_max) = (false, 10, 1 << 20);
        let scan = ScanRequest {
            range,
            start,
            end,
            reverse,
            rows_max,
            bytes_max,
            copies,
            wanted,
            deadline,
        };
        assert_eq!(node.scan(scan).await.unwrap().rows.len(), 1);
    });
    assert_eq!(outcome.violations, Vec::<String>::new());
}
