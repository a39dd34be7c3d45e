//! What a group guarantees to eventual requests of a majority. Both windows are too short for random faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_proto::internal::{Command, Update, command::Operation};
use quorate_types::planted::{Bug, Bugs};
use tokio::time::{Instant, sleep};

use crate::simulation::clients::deadline_in;
use crate::simulation::guards::put_on_leader;
use crate::simulation::world::{RECOVERY_TIMEOUT, Settings, run};

#[test]
fn a_quorum_read_waits_for_the_entry_that_a_mark_names() {
    for planted in [Bugs::default(), Bug::OverlayMarkAsBit.into()] {
        run(0, Settings { planted, ..Settings::default() }, async |world| {
            let (leader, last) = put_on_leader(&world, "first").await;
            let mark = Arc::new(AtomicU64::new(last.index));
            for node in world.all() {
                let mark = mark.clone();
                let mark = move |_| if node == leader { 0 } else { mark.load(Ordering::Relaxed) };
                world.raft(node).unwrap().overlay_link().set_marks(mark);
            }
            let group = world.group(leader).unwrap();
            let read = async || {
                let deadline = deadline_in(Duration::from_millis(100));
                matches!(group.read_barrier_with_overlays(b"k", deadline).await, Ok(Some(_)))
            };
            assert!(read().await);
            mark.store(group.applied().index + 3, Ordering::Relaxed);
            assert_eq!(read().await, planted.has(Bug::OverlayMarkAsBit));
            for _ in 0..3 {
                put_on_leader(&world, "later").await;
            }
            assert!(read().await);
        });
    }
}

#[test]
fn a_new_leader_gives_no_context_before_it_has_applied_its_own_entry() {
    for planted in [Bugs::default(), Bug::ContextBeforeOwnEntry.into()] {
        let distance = Duration::from_millis(10);
        run(0, Settings { planted, distance, ..Settings::default() }, async |world| {
            let (old, last) = put_on_leader(&world, "first").await;
            world.isolate(old);
            let others = world.all().filter(|node| *node != old);
            let groups = Vec::from_iter(others.filter_map(|node| world.group(node)));
            let deadline = deadline_in(RECOVERY_TIMEOUT);
            let leader = loop {
                if let Some(leader) = groups.iter().find(|group| group.is_leader()) {
                    break leader;
                }
                assert!(Instant::now() < deadline, "no leader was elected");
                sleep(Duration::from_millis(1)).await;
            };
            let has_context = || {
                let update =
                    Update { is_retry: true, is_majority_write: true, ..Update::default() };
                let operation = Some(Operation::Update(Box::new(update)));
                leader
                    .add_committed_context(&mut Command { operation, ..Command::default() })
                    .is_some()
            };
            assert_eq!(leader.applied().term, last.term);
            assert_eq!(has_context(), planted.has(Bug::ContextBeforeOwnEntry));
            sleep(Duration::from_millis(200)).await;
            assert!(has_context());
            world.network.heal();
        });
    }
}
