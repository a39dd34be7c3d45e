//! Range splits and merges while clients write, watch and read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_gateway::WatchService;
use quorate_proto::internal::envelope::Body;
use quorate_proto::v1::outcome_response::State;
use quorate_proto::v1::watch_server::Watch;
use quorate_proto::v1::{self, pipeline_response::Response};
use quorate_server::admin::Administer;
use quorate_simulate::EPOCH;
use quorate_types::planted::Bug;
use quorate_types::{ClientId, RangeId, RequestHandle, RequestId};
use tokio::time::Instant;

use crate::cluster::merges::merge;
use crate::cluster::transactions::assert_bug_detected;
use crate::cluster::watches::{start_watch, watch};
use crate::cluster::world::{TestCluster, deadline, eventually, with_cluster};
use crate::requests::{
    Call, Leveled, Retryable, batch, delete, get, lease_grant, new_keyspace, op_put, put,
    request_id, scan, strong, text,
};
use crate::tasks::{Workers, holds_by};

const LEASE: u64 = u64::from_be_bytes(*b"leaseabc");
pub const KEYSPACE: &str = "splitting";

/// Splits a range at a key, polling until it is done.
pub async fn split(world: &TestCluster, keyspace: &str, at: &str) -> Vec<u64> {
    let until = deadline();
    loop {
        let step = match world.request_split(1, keyspace, at).await {
            Ok(response) if response.done => return response.ranges,
            Ok(response) => response.step,
            Err(refused) => refused.to_string(),
        };
        let is_moving = step.contains("is moving") || step.contains("handing off");
        let is_in_progress =
            is_moving || step.contains("closing range") || step.contains("a leader");
        assert!(is_in_progress && Instant::now() < until, "{step}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_split_at_high_latency_blocks_writes_for_a_few_round_trips() {
    const ONE_WAY: Duration = Duration::from_millis(40);
    with_cluster(3, async |world| {
        world.create(KEYSPACE, strong("ordered")).await;
        world.network.set_base_latency(ONE_WAY);
        // Let the nodes measure round-trip times.
        tokio::time::sleep(Duration::from_secs(5)).await;
        let mut longest = Duration::ZERO;
        let writes = async {
            loop {
                let started = Instant::now();
                world.call(0, put(KEYSPACE, "z", "v")).await;
                longest = longest.max(started.elapsed());
            }
        };
        tokio::select! {
            () = writes => {}
            _ = split(&world, KEYSPACE, "m") => {}
        }
        assert!(longest > ONE_WAY * 2 && longest < ONE_WAY * 24, "{longest:?}");
    });
}

pub fn ranges(world: &TestCluster, node: usize) -> Vec<RangeId> {
    let catalog = world.nodes[node].catalog();
    let ranges = &catalog.keyspace(KEYSPACE).unwrap().ranges;
    ranges.iter().map(|range| range.id).collect()
}

/// Waits until every node has exactly the replicas that the catalog assigns to it.
pub async fn await_settled(world: &TestCluster) {
    eventually("the replicas match the catalog", || {
        let is_right = |(at, node): (usize, &quorate_raft::RaftNode)| {
            let catalog = node.catalog();
            let keyspace = catalog.keyspace(KEYSPACE).unwrap();
            let held = keyspace.ranges.iter();
            let held = held.filter(|range| range.replicas.contains(&node.node_id()));
            let mut held: Vec<RangeId> = held.map(|range| range.id).collect();
            held.sort_unstable();
            let others: Vec<RangeId> =
                catalog.keyspace("default").unwrap().ranges.iter().map(|r| r.id).collect();
            let mut open: Vec<RangeId> =
                node.groups().iter().map(|group| group.range_id()).collect();
            open.retain(|range| *range != RangeId::META && !others.contains(range));
            keyspace.inactive_ranges.is_empty()
                && open == held
                && ranges(world, 0) == ranges(world, at)
        };
        world.nodes.iter().enumerate().all(is_right)
    })
    .await;
}

#[test]
fn splits_and_merges_are_transparent_to_clients() {
    with_cluster(51, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        for key in 0..60 {
            world.put(key % 4, KEYSPACE, &format!("{:02}", key), "first").await;
        }
        let mut watcher = start_watch(&world, 3, watch(KEYSPACE, "")).await;
        let world = Arc::new(world);
        let writers = Workers::spawn(&world, 0..4, |world, node, stop| async move {
            let (mut written, mut slowest) = (BTreeMap::new(), Duration::ZERO);
            for turn in 0.. {
                if stop.is_set() {
                    break;
                }
                let key = format!("{:02}", (turn * 7 + node * 13) % 60);
                let key = format!("{key}/{node}");
                let started = Instant::now();
                let response = world.put(node, KEYSPACE, &key, &turn.to_string()).await;
                slowest = slowest.max(started.elapsed());
                let seen = world.value(3 - node, KEYSPACE, &key).await;
                assert_eq!(seen, Some(turn.to_string()), "{key}");
                written.insert(key, (turn, response.revision));
            }
            (written, slowest)
        });
        let first = ranges(&world, 0);
        for at in ["30", "15", "45"] {
            let halves = split(&world, KEYSPACE, at).await;
            assert!(halves.iter().all(|half| !first.contains(&RangeId(*half))));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert_eq!(ranges(&world, 0).len(), 4);
        for at in ["15", "45", "30"] {
            let before = ranges(&world, 0);
            let successor = merge(&world, at).await;
            assert!(!before.contains(&RangeId(successor)));
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        let mut written = BTreeMap::new();
        for (keys, slowest) in writers.finish().await {
            println!("slowest put: {slowest:?}");
            assert!(slowest < Duration::from_millis(1500), "{slowest:?}");
            written.extend(keys);
        }
        assert!(written.len() > 100, "{} keys", written.len());
        assert_eq!(ranges(&world, 0).len(), 1);
        await_settled(&world).await;
        for (index, (key, (turn, revision))) in written.iter().enumerate() {
            let response = world.call(index % 4, get(KEYSPACE, key)).await;
            let entry = response.entry.unwrap();
            assert_eq!((entry.value, entry.revision), (turn.to_string().into(), *revision));
        }
        for key in 0..60 {
            let value = world.value(key % 4, KEYSPACE, &format!("{key:02}")).await;
            assert_eq!(value.as_deref(), Some("first"));
        }
        // The watch delivered each write once, in order per key.
        let last = written.values().map(|(_, revision)| *revision).max().unwrap();
        watcher.events_until(last).await;
        let mut delivered: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for event in &watcher.events {
            let entry = event.entry.as_ref().unwrap();
            let key = text(&entry.key);
            delivered.entry(key).or_default().push(entry.revision);
        }
        for (key, revisions) in &delivered {
            assert!(revisions.is_sorted_by(|one, next| one < next), "{key}: {revisions:?}");
            assert_eq!(revisions.last(), Some(&written[key].1), "{key}");
        }
        assert_eq!(delivered.len(), written.len());
        let mut request = scan(KEYSPACE, "");
        request.limit = 200;
        let scanned = world.call(2, request).await;
        assert_eq!(scanned.entries.len(), (written.len() + 60).min(200));
    });
}

#[test]
fn a_request_routed_before_a_split_reaches_the_successors() {
    with_cluster(52, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        world.put(0, KEYSPACE, "10", "first").await;
        let isolated = world.stand_in(KEYSPACE, "10");
        assert_ne!(isolated, 1, "`split` uses this node");
        world.isolate(isolated);
        let successors = split(&world, KEYSPACE, "15").await;
        assert_eq!(ranges(&world, isolated).len(), 1);
        // The node learns of the split while its requests are in flight.
        let requests = [get(KEYSPACE, "10").untyped(), put(KEYSPACE, "20", "second").untyped()];
        let world = Arc::new(world);
        let tasks = requests.map(|request| {
            let world = world.clone();
            tokio::spawn(async move { world.request(isolated, request).await })
        });
        tokio::time::sleep(Duration::from_millis(1)).await;
        world.network.heal();
        for pending in tasks {
            let response = pending.await.unwrap().unwrap();
            assert!(matches!(response, Response::Get(_) | Response::Put(_)));
        }
        let successors: Vec<RangeId> = successors.into_iter().map(RangeId).collect();
        assert_eq!(ranges(&world, isolated), successors);
    });
}

/// A put with a client-assigned request ID.
pub fn put_with_id(key: &str, sequence: u64) -> v1::PutRequest {
    put(KEYSPACE, key, "once").with_id(request_id(99, sequence, EPOCH))
}

/// Checks that a put's outcome is still known, even through a handle for a range that no longer exists.
pub async fn assert_outcome_known(
    world: &TestCluster,
    (key, sequence): (&str, u64),
    range: RangeId,
) {
    let again = world.call(2, put_with_id(key, sequence)).await;
    assert!(again.receipt.unwrap().replayed, "applied twice: {key}");
    let request = RequestId { client: ClientId(99), sequence };
    let handle = RequestHandle { range, request };
    let pending = v1::OutcomeRequest { handle: handle.to_string() };
    let delivered = world.call(3, pending).await;
    assert_eq!(delivered.state(), State::Applied, "wrong outcome: {key}");
}

/// Attaches the first and the last key to one lease, which is never renewed.
pub async fn lease_two_keys(world: &TestCluster) {
    world.call(0, lease_grant(KEYSPACE, LEASE, 20_000)).await;
    for key in ["a", "z"] {
        let mut leased = put(KEYSPACE, key, "leased");
        leased.lease = LEASE;
        world.call(1, leased).await;
    }
}

/// Waits until the lease's keys are deleted in all ranges.
pub async fn await_lease_expiry(world: &TestCluster) {
    let until = deadline();
    for key in ["a", "z"] {
        let is_gone = async || world.value(3, KEYSPACE, key).await.is_none();
        let is_gone = holds_by(until, 100, is_gone).await;
        assert!(is_gone, "{key} has outlived its lease");
    }
}

#[test]
fn both_halves_inherit_the_state_of_their_parent() {
    check_state_after_split(52);
}

#[test]
fn detects_successors_losing_parent_state() {
    for (bug, symptom) in [
        (Bug::SuccessorsWithoutDedup, "applied twice"),
        (Bug::SuccessorsWithoutLeases, "no lease"),
        (Bug::SuccessorsWithoutRevisions, "revisions have gone back"),
        (Bug::SuccessorsWithoutHistory, "resumed watch"),
        (Bug::OutcomeOfFirstSuccessor, "wrong outcome"),
    ] {
        assert_bug_detected(bug, symptom, 1, |_| check_state_after_split(52));
    }
}

#[test]
fn detects_applying_entries_after_a_range_ends() {
    assert_bug_detected(Bug::ApplyAfterEnd, "lost batch write", 5, check_batches);
}

fn split_concurrently(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let start_split = async |node, key| world.request_split(node, KEYSPACE, key).await.unwrap();
        tokio::join!(start_split(2, "f"), start_split(3, "t"));
        eventually("both ranges are split", || ranges(&world, 0).len() == 4).await;
        await_settled(&world).await;
    });
}

