//! Range splits in `eventual` keyspaces: every node copies its own replica, and requests continue meanwhile.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_proto::v1;
use quorate_types::Splitting;
use quorate_types::limits::RANGE_ANCESTORS_MAX;
use quorate_types::planted::Bug;
use tokio::time::{Instant, sleep};

use crate::cluster::mixed_splits::put_eventual;
use crate::cluster::splits::{KEYSPACE, await_settled, ranges, split};
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::watches::{start_watch, watch};
use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::{Call, Leveled, NEW_SESSION, ONE, delete, get, in_mode, put, scan, text};
use crate::tasks::retry;

type Contents = BTreeMap<String, String>;

async fn create(world: &TestCluster, mode: &str, splitting: Splitting) {
    world.create_splitting(KEYSPACE, in_mode(mode), &splitting.to_string()).await;
}

/// Puts a value, or deletes the key if there is none.
async fn write(world: &TestCluster, node: usize, key: &str, value: Option<&str>, at: &str) {
    let request = match value {
        Some(value) => put(KEYSPACE, key, value).at(at).untyped(),
        None => delete(KEYSPACE, key).at(at).untyped(),
    };
    world.call(node, request).await;
}

async fn contents(world: &TestCluster, node: usize) -> Option<Contents> {
    let mut request = scan(KEYSPACE, "").at(ONE);
    let mut found = Contents::new();
    loop {
        let page = world.request(node, request.clone()).await.ok()?;
        for row in page.entries {
            assert_eq!(row.siblings, 0, "{row:?}");
            found.insert(text(&row.key), text(&row.value));
        }
        if page.next_page_token.is_empty() {
            return Some(found);
        }
        request.page_token = page.next_page_token;
    }
}

async fn await_contents(world: &TestCluster, expected: &Contents) {
    let until = deadline();
    for node in 0..world.nodes.len() {
        let compare = async || match contents(world, node).await {
            Some(found) if found == *expected => Ok(()),
            found => Err(format!("wrong records: {found:?}, not {expected:?}")),
        };
        retry(until, 100, compare).await.unwrap();
    }
}

#[test]
fn quorum_requests_continue_during_splits() {
    with_cluster(501, async |world| {
        create(&world, "eventual", Splitting::ByHand).await;
        let (world, stop) = (&world, &AtomicBool::new(false));
        let writers = (0..world.nodes.len()).map(|node| async move {
            let mut written = Contents::new();
            for turn in (0..).take_while(|turn| *turn < 300 || !stop.load(Ordering::Relaxed)) {
                let key = format!("{:03}/{node}", turn * 7 % 200);
                let value = (turn % 5 != 0).then(|| turn.to_string());
                // A sloppy quorum may count a stand-in for a primary that does not serve the range yet.
                write(world, node, &key, value.as_deref(), "eventual,strict").await;
                let read = get(KEYSPACE, &key).at("eventual");
                let found = world.call(node, read).await.entry.map(|entry| entry.value);
                assert_eq!(found, value.clone().map(Bytes::from), "{key}");
                written.remove(&key);
                written.extend(value.map(|value| (key, value)));
                sleep(Duration::from_millis(5)).await;
            }
            written
        });
        let splits = async {
            sleep(Duration::from_secs(1)).await;
            for at in ["100", "050", "150"] {
                split(world, KEYSPACE, at).await;
            }
            stop.store(true, Ordering::Relaxed);
        };
        let (written, ()) = tokio::join!(join_all(writers), splits);
        await_contents(world, &written.into_iter().flatten().collect()).await;
        await_settled(world).await;
    });
}

#[test]
fn quorum_scans_at_a_node_without_a_replica_continue_during_a_split() {
    for mode in ["eventual", "mixed"] {
        with_cluster(502, async |world| {
            create(&world, mode, Splitting::ByHand).await;
            world.await_filled(KEYSPACE).await;
            let stand_in = world.stand_in(KEYSPACE, "m");
            let scans = async {
                loop {
                    world.call(stand_in, scan(KEYSPACE, "").at("eventual:quorum")).await;
                    sleep(Duration::from_millis(1)).await;
                }
            };
            tokio::select! {
                () = scans => {}
                _ = split(&world, KEYSPACE, "m") => {}
            }
        });
    }
}

/// One primary accepts writes alone, while the others split the range at `cuts`.
fn isolate_during_splits(seed: u64, cuts: &[String]) {
    with_cluster(seed, async |world| {
        create(&world, "eventual", Splitting::ByHand).await;
        let first = ["a", "b", "y", "z"].map(|key| (key.to_owned(), "first".to_owned()));
        for (key, value) in &first {
            write(&world, 0, key, Some(value), "eventual").await;
        }
        await_contents(&world, &first.into()).await;
        let (parent, primaries) = (ranges(&world, 0)[0], world.replicas(KEYSPACE, "a").0);
        let isolated = primaries.into_iter().find(|node| *node > 1).unwrap();
        world.isolate(isolated);
        let second = Some("second");
        for (key, value) in [("a", None), ("b", second), ("y", None), ("z", second)] {
            write(&world, isolated, key, value, "eventual:one").await;
        }
        for cut in cuts {
            split(&world, KEYSPACE, cut).await;
        }
        write(&world, 1, "x", Some("other"), "eventual").await;
        world.network.heal();
        let expected = [("b", "second"), ("x", "other"), ("z", "second")];
        let expected = expected.map(|(key, value)| (key.to_owned(), value.to_owned()));
        await_contents(&world, &expected.into()).await;
        let has_parent = || (world.eventual_stores.iter()).any(|it| it.has_replica(parent));
        eventually("the parent is removed", || !has_parent()).await;
    });
}

