//! Tests conditions that openraft assumes and this crate enforces. Each case injects messages that a peer
//! could have sent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::transport::DeliveryEvent;
use quorate_proto::internal as wire;
use quorate_proto::internal::envelope::Body;
use quorate_raft::RaftNode;
use quorate_storage::disk::Disk;
use quorate_storage::engine::Position;
use quorate_types::RangeId;
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, dir, node_id, run};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Latency of a slow disk sync.
const SLOW_SYNC: Duration = Duration::from_secs(3);
/// Longer than any operation here takes unless it is blocked.
const SHORT_WAIT: Duration = Duration::from_secs(1);

/// Puts a key on the leader. Returns the leader and the entry's log ID.
pub async fn put_on_leader(world: &SharedWorld, name: &str) -> (usize, wire::LogId) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let leader = world.await_leader().await;
        let (group, key) = world.group_of(leader, "default", name.as_bytes()).unwrap();
        let command = put(key, Bytes::from_static(b"value"));
        if let Ok(proposed) = group.propose(command, deadline_in(REQUEST_TIMEOUT)).await {
            let term = group.applied().term;
            let index = proposed.index;
            return (leader, wire::LogId { term, index });
        }
        assert!(Instant::now() < deadline, "timed out retrying a put");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Delivers a message to a node as if another node had sent it.
pub fn deliver(
    world: &SharedWorld,
    (from, to): (usize, usize),
    range: RangeId,
    id: u64,
    body: Body,
) {
    let response = matches!(body, Body::ReadIndexResponse(_) | Body::AppendResponse(_));
    let envelope = wire::Envelope { group: range.0, id, response, added: 0, body: Some(body) };
    let handler = world.raft(to).unwrap().peer_handler().upgrade().unwrap();
    let incarnation = world.raft(from).unwrap().incarnation();
    handler.receive(node_id(from), incarnation, vec![envelope]).unwrap();
}

/// The vote of the leader of `term`.
pub fn vote(term: u64, leader: usize) -> Option<wire::Vote> {
    Some(wire::Vote { term, node: node_id(leader).0, committed: true })
}