#[test]
fn two_nodes_begin_splits_at_the_same_time() {
    split_concurrently(59);
    assert_bug_detected(Bug::BlindCatalog, "split produced no successor", 10, split_concurrently);
}

#[test]
fn splitting_an_idle_range_starts_no_election_in_it() {
    with_cluster(60, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        for key in ["b", "c", "d", "e"] {
            let range = world.range_of(KEYSPACE, key);
            let is_idle =
                || world.nodes.iter().filter_map(|it| it.group(range)).all(|it| it.is_quiesced());
            eventually("the range is idle", is_idle).await;
            // The followers' election timeouts pass.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let votes = Arc::new(AtomicUsize::new(0));
            let counter = votes.clone();
            world.network.watch(move |_, _, _, envelope, _| {
                if envelope.group == range.0 && matches!(envelope.body, Some(Body::Vote(_))) {
                    counter.fetch_add(1, Ordering::Relaxed);
                }
            });
            split(&world, KEYSPACE, key).await;
            assert_eq!(votes.load(Ordering::Relaxed), 0, "at {key}");
        }
    });
}

fn check_state_after_split(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        let parent = ranges(&world, 0)[0];
        // A write with a request ID, a lease with keys in both halves, and a watch position.
        world.call(0, put_with_id("x", 1)).await;
        lease_two_keys(&world).await;
        let request = watch(KEYSPACE, "");
        let watcher = start_watch(&world, 1, request.clone()).await;
        let positions: Vec<_> = watcher.positions.values().cloned().collect();
        drop(watcher);
        world.put(0, KEYSPACE, "y", "replaced").await;
        let missed = world.put(0, KEYSPACE, "y", "missed").await.revision;
        // Check each successor as it opens: its first entry raises its revision anyway.
        let check_successors = eventually("all replicas of the successors are open", || {
            let mut groups: Vec<_> = world.nodes.iter().flat_map(|node| node.groups()).collect();
            groups.retain(|group| group.range_id() > parent);
            let has_revisions = groups.iter().all(|it| it.applied().revision.0 >= missed);
            assert!(has_revisions, "revisions have gone back");
            groups.len() == 6
        });
        tokio::join!(split(&world, KEYSPACE, "m"), check_successors);
        await_settled(&world).await;
        let show = v1::LeaseShowRequest {
            keyspace: KEYSPACE.to_owned(),
            id: LEASE,
            ..v1::LeaseShowRequest::default()
        };
        world.call(0, show).await;
        assert_outcome_known(&world, ("x", 1), parent).await;
        let late = world.put(0, KEYSPACE, "b", "late").await.revision;
        let resumed = v1::WatchRequest { positions, ..request };
        let mut watcher = crate::cluster::watches::resume(&world, 2, resumed).await;
        let delivered = watcher.events_until(late.max(missed)).await;
        assert_eq!(delivered, ["y=replaced", "y=missed", "b=late"], "resumed watch");
        // A request sent to the parent may have been applied by either successor.
        world.call(0, put_with_id("x", 2)).await;
        assert_outcome_known(&world, ("x", 2), parent).await;
        await_lease_expiry(&world).await;
    });
}

