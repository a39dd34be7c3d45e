//! Snapshot transfers to a lagging node, with interruptions and message loss.

use std::time::Duration;

use quorate_cluster::transport::Class;
use quorate_storage::disk::Disk;
use tokio::time::Instant;

use crate::simulation::clients::{put, within};
use crate::simulation::world::{PATIENCE, Settings, Shared, folder, id_of, run_all};

const WITHIN: Duration = Duration::from_millis(400);
const VALUE_BYTES: usize = 2_000;
/// Enough keys for a snapshot of several chunks.
const KEYS: u64 = 900;
const BREAKS: u64 = 4;
/// A transfer is interrupted within this time after its first chunk.
const TRANSFER_MICROSECONDS: u64 = 20_000;
/// Longer than a sender waits for a silent receiver.
const BREAK: Duration = Duration::from_secs(35);
/// Messages per direction in a complete transfer.
const MESSAGES: u64 = 10;
/// Maximum duration of a transfer that loses one message.
const PROMPTLY: Duration = Duration::from_secs(5);

/// Retries a put on the leader until it succeeds or times out.
async fn put_at(world: &Shared, leader: usize, key: u64, longest: Duration) -> bool {
    let deadline = within(longest);
    let name = format!("key-{key}");
    while Instant::now() < deadline {
        let (group, key) = world.group_of(leader, "default", name.as_bytes()).unwrap();
        let command = put(key, vec![0; VALUE_BYTES].into());
        if group.propose(command, within(WITHIN)).await.is_ok() {
            world.count_answer();
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

/// Waits until part or all of a snapshot has arrived.
async fn await_transfer(world: &Shared, node: usize) {
    let before = world.group(node).unwrap().applied();
    let deadline = within(PATIENCE);
    loop {
        let names = world.disk(node).list(&folder(node)).unwrap();
        let begun = names.iter().any(|name| name.ends_with(".part"));
        if begun || world.group(node).unwrap().applied() != before || Instant::now() > deadline {
            return;
        }
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
}

/// Leaves the leader with only one follower, which needs a snapshot. Nothing can commit, so every attempt
/// sends a snapshot at the same position. Returns the leader, that follower, and the node to keep isolated.
async fn make_needy(world: &Shared) -> (usize, usize, usize) {
    let leader = world.await_leader().await;
    let (away, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let last = world.group(away).unwrap().applied().index;
    world.isolate(away);
    for key in 0..KEYS {
        assert!(put_at(world, leader, key, PATIENCE).await, "put failed");
    }
    let deadline = within(PATIENCE);
    while !world.has_forgotten(away, last) {
        assert!(Instant::now() < deadline, "the log is not purged");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    world.isolate(other);
    (leader, away, other)
}

async fn broken_transfers(world: Shared) {
    let (leader, away, other) = make_needy(&world).await;
    for _ in 0..BREAKS {
        world.network.heal();
        world.isolate(other);
        await_transfer(&world, away).await;
        let time = Duration::from_micros(world.roll(TRANSFER_MICROSECONDS));
        tokio::time::sleep(time).await;
        world.isolate(away);
        tokio::time::sleep(BREAK).await;
    }
    world.network.heal();
    world.isolate(other);
    if !put_at(&world, leader, 0, PATIENCE).await {
        let at = world.group(away).map(|group| group.applied().index);
        world.report_violation(format!("node {} is stuck at {at:?}", away + 1));
    }
}

#[test]
fn a_transfer_that_broke_is_made_good() {
    let settings = Settings::default();
    run_all(
        "a_transfer_that_broke_is_made_good",
        4,
        &settings,
        broken_transfers,
    );
}

/// Loses one message of a transfer: any chunk or response, including the last.
async fn a_lost_message(world: Shared) {
    let (leader, away, other) = make_needy(&world).await;
    let (from, to) = match world.seed % 2 {
        0 => (id_of(leader), id_of(away)),
        _ => (id_of(away), id_of(leader)),
    };
    let passing = world.seed / 2 % MESSAGES;
    world.network.lose_after(passing, from, to, Class::Bulk);
    world.network.heal();
    world.isolate(other);
    if !put_at(&world, leader, 0, PROMPTLY).await {
        world.report_violation(format!("message {passing} from {from} was not resent"));
    }
    if world.network.loss_is_due() {
        world.report_violation(format!("there was no message {passing} from {from}"));
    }
}

#[test]
fn a_lost_chunk_is_sent_again_at_once() {
    let settings = Settings::default();
    run_all(
        "a_lost_chunk_is_sent_again_at_once",
        2 * MESSAGES,
        &settings,
        a_lost_message,
    );
}

/// Log size at which a range with few, large entries is purged.
const PURGE_BYTES: u64 = 100_000;

async fn large_values(world: Shared) {
    let leader = world.await_leader().await;
    for key in 0..200 {
        assert!(put_at(&world, leader, key, PATIENCE).await, "put failed");
    }
    let range = world.group(leader).unwrap().range_id().0;
    let kept = |node| {
        let log = world.raft(node).map(|raft| raft.log().group(range));
        log.map_or(0, |log| log.bytes_between(0, u64::MAX))
    };
    let deadline = within(PATIENCE);
    while world.all().any(|node| kept(node) >= PURGE_BYTES) {
        let kept: Vec<u64> = world.all().map(kept).collect();
        assert!(Instant::now() < deadline, "the logs keep {kept:?} bytes");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test]
fn a_log_of_few_large_entries_is_purged_by_their_size() {
    let settings = Settings {
        purge_entries: 1_000_000,
        kept_entries: 1_000_000,
        purge_bytes: PURGE_BYTES,
        kept_bytes: PURGE_BYTES / 2,
        ..Settings::default()
    };
    run_all(
        "a_log_of_few_large_entries_is_purged_by_their_size",
        2,
        &settings,
        large_values,
    );
}
