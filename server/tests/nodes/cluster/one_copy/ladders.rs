//! The log decides linearizable updates and the first rung of ladders.

use futures::future::join_all;
use quorate_types::Effect;

use super::*;

#[test]
fn concurrent_linearizable_increments_return_distinct_sums() {
    with_cluster(11, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        let increments = (0..40).map(|n| {
            keyspace.write(n % 4, "k", Update::Increment(1), [LINEARIZABLE, LADDER][n / 4 % 2])
        });
        let written = join_all(increments).await;
        assert!(written.iter().all(Written::is_linearizable));
        for sum in 1..=40 {
            assert!(written.iter().any(|it| it.typed == Some(Value::Counter(sum))), "{sum}");
        }
        assert_eq!(keyspace.settled("k").await, ["40"]);
    });
}

#[test]
fn concurrent_ladder_puts_leave_the_last_value() {
    with_cluster(12, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let puts = (0..4).map(|node| keyspace.write(node, "k", put(&node.to_string()), LADDER));
        let written = join_all(puts).await;
        assert!(written.iter().all(Written::is_linearizable));
        let last = (0..4).max_by_key(|node| written[*node].receipt.revision).unwrap();
        assert_eq!(keyspace.settled("k").await, [last.to_string()]);
    });
}

#[test]
fn a_linearizable_increment_without_a_majority_has_no_effect() {
    with_cluster(13, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        let node = keyspace.followers[0];
        world.isolate(node);
        sleep(SETTLE).await;
        let refused =
            keyspace.send(node, "k", Update::Increment(1), LINEARIZABLE, keyspace.new_id());
        assert_eq!(refused.await.unwrap_err().effect(), Effect::None);
        assert_eq!(keyspace.settled("k").await, [""; 0]);
    });
}

#[test]
fn a_late_attempt_erases_nothing() {
    with_cluster(14, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        // The coordinator learns the leader's clock, so that its next attempt is sent at once.
        let coordinator = keyspace.followers[0];
        assert!(keyspace.write(coordinator, "other", put("v"), LADDER).await.is_linearizable());
        for to in 0..4 {
            keyspace.delay(coordinator, to, 200);
        }
        let late =
            keyspace.write(coordinator, "k", put("late"), "linearizable@40 > eventual:one").await;
        assert!(!late.is_linearizable());
        keyspace.write(keyspace.leader, "k", put("later"), LINEARIZABLE).await;
        assert_eq!(keyspace.settled("k").await, ["later", "late"]);
    });
}

#[test]
fn an_increment_whose_commit_is_unknown_to_its_coordinator_counts_once() {
    with_cluster(15, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        let (node, leader) = (keyspace.followers[0], keyspace.leader);
        keyspace.write(node, "k", Update::Increment(1), LADDER).await;
        world.network.block(node_id(leader), node_id(node));
        let id = keyspace.new_id();
        let short = "linearizable@40 > eventual:one";
        let fell_back = keyspace.send(node, "k", Update::Increment(10), short, id).await;
        assert!(!fell_back.unwrap().is_linearizable());
        // This increment must not fold the previous one.
        keyspace.write(node, "k", Update::Increment(100), "eventual:one").await;
        let retry = keyspace.send(leader, "k", Update::Increment(10), LINEARIZABLE, id).await;
        assert!(retry.unwrap().receipt.replayed, "the attempt was committed");
        assert_eq!(keyspace.settled("k").await, ["111"]);
    });
}

#[test]
fn a_slow_disk_delays_only_the_first_increment() {
    with_cluster(16, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        let node = keyspace.followers[0];
        keyspace.write(node, "k", Update::Increment(1), "eventual:one").await;
        world.disks[node].set_sync_latency(Duration::from_millis(300));
        keyspace.write(node, "k", Update::Increment(1), "eventual:one").await;
        for at in ["eventual:one", LADDER].repeat(3) {
            let written = keyspace.write(node, "k", Update::Increment(1), at).await;
            assert!(written.receipt.micros.unwrap().total < 250_000, "{written:?}");
        }
        assert_eq!(keyspace.settled("k").await, ["8"]);
    });
}

#[test]
fn a_quorum_rung_waits_for_a_log_that_was_too_slow_for_the_first_rung() {
    with_cluster(18, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        keyspace.delay_to(keyspace.leader, 60);
        let ladder = "linearizable@40 > eventual:quorum";
        let written = keyspace.write(keyspace.followers[0], "k", put("v"), ladder).await;
        assert!(!written.is_linearizable() && !written.receipt.tentative, "{written:?}");
        assert_eq!(keyspace.read(keyspace.leader, "k", LINEARIZABLE).await, ["v"]);
    });
}

#[test]
fn a_stand_in_does_not_show_a_write_that_the_log_is_deciding() {
    with_cluster(19, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        keyspace.delay_to(keyspace.leader, 60);
        let ladder = "linearizable@2000 > eventual:one";
        let write = keyspace.write(keyspace.stand_in, "k", put("v"), ladder);
        let reads = (0..60).map(async |turn| {
            sleep(Duration::from_millis(turn * 10)).await;
            let shown = keyspace.read(keyspace.stand_in, "k", "eventual:one").await;
            let committed = keyspace.read(keyspace.leader, "k", "stale").await;
            assert!(shown.len() <= committed.len(), "turn {turn}");
        });
        let (written, _) = tokio::join!(write, join_all(reads));
        assert!(written.is_linearizable(), "{written:?}");
    });
}

#[test]
fn a_stand_in_does_not_replace_a_write_that_the_log_is_deciding() {
    with_cluster(20, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let (node, leader) = (keyspace.stand_in, keyspace.leader);
        keyspace.delay(node, leader, 300);
        let ladder = "linearizable@2500 > eventual:one";
        let first = keyspace.write(node, "k", put("first"), ladder);
        let second = async {
            sleep(Duration::from_millis(100)).await;
            keyspace.write(node, "k", put("second"), "linearizable@1 > eventual:one").await
        };
        let (first, second) = tokio::join!(first, second);
        assert!(first.is_linearizable() && !second.is_linearizable(), "{first:?} {second:?}");
        let request = v1::GetRequest {
            at_revision: first.receipt.revision,
            ..keyspace.get_request("k", LINEARIZABLE)
        };
        assert_eq!(world.call(leader, request).await.entry.unwrap().value, "first");
    });
}
