//! Snapshot transfers to a lagging node, with interruptions and message loss.

use std::time::Duration;

use quorate_cluster::transport::Class;
use quorate_storage::disk::Disk;
use tokio::time::Instant;

use crate::simulation::clients::{deadline_in, put};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, dir, node_id, run_all};

const REQUEST_TIMEOUT: Duration = Duration::from_millis(400);
const VALUE_BYTES: usize = 2_000;
/// Enough keys for a snapshot of nine chunks. With the end marker, they are [`MESSAGES`] messages.
const KEYS: u64 = 1_135;
const INTERRUPTIONS: u64 = 4;
/// A transfer is interrupted within this time after its first chunk.
const TRANSFER_MICROSECONDS: u64 = 20_000;
/// Longer than a sender waits for a silent receiver.
const INTERRUPTION: Duration = Duration::from_secs(35);
/// Messages per direction in a complete transfer.
const MESSAGES: u64 = 10;
/// Maximum duration of a transfer that loses one message.
const RESEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Retries a put on the leader until it succeeds or times out.
async fn put_at(world: &SharedWorld, leader: usize, key: u64, timeout: Duration) -> bool {
    let deadline = deadline_in(timeout);
    let name = format!("key-{key}");
    while Instant::now() < deadline {
        let (group, key) = world.group_of(leader, "default", name.as_bytes()).unwrap();
        let command = put(key, vec![0; VALUE_BYTES].into());
        if group.propose(command, deadline_in(REQUEST_TIMEOUT)).await.is_ok() {
            world.count_completed();
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

/// Waits until part or all of a snapshot has arrived.
async fn await_transfer(world: &SharedWorld, node: usize) {
    let before = world.group(node).unwrap().applied();
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    loop {
        let names = world.disk(node).list(&dir(node)).unwrap();
        let has_started = names.iter().any(|name| name.ends_with(".part"));
        if has_started || world.group(node).unwrap().applied() != before {
            return;
        }
        assert!(Instant::now() < deadline, "no transfer has started");
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
}

/// Writes [`KEYS`] keys, and waits until the isolated node `lagging` needs a snapshot.
async fn write_until_purged(world: &SharedWorld, leader: usize, lagging: usize) {
    let last = world.group(lagging).unwrap().applied().index;
    for key in 0..KEYS {
        assert!(put_at(world, leader, key, RECOVERY_TIMEOUT).await, "put failed");
    }
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    while !world.has_purged_past(lagging, last) {
        assert!(Instant::now() < deadline, "the log is not purged");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Leaves the leader with only one follower, which needs a snapshot. Nothing can commit, so every attempt
/// sends a snapshot at the same position. Returns the leader, that follower, and the node to keep isolated.
async fn make_follower_need_snapshot(world: &SharedWorld) -> (usize, usize, usize) {
    let leader = world.await_leader().await;
    let (lagging, other) = ((leader + 1) % 3, (leader + 2) % 3);
    world.isolate(lagging);
    write_until_purged(world, leader, lagging).await;
    world.isolate(other);
    (leader, lagging, other)
}

async fn broken_transfers(world: SharedWorld) {
    let (leader, lagging, other) = make_follower_need_snapshot(&world).await;
    let before = world.group(lagging).unwrap().applied();
    for _ in 0..INTERRUPTIONS {
        world.network.heal();
        world.isolate(other);
        // An interruption can come too late. There is nothing to interrupt after a complete transfer.
        if world.group(lagging).unwrap().applied() != before {
            break;
        }
        await_transfer(&world, lagging).await;
        let time = Duration::from_micros(world.random_below(TRANSFER_MICROSECONDS));
        tokio::time::sleep(time).await;
        world.isolate(lagging);
        tokio::time::sleep(INTERRUPTION).await;
    }
    world.network.heal();
    world.isolate(other);
    if !put_at(&world, leader, 0, RECOVERY_TIMEOUT).await {
        let at = world.group(lagging).map(|group| group.applied().index);
        world.report_violation(format!("node {} is stuck at {at:?}", lagging + 1));
    }
}

fn interrupted_transfer_is_retried() {
    let settings = Settings::default();
    run_all(4, &settings, broken_transfers);
}

/// Loses one message of a transfer: any chunk or response, including the last.
async fn a_lost_message(world: SharedWorld) {
    let (leader, lagging, other) = make_follower_need_snapshot(&world).await;
    let (from, to) = match world.seed % 2 {
        0 => (node_id(leader), node_id(lagging)),
        _ => (node_id(lagging), node_id(leader)),
    };
    let messages_before_loss = world.seed / 2 % MESSAGES;
    world.network.lose_after(messages_before_loss, from, to, Class::Bulk);
    world.network.heal();
    world.isolate(other);
    if !put_at(&world, leader, 0, RESEND_TIMEOUT).await {
        world
            .report_violation(format!("message {messages_before_loss} from {from} was not resent"));
    }
    if world.network.has_pending_loss() {
        world.report_violation(format!("there was no message {messages_before_loss} from {from}"));
    }
}

fn a_lost_chunk_is_sent_again_at_once() {
    let settings = Settings::default();
    run_all(2 * MESSAGES, &settings, a_lost_message);
}

/// A former leader has an uncommitted entry, and applies nothing until its snapshot has arrived.
async fn slow_transfer(world: SharedWorld) {
    let lagging = world.await_leader().await;
    let group = world.group(lagging).unwrap();
    world.isolate(lagging);
    assert!(!put_at(&world, lagging, 0, REQUEST_TIMEOUT).await);
    let (before, other) = (group.applied(), (lagging + 1) % 3);
    tokio::time::sleep(RESEND_TIMEOUT).await;
    let leader = if world.group(other).unwrap().is_leader() { other } else { (other + 1) % 3 };
    write_until_purged(&world, leader, lagging).await;
    assert!(group.is_stalled());

    world.network.set_bandwidth(KEYS * VALUE_BYTES as u64 / 6);
    world.network.heal();
    await_transfer(&world, lagging).await;
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(group.applied(), before, "the transfer was too fast");
    assert!(!group.is_stalled());
}

fn a_replica_that_receives_a_snapshot_does_not_report_a_stalled_range() {
    run_all(1, &Settings::default(), slow_transfer);
}

/// More bytes or entries arrive during each transfer than the leader retains for a follower that is down.
async fn writes_during_transfer(world: SharedWorld) {
    let leader = world.await_leader().await;
    let lagging = (leader + 1) % 3;
    world.isolate(lagging);
    write_until_purged(&world, leader, lagging).await;
    world.network.set_bandwidth(KEYS * VALUE_BYTES as u64 / 6);
    world.network.heal();
    let applied = |node| world.group(node).unwrap().applied().index;
    let deadline = deadline_in(Duration::from_secs(40));
    while applied(lagging) + 10 < applied(leader) {
        assert!(Instant::now() < deadline, "each snapshot was followed by another");
        assert!(put_at(&world, leader, 0, RECOVERY_TIMEOUT).await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

fn a_follower_continues_from_the_log_after_a_slow_snapshot() {
    let settings = Settings {
        purge_entries: 1_000_000,
        kept_entries: 1_000_000,
        purge_bytes: 450_000,
        kept_bytes: 300_000,
        ..Settings::default()
    };
    for settings in [settings, Settings::default()] {
        run_all(1, &settings, writes_during_transfer);
    }
}

async fn slow_entry(world: SharedWorld) {
    let leader = world.await_leader().await;
    for key in 0..20 {
        assert!(put_at(&world, leader, key, RECOVERY_TIMEOUT).await);
    }
    world.network.set_bandwidth(15_000);
    let (group, key) = world.group_of(leader, "default", b"large").unwrap();
    let command = put(key, vec![0; 60_000].into());
    group.propose(command, deadline_in(Duration::from_secs(8))).await.unwrap();
    assert!(group.is_leader());
}

fn a_leader_outlasts_an_entry_that_takes_seconds_to_send() {
    run_all(3, &Settings::default(), slow_entry);
}

/// Log size at which a range with few, large entries is purged.
const PURGE_BYTES: u64 = 100_000;

async fn large_values(world: SharedWorld) {
    let leader = world.await_leader().await;
    for key in 0..200 {
        assert!(put_at(&world, leader, key, RECOVERY_TIMEOUT).await, "put failed");
    }
    let range = world.group(leader).unwrap().range_id().0;
    let kept = |node| {
        let log = world.raft(node).map(|raft| raft.log().group(range));
        log.map_or(0, |log| log.bytes_between(0, u64::MAX))
    };
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    while world.all().any(|node| kept(node) >= PURGE_BYTES) {
        let kept: Vec<u64> = world.all().map(kept).collect();
        assert!(Instant::now() < deadline, "the logs keep {kept:?} bytes");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn a_log_of_few_large_entries_is_purged_by_their_size() {
    let settings = Settings {
        purge_entries: 1_000_000,
        kept_entries: 1_000_000,
        purge_bytes: PURGE_BYTES,
        kept_bytes: PURGE_BYTES / 2,
        ..Settings::default()
    };
    run_all(2, &settings, large_values);
}

quorate_seeds::seeded_tests!(
    interrupted_transfer_is_retried,
    a_lost_chunk_is_sent_again_at_once,
    a_replica_that_receives_a_snapshot_does_not_report_a_stalled_range,
    a_follower_continues_from_the_log_after_a_slow_snapshot,
    a_leader_outlasts_an_entry_that_takes_seconds_to_send,
    a_log_of_few_large_entries_is_purged_by_their_size
);
