//! Minimal reproductions of bugs that the randomized fault tests found.

use std::cell::RefCell;
use std::time::Duration;

use quorate_eventual::EventualOptions;
use quorate_simulate::node_id;
use quorate_types::planted::Bug;

use crate::mixed::convergence::EMPTY_WITHIN;
use crate::mixed::requests::{Outcome, WriteContext};
use crate::mixed::run::{assert_no_violations, run};
use crate::mixed::world::{Settings, SharedCluster};
use crate::requests::{LINEARIZABLE, ONE};

const KEY: &str = "key-0";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A step that seeded a new row from committed state and left it unchanged wrote the row without updating
/// the hash tree or the overlay. The row was never absorbed, and its removal made the tree's count
/// underflow, which stopped the node's background work.
#[test]
fn a_new_unchanged_overlay_row_is_counted() {
    assert_no_violations(1, Settings::default(), |world: SharedCluster| async move {
        let at = world.primaries()[0];
        let write_context = WriteContext::default();
        let put = world.put(at, KEY, "value", LINEARIZABLE, &write_context);
        put.await.unwrap();
        for primary in world.primaries() {
            world.read(primary, KEY, ONE).await.unwrap();
        }
        world.eventually("trees are built", || world.overlay_rows().is_some()).await;
        // The delete has an empty context, so it removes nothing. A local level takes the Dynamo path.
        let write_context = WriteContext::empty();
        let delete = world.delete(at, KEY, ("eventual:local", REQUEST_TIMEOUT), 0, &write_context);
        delete.await.unwrap();
        let rows = world.overlay_rows().unwrap();
        if rows.iter().all(|(_, rows)| *rows == 0) {
            world.report_violation("no row is counted".to_owned());
        }
        world.await_overlays_empty(EMPTY_WITHIN).await;
        for primary in world.primaries() {
            assert_eq!(world.read(primary, KEY, ONE).await.unwrap().texts(), ["value"]);
        }
    });
}