#[test]
#[ignore = "extended"]
fn ranges_split_and_merge_automatically_unless_disabled() {
    with_cluster(54, |world| async move {
        let mut weekly = new_keyspace("w", strong("ordered"));
        weekly.split = "weekly".to_owned();
        let refused = world.create_keyspace(weekly).await.unwrap_err();
        assert!(refused.contains("by-hand, auto, never"), "{refused}");
        for (name, split) in [(KEYSPACE, ""), ("whole", "by-hand")] {
            world.create_splitting(name, strong("ordered"), split).await;
        }
        let value = "v".repeat(1_000);
        for key in 0..400 {
            for keyspace in [KEYSPACE, "whole"] {
                let key = format!("{:03}", key * 7 % 400);
                world.put(0, keyspace, &key, &value).await;
            }
        }
        // 400 KB in ranges of at most 64 KiB.
        eventually("there are enough ranges", || ranges(&world, 0).len() >= 7).await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        let count = ranges(&world, 0).len();
        assert!(count <= 14, "{count} ranges");
        let catalog = world.nodes[0].catalog();
        assert_eq!(catalog.keyspace("whole").unwrap().ranges.len(), 1);
        for key in 0..400 {
            let found = world.value(key % 4, KEYSPACE, &format!("{key:03}")).await;
            assert_eq!(found.as_ref(), Some(&value), "{key}");
        }
        // After most keys are deleted, the ranges merge.
        for key in (0..400).filter(|key| key % 100 > 0) {
            let delete = delete(KEYSPACE, &format!("{key:03}"));
            world.call(0, delete).await;
        }
        let started = Instant::now();
        while ranges(&world, 0).len() > 1 {
            assert!(started.elapsed() < Duration::from_secs(1_800));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert!(started.elapsed() > Duration::from_secs(60), "merged too early");
        for key in [0, 100, 200, 300] {
            let found = world.value(0, KEYSPACE, &format!("{key:03}")).await;
            assert_eq!(found.as_ref(), Some(&value), "{key}");
        }
    });
}

/// Part of a batch commits before its range ends, and the rest after. Each part is applied once.
#[test]
fn batches_go_through_splits_and_merges() {
    check_batches(55);
}

#[test]
fn detects_partial_batch_treated_as_complete_after_a_merge() {
    assert_bug_detected(Bug::DedupAcrossMergedRanges, "lost batch write", 30, check_batches);
}

fn check_batches(seed: u64) {
    with_cluster(seed, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        let world = Arc::new(world);
        let writer = Workers::spawn(&world, [()], |world, (), stop| async move {
            let mut turns = 0;
            while !stop.is_set() {
                turns += 1;
                let value = turns.to_string();
                let keys = ["10", "20", "40", "50"];
                let puts = keys.iter().map(|key| op_put(key, &value));
                let request = batch(KEYSPACE, puts.collect());
                let written = world.call(turns % 4, request).await;
                for (key, result) in keys.iter().zip(&written.results) {
                    assert_eq!(result.error, None, "{key}, {turns}");
                    let entry = world.call(1, get(KEYSPACE, key)).await.entry.unwrap();
                    let expected = (value.clone().into(), result.revision);
                    assert_eq!((entry.value, entry.revision), expected, "lost batch write: {key}");
                }
            }
            turns
        });
        for at in ["30", "15", "45"] {
            split(&world, KEYSPACE, at).await;
        }
        for at in ["30", "45", "15"] {
            merge(&world, at).await;
        }
        let turns = writer.finish().await[0];
        assert!(turns > 50, "{turns} batches");
    });
}

