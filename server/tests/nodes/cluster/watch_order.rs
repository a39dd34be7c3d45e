//! Watches of several ranges: revision order, whole transactions, and nodes that are cut off.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1;
use tokio::time::{Instant, sleep};

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, split};
use crate::cluster::watches::{Watcher, start_watch, watch};
use crate::cluster::world::{TIMEOUT, TestCluster, with_cluster};
use crate::requests::{hashed, op_put, strong, txn};

/// A revision and a key.
type Change = (u64, String);

/// With the default progress interval, idle ranges close no revision unless the merge asks them to.
fn watch_from(from_revision: u64) -> v1::WatchRequest {
    v1::WatchRequest { from_revision, progress_interval_ms: 0, ..watch(KEYSPACE, "") }
}

async fn create_two_ranges(world: &TestCluster) {
    world.create(KEYSPACE, strong("ordered")).await;
    split(world, KEYSPACE, "m").await;
    await_settled(world).await;
}

/// Writes the keys in one transaction.
async fn write(world: &TestCluster, keys: &[&str], value: &str) -> Vec<Change> {
    let puts = keys.iter().map(|key| op_put(key, value));
    let request = txn(KEYSPACE, puts.collect());
    let revision = world.call(0, request).await.receipt.unwrap().revision;
    keys.iter().map(|key| (revision, key.to_string())).collect()
}

/// The changes of the next message that has any.
async fn next_changes(watcher: &mut Watcher) -> Vec<Change> {
    let deadline = Instant::now() + TIMEOUT;
    while watcher.events.is_empty() {
        assert!(Instant::now() < deadline, "no event arrived");
        watcher.receive().await;
    }
    let entries = watcher.events.drain(..).filter_map(|event| event.entry);
    entries.map(|it| (it.revision, String::from_utf8_lossy(&it.key).into_owned())).collect()
}

/// Reads up to the key `end`, and checks that no revision is divided between messages.
async fn changes_until_end(mut watcher: Watcher) -> Vec<Change> {
    let mut all: Vec<Change> = Vec::new();
    while all.last().is_none_or(|(_, key)| key != "end") {
        let changes = next_changes(&mut watcher).await;
        let last = all.last();
        assert!(last.is_none_or(|last| last.0 < changes[0].0), "{changes:?} after {last:?}");
        all.extend(changes);
    }
    all
}

#[test]
fn resuming_after_the_last_revision_misses_nothing() {
    with_cluster(661, |world| async move {
        create_two_ranges(&world).await;
        // Pages end within transactions.
        let value = "v".repeat(30 << 10);
        let mut written = Vec::new();
        for _ in 0..6 {
            // Concurrent writes to different ranges may get the same revision.
            let (left, right) =
                tokio::join!(write(&world, &["a"], &value), write(&world, &["z"], &value));
            written.extend([left, right].concat());
            written.extend(write(&world, &["b", "c", "x", "y"], &value).await);
        }
        written.sort();
        let (mut received, mut from) = (Vec::new(), written[0].0);
        while received.last() != written.last() {
            let mut watcher = start_watch(&world, received.len() % 4, watch_from(from)).await;
            received.extend(next_changes(&mut watcher).await);
            from = received[received.len() - 1].0 + 1;
        }
        assert_eq!(received, written);
    });
}

#[test]
fn order_and_transactions_survive_splits_and_merges() {
    with_cluster(662, |world| async move {
        create_two_ranges(&world).await;
        let live = join_all((0..4).map(|node| start_watch(&world, node, watch_from(0)))).await;
        let unread = start_watch(&world, 2, watch_from(0)).await;
        let is_done = std::cell::Cell::new(false);
        let reshape = async {
            split(&world, KEYSPACE, "t").await;
            for at in ["m", "t"] {
                await_settled(&world).await;
                merge(&world, at).await;
            }
            await_settled(&world).await;
            split(&world, KEYSPACE, "f").await;
            is_done.set(true);
        };
        let writes = async {
            let mut written = Vec::new();
            while !is_done.get() {
                for keys in [&["z"][..], &["a"], &["b", "p", "y"]] {
                    written.extend(write(&world, keys, "v").await);
                }
                sleep(Duration::from_millis(20)).await;
            }
            written.extend(write(&world, &["end"], "v").await);
            written.sort();
            written
        };
        let reads = join_all(live.into_iter().map(changes_until_end));
        let ((), written, mut received) = tokio::join!(reshape, writes, reads);
        received.push(changes_until_end(unread).await);
        for (watcher, changes) in received.iter().enumerate() {
            assert_eq!(*changes, written, "watcher {watcher}");
        }
    });
}