/// When its connection to a put's coordinator broke, a gateway tried the next one, or coordinated itself.
/// If that attempt reached too few primaries, its error was returned: the put was reported as having no
/// effect, although all primaries had it.
#[test]
fn a_put_whose_first_coordinator_is_lost_is_not_reported_as_failed() {
    assert_no_violations(3, Settings::default(), |world| async move {
        let primaries = world.primaries();
        let outside = world.stand_in();
        // From all nodes, so that none relays the response.
        for other in world.all().filter(|at| *at != outside) {
            world.network.block(node_id(other), node_id(outside));
        }
        let level = "eventual:all,strict";
        // No request ID: with one, the gateway would not retry.
        let write_context = WriteContext::empty();
        let put = world.put_within(
            outside,
            KEY,
            "value",
            (level, Duration::from_secs(10)),
            &write_context,
        );
        let breaking = async {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let result = world.read(primaries[0], KEY, ONE).await.unwrap();
            assert_eq!(result.texts(), ["value"]);
            // With no primary left, the gateway's own attempt is refused, whichever it had chosen first.
            for primary in &primaries {
                world.kill(*primary);
            }
            world.network.heal();
            tokio::time::sleep(Duration::from_secs(3)).await;
            // Requests sent to the killed nodes are lost too.
            for _ in 0..primaries.len() {
                for primary in &primaries {
                    let (of, to) = (node_id(outside), node_id(*primary));
                    world.network.break_connections(of, to);
                }
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        };
        let (put, ()) = tokio::join!(put, breaking);
        match put {
            Outcome::Unknown(reason) => assert!(reason.contains("did not respond"), "{reason}"),
            Outcome::Refused(reason) => panic!("applied, but reported as failed: {reason}"),
            Outcome::Done(_) => panic!("the response was not lost"),
        }
    });
}

/// When its connection to a put's coordinator broke, a gateway sent the put to the next one, which assigned
/// a new dot. No client had seen that dot, so the value reappeared as a sibling even if the first dot had
/// been replaced. A put with a request ID must be applied once or report an unknown outcome.
#[test]
fn a_put_with_a_request_id_has_one_dot_after_coordinator_loss() {
    for delay in 0..12 {
        assert_no_violations(delay, Settings::default(), |world| async move {
            let primaries = world.primaries();
            let outside = world.stand_in();
            let write_context =
                WriteContext { id: Some(world.request_id(7, 1)), ..WriteContext::empty() };
            let breaking = async {
                tokio::time::sleep(Duration::from_micros(200 * (delay + 1))).await;
                for primary in &primaries {
                    world.network.break_connections(node_id(outside), node_id(*primary));
                }
            };
            let put = world.put(outside, KEY, "value", ONE, &write_context);
            tokio::join!(put, breaking);
            tokio::time::sleep(REQUEST_TIMEOUT).await;
            for primary in primaries {
                let result = world.read(primary, KEY, ONE).await.unwrap();
                if result.values.len() > 1 {
                    world.report_violation(format!("one put has {} dots", result.values.len()));
                }
            }
        });
    }
}

const KEYS: u64 = 50;
const WRITE_EVERY: Duration = Duration::from_millis(100);

fn clock_wait_settings() -> Settings {
    // Avoid snapshots, which would take longer than the clock merge waits.
    let mut settings =
        Settings { purge_entries: 100_000, memory_bytes: 64 << 10, ..Settings::default() };
    // Timely hinted handoff would hide the bug, and so would writes that need no row.
    settings.eventual.hinted_handoff = false;
    settings.eventual.log_first = false;
    settings
}

/// A primary that could reach only one other primary ran repair with it, and waited for the log before
/// merging its clock. A row created meanwhile was seeded from the old committed state. Combined with the
/// merged clock, it erased newly absorbed values in all stores.
#[test]
#[ignore = "extended"]
fn a_row_created_during_a_clock_merge_erases_nothing() {
    // Repair waits for two seconds out of every few, so one of these heals falls within a wait.
    for heal in (10..KEYS).step_by(4) {
        assert_no_violations(heal, clock_wait_settings(), |world| run_clock_wait(world, heal));
    }
}

/// Negative control: the scenario above detects a bug in the merge of clocks.
fn assert_clock_wait_detects(bug: Bug) {
    let found = (10..KEYS).step_by(4).any(|heal| {
        let settings = Settings { planted: bug.into(), ..clock_wait_settings() };
        let result = run(heal, settings, |world| run_clock_wait(world, heal));
        result.violations.iter().any(|it| it.contains("is in the context but not returned"))
    });
    assert!(found, "no run detected {bug:?}");
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_clock_merge_over_outdated_rows() {
    assert_clock_wait_detects(Bug::MergeClockWithStaleRows);
}

#[test]
#[ignore = "extended: searches for a planted bug"]
fn detects_clock_merge_ahead_of_the_log() {
    assert_clock_wait_detects(Bug::ClockWithoutLog);
}

/// Heals the partition after `heal` writes.
async fn run_clock_wait(world: SharedCluster, heal: u64) {
    let (leader, [link, isolated]) = world.followers().await;
    let key = |number: u64| format!("key-{number}");
    let keys: Vec<String> = (0..KEYS).map(key).collect();
    world.partition(&[isolated], &[leader]);
    let write_context = WriteContext::empty();
    // No put replaces a value, so a read must return every one that its context covers.
    let written = RefCell::new(Vec::new());
    let put = async |at: usize, key: &str, value: &str| {
        let stored = world.must_put(at, key, value, ONE, &write_context).await;
        written.borrow_mut().push((key.to_owned(), stored.dot));
    };
    for key in &keys {
        put(leader, key, &format!("old {key}")).await;
    }
    let has_rows = |at: usize| {
        let rows = world.overlay_rows().unwrap_or_default();
        rows.into_iter().any(|(node, rows)| node == at && rows > 0)
    };
    world
        .eventually("the connected nodes' overlays are empty", || {
            world.overlay_rows().is_some() && !has_rows(leader) && !has_rows(link)
        })
        .await;
    put(isolated, "lingering", "value").await;
    for (number, key) in keys.iter().enumerate() {
        put(link, key, &format!("new {key}")).await;
        tokio::time::sleep(WRITE_EVERY).await;
        for key in &keys {
            let result = world.read(isolated, key, ONE).await.unwrap();
            let context = world.decode_context(key, &result.context);
            for (_, dot) in written.borrow().iter().filter(|(of, _)| of == key) {
                if context.contains(*dot) && !result.values.contains_key(dot) {
                    world.report_violation(format!(
                        "{key}: {dot} is in the context but not returned"
                    ));
                }
            }
        }
        if number as u64 == heal {
            world.network.heal();
        }
    }
}

/// A follower's rows remain until the log has its clock. The leader merges that clock after a repair during
/// which none of its own rows were removed. Under steady writes, a long repair never ended that way.
#[test]
fn a_large_follower_overlay_drains_during_leader_writes() {
    const ROWS: u64 = 200;
    let defaults = Settings::default();
    let eventual = EventualOptions {
        hinted_handoff: false,
        background_bytes_per_second: 128 << 10,
        ..EventualOptions::default()
    };
    let settings = Settings { eventual, memory_bytes: 8 << 20, purge_entries: 100_000, ..defaults };
    assert_no_violations(1, settings, |world| async move {
        let (leader, [follower, _]) = world.followers().await;
        let (write_context, value) = (WriteContext::default(), "v".repeat(2_000));
        world.isolate(follower);
        // This put and delete leave a trace only in the clock.
        world.must_put(follower, "gone", "v", ONE, &write_context).await;
        world.delete(follower, "gone", (ONE, REQUEST_TIMEOUT), 0, &write_context).await.unwrap();
        for number in 0..ROWS {
            let key = format!("far-{number}");
            world.must_put(follower, &key, &value, ONE, &write_context).await;
        }
        tokio::time::sleep(Duration::from_secs(10)).await;
        world.network.heal();
        let writes = async {
            for number in 0.. {
                let key = format!("near-{}", number % 20);
                world.put(leader, &key, "v", ONE, &write_context).await;
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let is_few = |rows: Vec<(usize, u64)>| rows.iter().all(|(_, rows)| *rows < ROWS / 2);
        tokio::select! {
            () = writes => {}
            () = world.eventually("rows drain", || world.overlay_rows().is_some_and(is_few)) => {}
        }
    });
}