#[test]
fn a_running_node_deletes_the_table_of_a_dropped_range() {
    with_cluster(54, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        world.put(0, KEYSPACE, "a", "v").await;
        let parent = ranges(&world, 0)[0];
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        // A replica that applies a split late creates tables for ranges that no longer exist.
        let engine = world.nodes[world.replicas(KEYSPACE, "a").0[0]].engine();
        let is_stored = || engine.has_range(parent.0).unwrap();
        eventually("the parent is deleted", || !is_stored()).await;
        let unused_keys = ("\x7f".into(), "\x7f\x7f".into());
        let table = engine.open_range(parent.0, unused_keys).unwrap();
        table.freeze(Vec::new());
        eventually("the table is on disk", is_stored).await;
        split(&world, KEYSPACE, "f").await;
        eventually("the table is deleted", || !is_stored()).await;
    });
}

#[test]
fn a_node_that_missed_a_split_catches_up() {
    with_cluster(53, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        for key in 0..40 {
            world.put(0, KEYSPACE, &format!("{key:02}"), "before").await;
        }
        let (holders, leader) = world.replicas(KEYSPACE, "00");
        let isolated = holders.into_iter().find(|node| Some(*node) != leader).unwrap();
        world.isolate(isolated);
        let gateway = (0..4).find(|node| *node != isolated && *node != 1).unwrap();
        let poll = async || world.request_split(gateway, KEYSPACE, "20").await.unwrap();
        assert!(holds_by(deadline(), 50, async || poll().await.done).await);
        for key in 0..40 {
            world.put(gateway, KEYSPACE, &format!("{key:02}"), "after").await;
        }
        world.network.heal();
        await_settled(&world).await;
        for key in 0..40 {
            let request = get(KEYSPACE, &format!("{key:02}")).at("stale");
            let is_current = async || {
                let response = world.call(isolated, request.clone()).await;
                response.entry.is_some_and(|entry| entry.value == "after")
            };
            assert!(holds_by(deadline(), 20, is_current).await, "key {key}");
        }
    });
}

