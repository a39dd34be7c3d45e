//! Exactly-once writes with request IDs, retried through any node. Each is applied once, or its client learns
//! that the outcome is unknown. `close` then resolves the outcome permanently.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_seeds::number_from;

use tokio::time::Instant;

use crate::simulation::clients::within;
use crate::simulation::sender::{Fate, Progress, Sender};
use crate::simulation::world::{PATIENCE, Settings, Shared, run_all};

const WINDOW: u32 = 100;
const WITHIN: Duration = Duration::from_millis(250);
/// Maximum time until the logs are purged. A snapshot whose end was lost is resent only after 120 s, and one
/// of the two remaining nodes may first need a snapshot from the other.
const LAG_MAX: Duration = Duration::from_secs(150);
/// Puts and increments per seed. Set `QUORATE_OPERATIONS=10000` for a long run.
const OPERATIONS_USUAL: u64 = 300;

/// Sets the size of the deduplication window in the catalog, and waits for the range to apply it.
async fn limit_window(world: &Shared) {
    let raft = world.raft(0).unwrap();
    let change = |base: &quorate_proto::internal::Catalog| {
        let mut next = base.clone();
        next.epoch += 1;
        next.settings
            .insert("window-results".to_owned(), WINDOW.to_string());
        Ok(next)
    };
    raft.update_catalog(within(PATIENCE), change).await.unwrap();
    // The leader checks the catalog a few times per second.
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Isolates one node until the others have purged the entries that it needs, so that it can only catch up
/// from a snapshot.
async fn lag_behind_a_snapshot(world: &Shared, deadline: Instant) {
    let leader = world.await_leader().await;
    let away = (leader + 1 + world.roll(2) as usize) % 3;
    let last = world.group(away).unwrap().applied().index;
    world.isolate(away);
    while Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
        if world.has_forgotten(away, last) {
            world.network.heal();
            return;
        }
    }
    for node in world.all() {
        if let Some(raft) = world.raft(node) {
            let report = raft.local_report(false, "default").await;
            let range = report.replicas.first().map(|r| (r.leader, &r.replica));
            world.report_violation(format!("node {}: {range:?}", node + 1));
        }
    }
    let away = away + 1;
    world.report_violation(format!(
        "the log was not purged past node {away}, which is at index {last}"
    ));
    world.network.heal();
}

async fn disturb(world: &Shared) {
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(200 + world.roll(300))).await;
        let leader = world.await_leader().await;
        match world.roll(2) {
            0 => world.kill(leader),
            _ => world.cut_power(leader),
        }
        tokio::time::sleep(Duration::from_millis(world.roll(800))).await;
        world.restart(leader).await.unwrap();
    }
    lag_behind_a_snapshot(world, within(LAG_MAX)).await;
    let leader = world.await_leader().await;
    world.kill(leader);
    tokio::time::sleep(Duration::from_millis(world.roll(800))).await;
    world.restart(leader).await.unwrap();
}

async fn retries(world: Shared) {
    limit_window(&world).await;
    let progress = Arc::<Progress>::default();
    let sender = |client| Sender::new(&world, client, &progress);
    let putters: Vec<_> = (1..=3).map(sender).collect();
    let puts: Vec<_> = putters
        .iter()
        .map(|putter| tokio::spawn(putter.clone().run()))
        .collect();
    let counts: Vec<_> = (11..=12)
        .map(|client| tokio::spawn(sender(client).count()))
        .collect();
    let wanted = number_from("QUORATE_OPERATIONS").unwrap_or(OPERATIONS_USUAL);
    let done = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
    while done(&progress.puts) < wanted || done(&progress.increments) < wanted {
        disturb(&world).await;
    }
    progress.stop.store(true, Ordering::Relaxed);
    for task in puts {
        task.await.unwrap();
    }
    let (mut added, mut unknown) = (0, 0);
    for task in counts {
        let (told, not_told) = task.await.unwrap();
        added += told;
        unknown += not_told;
    }
    let counter = sender(99).counter().await;
    if counter < added || counter > added + unknown {
        world.report_violation(format!(
            "the counter is {counter} after {added} increments and {unknown} unknown ones"
        ));
    }
    for node in world.all() {
        check_puts(&world, node, &putters).await;
    }
    let (puts, cuts) = (done(&progress.puts), done(&progress.cuts));
    println!("{added} increments, {unknown} unknown, {puts} puts, {cuts} disconnects");
    print_fates(&putters);
}

fn print_fates(putters: &[Arc<Sender>]) {
    let (mut applied, mut never, mut too_old) = (0, 0, 0);
    for putter in putters {
        for fate in putter.fates.lock().values() {
            match fate {
                Fate::Applied(_) => applied += 1,
                Fate::Never => never += 1,
                Fate::TooOld => too_old += 1,
            }
        }
    }
    println!("puts applied: {applied}, not applied: {never}, too old to tell: {too_old}");
}

/// Checks that each put's stored versions match the outcome reported to its client.
async fn check_puts(world: &Shared, node: usize, putters: &[Arc<Sender>]) {
    let deadline = within(PATIENCE);
    let group = world.group(node).unwrap();
    while group.read_barrier(within(WITHIN)).await.is_err() {
        assert!(
            Instant::now() < deadline,
            "node {} does not serve",
            node + 1
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for putter in putters {
        for (sequence, fate) in putter.fates.lock().iter() {
            let name = putter.key(*sequence);
            let (group, key) = world.group_of(node, "default", name.as_bytes()).unwrap();
            let history = group.table().history(&key, 10).unwrap();
            let revisions: Vec<u64> = history.iter().map(|entry| entry.revision).collect();
            let right = match fate {
                Fate::Applied(revision) => revisions == [*revision],
                Fate::Never => revisions.is_empty(),
                Fate::TooOld => revisions.len() <= 1,
            };
            if !right {
                let node = node + 1;
                world.report_violation(format!(
                    "{name} on node {node}: {fate:?}, but {revisions:?}"
                ));
            }
        }
    }
}

#[test]
fn named_writes_are_applied_once() {
    let settings = Settings::default();
    run_all("named_writes_are_applied_once", 4, &settings, retries);
}
