//! Exactly-once writes with request IDs, retried through any node. Each is applied once, or its client learns
//! that the outcome is unknown. `close` then resolves the outcome permanently.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_seeds::number_from;

use tokio::time::Instant;

use crate::simulation::clients::deadline_in;
use crate::simulation::sender::{Progress, PutOutcome, Sender};
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, SharedWorld, run_all};

const WINDOW: u32 = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum time until the logs are purged. A snapshot whose end was lost is resent only after 120 s, and one
/// of the two remaining nodes may first need a snapshot from the other.
const LAG_MAX: Duration = Duration::from_secs(150);
/// Puts and increments per seed. Set `QUORATE_OPERATIONS=10000` for a long run.
const OPERATIONS_DEFAULT: u64 = 300;

/// Sets the size of the deduplication window in the catalog, and waits for the range to apply it.
async fn limit_window(world: &SharedWorld) {
    let raft = world.raft(0).unwrap();
    let change = |base: &quorate_proto::internal::Catalog| {
        let mut next = base.clone();
        next.epoch += 1;
        next.settings.insert("window-results".to_owned(), WINDOW.to_string());
        Ok(next)
    };
    raft.update_catalog(deadline_in(RECOVERY_TIMEOUT), change).await.unwrap();
    // The leader checks the catalog a few times per second.
    tokio::time::sleep(Duration::from_secs(1)).await;
}

/// Isolates one node until the others have purged the entries that it needs, so that it can only catch up
/// from a snapshot.
async fn lag_behind_a_snapshot(world: &SharedWorld, deadline: Instant) {
    let leader = world.await_leader().await;
    let lagging = (leader + 1 + world.random_below(2) as usize) % 3;
    let last = world.group(lagging).unwrap().applied().index;
    world.isolate(lagging);
    while Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
        if world.has_purged_past(lagging, last) {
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
    let lagging = lagging + 1;
    world.report_violation(format!(
        "the log was not purged past node {lagging}, which is at index {last}"
    ));
    world.network.heal();
}

async fn inject_faults(world: &SharedWorld) {
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(200 + world.random_below(300))).await;
        let leader = world.await_leader().await;
        match world.random_below(2) {
            0 => world.kill(leader),
            _ => world.cut_power(leader),
        }
        tokio::time::sleep(Duration::from_millis(world.random_below(800))).await;
        world.restart(leader).await.unwrap();
    }
    lag_behind_a_snapshot(world, deadline_in(LAG_MAX)).await;
    let leader = world.await_leader().await;
    world.kill(leader);
    tokio::time::sleep(Duration::from_millis(world.random_below(800))).await;
    world.restart(leader).await.unwrap();
}

async fn retries(world: SharedWorld) {
    limit_window(&world).await;
    let progress = Arc::<Progress>::default();
    let sender = |client| Sender::new(&world, client, &progress);
    let putters: Vec<_> = (1..=3).map(sender).collect();
    let puts: Vec<_> = putters.iter().map(|putter| tokio::spawn(putter.clone().run())).collect();
    let counts: Vec<_> = (11..=12).map(|client| tokio::spawn(sender(client).count())).collect();
    let wanted = number_from("QUORATE_OPERATIONS").unwrap_or(OPERATIONS_DEFAULT);
    let done = |count: &std::sync::atomic::AtomicU64| count.load(Ordering::Relaxed);
    while done(&progress.puts) < wanted || done(&progress.increments) < wanted {
        inject_faults(&world).await;
    }
    progress.stop.store(true, Ordering::Relaxed);
    for task in puts {
        task.await.unwrap();
    }
    let (mut added, mut unknown) = (0, 0);
    for task in counts {
        let (acknowledged, unresolved) = task.await.unwrap();
        added += acknowledged;
        unknown += unresolved;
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
    let (puts, disconnects) = (done(&progress.puts), done(&progress.disconnects));
    println!("{added} increments, {unknown} unknown, {puts} puts, {disconnects} disconnects");
    print_outcomes(&putters);
}

fn print_outcomes(putters: &[Arc<Sender>]) {
    let (mut applied, mut never, mut too_old) = (0, 0, 0);
    for putter in putters {
        for outcome in putter.outcomes.lock().values() {
            match outcome {
                PutOutcome::Applied(_) => applied += 1,
                PutOutcome::NotApplied => never += 1,
                PutOutcome::TooOld => too_old += 1,
            }
        }
    }
    println!("puts applied: {applied}, not applied: {never}, too old to tell: {too_old}");
}

/// Checks that each put's stored versions match the outcome reported to its client.
async fn check_puts(world: &SharedWorld, node: usize, putters: &[Arc<Sender>]) {
    let deadline = deadline_in(RECOVERY_TIMEOUT);
    let group = world.group(node).unwrap();
    while group.read_barrier(deadline_in(REQUEST_TIMEOUT)).await.is_err() {
        assert!(Instant::now() < deadline, "node {} does not serve", node + 1);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for putter in putters {
        for (sequence, outcome) in putter.outcomes.lock().iter() {
            let name = putter.key(*sequence);
            let (group, key) = world.group_of(node, "default", name.as_bytes()).unwrap();
            let history = group.table().history(&key, 10).unwrap();
            let revisions: Vec<u64> = history.iter().map(|entry| entry.revision).collect();
            let is_correct = match outcome {
                PutOutcome::Applied(revision) => revisions == [*revision],
                PutOutcome::NotApplied => revisions.is_empty(),
                PutOutcome::TooOld => revisions.len() <= 1,
            };
            if !is_correct {
                let node = node + 1;
                world.report_violation(format!(
                    "{name} on node {node}: {outcome:?}, but {revisions:?}"
                ));
            }
        }
    }
}

#[test]
fn writes_with_request_ids_are_applied_once() {
    let settings = Settings::default();
    run_all("writes_with_request_ids_are_applied_once", 2, &settings, retries);
}