#[test]
fn writes_on_an_isolated_node_survive_splits() {
    let cuts = ["m", "c", "p"].map(str::to_owned);
    (502..505).for_each(|seed| isolate_during_splits(seed, &cuts));
}

#[test]
fn writes_on_an_isolated_node_outlive_the_recorded_lineage() {
    let cuts = (0..=RANGE_ANCESTORS_MAX).map(|index| format!("m{index:02}"));
    isolate_during_splits(505, &Vec::from_iter(cuts));
}

#[test]
fn detects_successors_losing_records() {
    let isolate = |seed| isolate_during_splits(seed, &["m".to_owned()]);
    assert_bug_detected(Bug::SuccessorsWithoutRows, "wrong records", 1, isolate);
}

/// The session's write goes to the left range. The right range must learn its dot too.
fn read_after_a_hinted_write(mode: &str) {
    with_cluster(506, async |world| {
        create(&world, mode, Splitting::ByHand).await;
        let stand_in = world.stand_in(KEYSPACE, "a");
        assert_ne!(stand_in, 1, "this node requests the split");
        world.isolate(stand_in);
        sleep(Duration::from_secs(5)).await;
        let token = put_eventual(&world, stand_in, ("a", "hinted"), &NEW_SESSION).await;
        split(&world, KEYSPACE, "m").await;
        world.network.heal();
        await_settled(&world).await;
        for (key, is_found) in [("a", true), ("z", false)] {
            let request = get(KEYSPACE, key).at("session").in_session(&token);
            let read = async || world.request(1, request.clone()).await;
            retry(deadline(), 100, read).await.expect(key);
            assert_eq!(world.call(1, request).await.found, is_found);
        }
    });
}

#[test]
fn a_session_with_a_hinted_write_reads_both_successors() {
    read_after_a_hinted_write("eventual");
}

#[test]
fn a_session_with_a_hinted_write_reads_both_mixed_successors() {
    read_after_a_hinted_write("mixed");
}

#[test]
fn a_watch_reports_each_write_once_across_splits() {
    with_cluster(507, async |world| {
        create(&world, "eventual", Splitting::ByHand).await;
        let request = v1::WatchRequest { tentative: true, ..watch(KEYSPACE, "") };
        let mut watchers = Vec::new();
        for node in 0..world.nodes.len() {
            watchers.push(start_watch(&world, node, request.clone()).await);
        }
        let stop = AtomicBool::new(false);
        let writes = async {
            let mut keys = Vec::new();
            while !stop.load(Ordering::Relaxed) {
                let key = format!("{}/{}", keys.len() % 10, keys.len());
                write(&world, 0, &key, Some("v"), "eventual").await;
                keys.push(Bytes::from(key));
                sleep(Duration::from_millis(5)).await;
            }
            keys
        };
        let splits = async {
            split(&world, KEYSPACE, "5").await;
            split(&world, KEYSPACE, "7").await;
            stop.store(true, Ordering::Relaxed);
        };
        // The last watcher is not read meanwhile.
        let stalled = watchers.pop().unwrap();
        let reads = join_all(watchers.iter_mut().map(|watcher| async {
            while !stop.load(Ordering::Relaxed) {
                watcher.receive().await;
            }
        }));
        let (mut written, (), _) = tokio::join!(writes, splits, reads);
        written.sort();
        for mut watcher in watchers.into_iter().chain([stalled]) {
            let until = deadline();
            while watcher.events.len() < written.len() && Instant::now() < until {
                watcher.receive().await;
            }
            let events = watcher.events.into_iter();
            let mut keys = Vec::from_iter(events.map(|event| event.entry.unwrap().key));
            keys.sort();
            assert_eq!(keys, written);
            assert!(watcher.positions.is_empty());
        }
    });
}

#[test]
fn large_ranges_split_automatically() {
    with_cluster(508, async |world| {
        create(&world, "eventual", Splitting::Auto).await;
        let rows = (0..200).map(|key| (format!("{key:03}"), "v".repeat(1_000)));
        let rows: Contents = rows.collect();
        for (key, value) in &rows {
            write(&world, 0, key, Some(value), "eventual").await;
        }
        eventually("the first split", || ranges(&world, 0).len() >= 2).await;
        eventually("the halves have split", || ranges(&world, 0).len() >= 4).await;
        await_contents(&world, &rows).await;
    });
}