#[test]
fn colocated_keys_are_never_split_apart() {
    with_cluster(58, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        let alter = async || {
            let request = v1::AlterKeyspaceRequest {
                geography: None,
                evict_above_bytes: None,
                name: KEYSPACE.to_owned(),
                options: None,
                split: "auto".to_owned(),
                together: Some("/".to_owned()),
                ..v1::AlterKeyspaceRequest::default()
            };
            world.gateways[0].admin().alter_keyspace(request, deadline()).await
        };
        split(&world, KEYSPACE, "1/5").await;
        assert!(alter().await.unwrap_err().to_string().contains("range merge 1/5"));
        merge(&world, "1/5").await;
        alter().await.unwrap();
        // Each of the three prefixes exceeds the maximum range size.
        for key in 0..300 {
            world.put(0, KEYSPACE, &format!("{}/{key}", key % 3), &"v".repeat(1_000)).await;
        }
        let range_of = |key: String| world.range_of(KEYSPACE, &key);
        let spans = || [0, 1, 2].map(|part| ["", "~"].map(|key| range_of(format!("{part}/{key}"))));
        eventually("each has a range", || spans().windows(2).all(|pair| pair[0] != pair[1])).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert!(spans().iter().all(|[first, last]| first == last), "{:?}", spans());
    });
}

#[test]
fn a_node_that_missed_a_split_rejects_successor_watch_positions() {
    with_cluster(71, |world| async move {
        world.create(KEYSPACE, strong("ordered")).await;
        world.put(0, KEYSPACE, "10", "before").await;
        let mut watcher = start_watch(&world, 1, watch(KEYSPACE, "")).await;
        let parent = *watcher.positions.keys().next().unwrap();
        world.isolate(0);
        split(&world, KEYSPACE, "30").await;
        while watcher.positions.len() < 3 {
            watcher.receive().await;
        }
        // Positions of a client that watched through the split, and of one that started after it.
        for first in [parent, parent + 1] {
            let positions = watcher.positions.range(first..);
            let request = v1::WatchRequest {
                positions: positions.map(|(_, delivered)| delivered.clone()).collect(),
                ..watch(KEYSPACE, "")
            };
            let service = WatchService::new(world.gateways[0].watches().clone());
            let opened = service.watch(tonic::Request::new(request)).await;
            let code = opened.err().map(|status| status.code());
            assert_eq!(code, Some(tonic::Code::Unavailable), "from range {first}");
        }
    });
}