pub async fn wait_until(description: &str, predicate: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while !predicate().await {
        assert!(Instant::now() < deadline, "{description}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A replica's log covers a snapshot, but is not synced yet.
async fn snapshot_covered_by_unsynced_log(world: SharedWorld) {
    let (leader, _) = put_on_leader(&world, "first").await;
    let follower = (leader + 1) % 3;
    let is_acknowledged = Arc::new(AtomicBool::new(false));
    let recorder = is_acknowledged.clone();
    world.network.watch(move |from, _, _, envelope, _| {
        let installed = matches!(&envelope.body, Some(Body::SnapshotResponse(r)) if r.installed);
        if from == node_id(follower) && installed {
            recorder.store(true, Ordering::Relaxed);
        }
    });
    world.disk(follower).set_sync_latency(SLOW_SYNC);
    let (leader, last) = put_on_leader(&world, "second").await;
    assert_ne!(leader, follower);
    let range = world.group(follower).unwrap().range_id();
    wait_until("the follower has the entry", async || {
        let report = world.raft(follower).unwrap().local_report(false, "").await;
        let replicas = report.replicas.iter().filter(|r| r.range == range.0);
        let committed = replicas.filter_map(|r| r.replica.as_ref()).map(|r| r.committed);
        committed.max() >= Some(last.index)
    })
    .await;
    let chunk = wire::SnapshotChunk {
        vote: vote(last.term, leader),
        last: Some(last),
        snapshot_id: "known".to_owned(),
        end: true,
        ..wire::SnapshotChunk::default()
    };
    deliver(&world, (leader, follower), range, 1, Body::Snapshot(Box::new(chunk)));
    tokio::time::sleep(SHORT_WAIT).await;
    assert!(!is_acknowledged.load(Ordering::Relaxed), "the disk has not synced yet");
    wait_until("the snapshot is acknowledged", async || is_acknowledged.load(Ordering::Relaxed))
        .await;
}

#[test]
fn a_snapshot_is_acknowledged_when_the_log_is_on_disk() {
    run(0, Settings::default(), snapshot_covered_by_unsynced_log);
}

/// The leader that confirmed a read is gone, and so is its last entry. Without new writes, no log will reach
/// the read index.
async fn a_read_of_a_lost_index(world: SharedWorld) {
    // Advance to at least term 2, because term 0 in a response means unknown.
    for _ in 0..2 {
        let leader = world.await_leader().await;
        world.kill(leader);
        tokio::time::sleep(SHORT_WAIT).await;
        world.restart(leader).await.unwrap();
    }
    let (leader, last) = put_on_leader(&world, "key").await;
    assert!(last.term > 1);
    let follower = (leader + 1) % 3;
    let group = world.group(follower).unwrap();
    wait_until("the follower has applied the entry", async || {
        group.applied().index >= last.index && group.leader() == Some(node_id(leader))
    })
    .await;
    let request_id = Arc::new(Mutex::new(None));
    let recorder = request_id.clone();
    world.network.watch(move |from, _, _, envelope, passage| {
        let is_read_index = matches!(envelope.body, Some(Body::ReadIndex(_)));
        if from == node_id(follower) && is_read_index && passage == DeliveryEvent::Sent {
            *recorder.lock() = Some(envelope.id);
        }
    });
    world.network.block(node_id(leader), node_id(follower));
    let reader = group.clone();
    let read = tokio::spawn(async move { reader.read_barrier(deadline_in(SHORT_WAIT)).await });
    wait_until("the follower sends ReadIndex", async || request_id.lock().is_some()).await;
    let response = wire::ReadIndexResponse {
        ok: true,
        log_id: Some(wire::LogId { term: last.term - 1, index: last.index + 1_000 }),
        ..wire::ReadIndexResponse::default()
    };
    let id = request_id.lock().unwrap();
    let response = Body::ReadIndexResponse(response);
    deliver(&world, (leader, follower), group.range_id(), id, response);
    let point = read.await.unwrap().expect("the read need not wait");
    assert!(point.index >= last.index);
}

#[test]
fn read_does_not_wait_for_a_lost_index() {
    run(0, Settings::default(), a_read_of_a_lost_index);
}

/// Both followers' responses to a leader's last append are delayed until there is a new leader, and arrive
/// while the old one confirms a read.
async fn delayed_append_responses(world: SharedWorld) {
    let (old, first) = put_on_leader(&world, "first").await;
    let others: Vec<usize> = world.all().filter(|node| *node != old).collect();
    let (group, key) = world.group_of(old, "default", b"key").unwrap();
    let range = group.range_id();
    // All responses since the partition, by follower.
    let responses = Arc::new(Mutex::new(BTreeMap::<_, Vec<_>>::new()));
    let recorder = responses.clone();
    world.network.watch(move |from, to, _, envelope, passage| {
        if let Some(Body::AppendResponse(response)) = &envelope.body
            && (to, envelope.group) == (node_id(old), range.0)
            && passage == DeliveryEvent::Lost
        {
            let response = (envelope.id, Body::AppendResponse(*response));
            recorder.lock().entry(from).or_default().push(response);
        }
    });
    for node in &others {
        world.network.block(node_id(*node), node_id(old));
    }
    let late = put(key.clone(), Bytes::from_static(b"late"));
    let writer = group.clone();
    tokio::spawn(async move { writer.propose(late, deadline_in(RECOVERY_TIMEOUT)).await });
    wait_until("both followers have the entry", async || {
        let logs = others.iter().filter_map(|node| world.raft(*node));
        let last = |raft: RaftNode| raft.log().group(range.0).last().map(|id| id.index);
        logs.filter(|raft| last(raft.clone()) > Some(first.index)).count() == 2
    })
    .await;
    tokio::time::sleep(Duration::from_millis(10)).await;
    world.isolate(old);
    let responses = std::mem::take(&mut *responses.lock());
    wait_until("a new leader accepts a write", async || {
        let groups = others.iter().filter_map(|node| world.group(*node));
        for other in groups.filter(|other| other.is_leader()) {
            let newer = put(key.clone(), Bytes::from_static(b"newer"));
            if other.propose(newer, deadline_in(SHORT_WAIT)).await.is_ok() {
                return true;
            }
        }
        false
    })
    .await;
    assert!(group.is_leader(), "the old leader has not learned of the new one");
    let read = tokio::spawn(async move { group.read_barrier(deadline_in(SHORT_WAIT)).await });
    for (from, responses) in responses {
        tokio::time::sleep(Duration::from_millis(5)).await;
        for (id, response) in responses {
            deliver(&world, (from.0 as usize - 1, old), range, id, response);
        }
    }
    let read = read.await.unwrap();
    assert!(read.is_err(), "the read misses an acknowledged write");
}

#[test]
fn earlier_responses_do_not_confirm_a_read() {
    run(0, Settings::default(), delayed_append_responses);
}

/// An append that conflicts with a committed entry.
fn conflicting_append(last: wire::LogId, term: u64, leader: usize) -> Body {
    let previous = wire::LogId { term: last.term - 1, index: last.index };
    let entry = wire::Entry { term, index: last.index + 1, payload: Bytes::from_static(&[0]) };
    Body::Append(wire::AppendRequest {
        vote: vote(term, leader),
        previous: Some(previous),
        committed: None,
        entries: vec![entry],
        is_confirmation: false,
    })
}

async fn leader_with_conflicting_log(world: SharedWorld) {
    let (leader, last) = put_on_leader(&world, "key").await;
    let follower = (leader + 1) % 3;
    let range = world.group(follower).unwrap().range_id();
    let log = world.raft(follower).unwrap().log().group(range.0);
    wait_until("the follower knows that the entry is committed", async || {
        log.committed().is_some_and(|id| id.index >= last.index)
    })
    .await;
    let stale = conflicting_append(last, last.term - 1, leader);
    deliver(&world, (leader, follower), range, 1, stale);
    tokio::time::sleep(SHORT_WAIT).await;
    assert!(world.group(follower).is_some(), "a stale leader is only rejected");
    let before = log.last();
    let append = conflicting_append(last, last.term, leader);
    deliver(&world, (leader, follower), range, 2, append);
    tokio::time::sleep(SHORT_WAIT).await;
    assert!(world.group(follower).is_none(), "the replica must have stopped");
    assert_eq!(log.last(), before, "the log must be unchanged");
    let report = world.raft(follower).unwrap().local_report(false, "").await;
    let alarm = report.node.unwrap().trouble;
    let index = format!("index {}", last.index);
    assert!(alarm.contains("has stopped") && alarm.contains(&index), "{alarm:?}");
    let (_, next) = put_on_leader(&world, "others go on").await;
    // The append was fabricated, so the data on disk is correct.
    world.kill(follower);
    world.restart(follower).await.unwrap();
    wait_until("it catches up", async || {
        let group = world.group(follower);
        group.is_some_and(|group| group.applied().index >= next.index)
    })
    .await;
}

#[test]
fn replica_stops_on_conflict_with_a_committed_entry() {
    run(0, Settings::default(), leader_with_conflicting_log);
}

/// The log is purged up to the engine's durable position, and then the engine's files are lost.
async fn engine_files_lost(world: SharedWorld) {
    for key in 0..200 {
        put_on_leader(&world, &format!("key-{key}")).await;
    }
    let node = (world.await_leader().await + 1) % 3;
    let range = world.group(node).unwrap().range_id();
    wait_until("the log is purged", async || {
        let log = world.raft(node).unwrap().log().group(range.0);
        log.purged().is_some()
    })
    .await;
    world.kill(node);
    let engine = dir(node).join("engine");
    let disk = world.disk(node);
    for name in disk.list(&engine).unwrap() {
        disk.remove(&engine.join(name)).unwrap();
    }
    let problem = world.restart(node).await.unwrap_err();
    assert!(problem.contains("purged"), "{problem}");
}

#[test]
fn engine_missing_purged_entries_is_rejected() {
    run(0, Settings::default(), engine_files_lost);
}

/// A replica silently loses one write. The consistency check must identify it.
async fn one_write_is_lost(world: SharedWorld) {
    let (leader, _) = put_on_leader(&world, "first").await;
    let loser = (leader + world.seed as usize % 3) % 3;
    tokio::time::sleep(SHORT_WAIT).await;
    let group = world.group(loser).unwrap();
    let at = group.applied();
    // Make the engine skip the next entry as already applied.
    let next = Position { term: at.term, index: at.index + 1 };
    group.table().apply(next, Vec::new());
    for key in 0..20 {
        put_on_leader(&world, &format!("key-{key}")).await;
    }
    let others: Vec<String> =
        world.all().filter(|n| *n != loser).map(|n| node_id(n).to_string()).collect();
    let expected = format!("node {} has diverged from nodes {}", node_id(loser), others.join(", "));
    wait_until("an alarm names the diverged replica", async || {
        let mut alarm = String::new();
        for raft in world.all().filter_map(|node| world.raft(node)) {
            alarm += &raft.local_report(false, "").await.node.unwrap().trouble;
        }
        alarm.contains(&expected)
    })
    .await;
}

#[test]
fn replica_that_lost_a_write_is_reported() {
    for seed in 0..3 {
        let result = run(seed, Settings::default(), one_write_is_lost);
        assert_eq!(result.violations.len(), 1, "{:?}", result.violations);
    }
}