#[test]
fn a_watch_never_starts_within_a_transaction() {
    with_cluster(663, |world| async move {
        create_two_ranges(&world).await;
        let writes = async {
            loop {
                write(&world, &["a", "z"], "v").await;
            }
        };
        let watches = async {
            for turn in 0..40 {
                sleep(Duration::from_millis(turn as u64 % 7)).await;
                let mut watcher = start_watch(&world, turn % 4, watch_from(0)).await;
                let changes = next_changes(&mut watcher).await;
                assert_eq!(changes.len() % 2, 0, "{changes:?}");
            }
        };
        tokio::select! {
            () = writes => {}
            () = watches => {}
        }
    });
}

#[test]
fn an_oversized_transaction_arrives_in_resumable_parts() {
    with_cluster(664, |world| async move {
        create_two_ranges(&world).await;
        let keys = ["a", "b", "c", "d", "x", "y", "z"];
        let mut written = write(&world, &keys, &"v".repeat(600 << 10)).await;
        written.extend(write(&world, &["end"], "v").await);
        let (mut request, mut received) = (watch_from(written[0].0), Vec::new());
        while received.len() < written.len() {
            let mut watcher = start_watch(&world, received.len() % 4, request.clone()).await;
            let changes = next_changes(&mut watcher).await;
            assert!(changes.len() <= 3, "{changes:?}");
            received.extend(changes);
            request = watcher.resumed(&request);
        }
        assert_eq!(received, written);
    });
}

#[test]
fn idle_ranges_delay_events_briefly_and_close_once_for_all_watches() {
    with_cluster(665, |world| async move {
        world.create(KEYSPACE, hashed(8)).await;
        let opening = (0..40).map(|number| start_watch(&world, number % 4, watch_from(0)));
        let mut watchers = join_all(opening).await;
        // The ranges quiesce.
        sleep(Duration::from_secs(7)).await;
        let closing_entries = || {
            let groups = world.nodes.iter().flat_map(|node| node.groups());
            groups.map(|it| it.applied().closing_entries).max().unwrap()
        };
        let before = closing_entries();
        let written = write(&world, &["a"], "v").await;
        let acknowledged = Instant::now();
        for changes in join_all(watchers.iter_mut().map(next_changes)).await {
            assert_eq!(changes, written);
        }
        let (delay, entries) = (acknowledged.elapsed(), closing_entries() - before);
        assert!(delay < Duration::from_millis(100), "{delay:?}");
        assert!(entries <= 6, "{entries} entries for one event");
    });
}

#[test]
fn only_a_per_range_watch_continues_while_one_range_has_no_majority() {
    with_cluster(666, |world| async move {
        world.create(KEYSPACE, hashed(8)).await;
        // Nodes 1 and 2 keep the ranges that both have a replica of, and lose the others.
        let is_kept = |key: &String| {
            let (replicas, _) = world.replicas(KEYSPACE, key);
            replicas.contains(&0) && replicas.contains(&1)
        };
        let keys = (0..100).map(|number| number.to_string());
        let (kept, lost): (Vec<_>, Vec<_>) = keys.partition(is_kept);
        assert!(!kept.is_empty() && !lost.is_empty());
        let mut ordered = start_watch(&world, 0, watch_from(0)).await;
        let request = v1::WatchRequest { per_range: true, ..watch_from(0) };
        let mut per_range = start_watch(&world, 0, request).await;
        world.partition(&[0, 1], &[2, 3]);
        let timeout = Duration::from_secs(10);
        let errors = tokio::join!(ordered.error_within(timeout), per_range.error_within(timeout));
        assert!(matches!(errors, (Some(_), None)), "{errors:?}");
        let written = write(&world, &[&kept[0]], "v").await;
        assert_eq!(next_changes(&mut per_range).await, written);
    });
}

/// The nodes are the leader of a quiesced range, its followers, and one without a replica.
#[test]
fn every_watch_at_an_isolated_node_ends_within_ten_seconds() {
    with_cluster(667, |world| async move {
        world.create(KEYSPACE, v1::KeyspaceOptions::default()).await;
        write(&world, &["a"], "v").await;
        let mut watchers = Vec::new();
        for node in 0..4 {
            for (per_range, tentative) in [(false, false), (true, false), (false, true)] {
                let request = v1::WatchRequest { per_range, tentative, ..watch_from(0) };
                watchers.push(start_watch(&world, node, request).await);
            }
        }
        for expected in [None, Some(tonic::Code::Unavailable)] {
            let errors = watchers.iter_mut().map(|it| it.error_within(Duration::from_secs(10)));
            for (watcher, error) in join_all(errors).await.into_iter().enumerate() {
                assert_eq!(error.map(|it| it.code()), expected, "watcher {watcher}");
            }
            (0..4).for_each(|node| world.isolate(node));
        }
    });
}
