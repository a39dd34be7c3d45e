//! A retry at another node undoes no later write, whatever the client's clock shows.

use quorate_proto::internal::Forward;

use super::*;

const LEVELS: [&str; 4] = [LINEARIZABLE, LADDER, "eventual:quorum", "eventual:one"];

#[test]
fn a_write_that_is_resent_to_any_node_takes_effect_once() {
    let element = || vec!["e".into()];
    for (conflict, resent, later, expected) in [
        ("siblings", put("old"), put("new"), &["new"][..]),
        ("siblings", Update::Delete, put("new"), &["new"]),
        ("set", Update::Add(element()), Update::Remove(element()), &[]),
        ("counter", Update::Increment(1), Update::Increment(10), &["11"]),
    ] {
        with_cluster(21, |world| async move {
            let keyspace = Keyspace::create(&world, "mixed", conflict).await;
            for at in LEVELS {
                let id = keyspace.new_id();
                let first =
                    keyspace.send(keyspace.followers[0], at, resent.clone(), at, id).await.unwrap();
                keyspace.write(keyspace.leader, at, later.clone(), "eventual:all").await;
                // Other nodes learn of a write at `one` when its batch commits.
                sleep(Duration::from_millis(20)).await;
                for node in 0..4 {
                    let retry = keyspace.send(node, at, resent.clone(), at, id).await.unwrap();
                    assert!(retry.receipt.replayed, "{at}: {retry:?}");
                    assert_eq!(retry.is_linearizable(), first.is_linearizable(), "{at}");
                    assert!(!first.is_linearizable() || retry.typed == first.typed, "{at}");
                }
                assert_eq!(keyspace.settled(at).await, expected, "{resent:?} at {at}");
            }
        });
    }
}

#[test]
fn a_ladder_discards_its_deltas_if_the_log_has_its_request() {
    with_cluster(22, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let id = keyspace.new_id();
        keyspace.send(0, "k", put("old"), LINEARIZABLE, id).await.unwrap();
        keyspace.write(0, "k", put("new"), LINEARIZABLE).await;
        for node in [0, 1, 2, 3].repeat(2) {
            let retry = keyspace.send(node, "k", put("old"), LADDER, id).await.unwrap();
            assert!(retry.is_linearizable() && retry.receipt.replayed);
        }
        assert_eq!(keyspace.settled("k").await, ["new"]);
    });
}

#[test]
fn a_retry_whose_first_attempt_is_unknown_keeps_later_values() {
    with_cluster(23, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        // This node may have the first attempt.
        world.isolate(keyspace.stand_in);
        sleep(SETTLE).await;
        for (at, skew_us) in LEVELS[1..].iter().zip([0, 10_000_000, -120_000_000]) {
            let mut id = keyspace.new_id();
            id.first_tried = id.first_tried.saturating_add_signed(skew_us);
            sleep(Duration::from_millis(100)).await;
            keyspace.write(keyspace.leader, at, put("later"), "eventual:all").await;
            sleep(Duration::from_millis(100)).await;
            id.retry_age_us = Some(200_000);
            let retry = keyspace.send(keyspace.leader, at, put("retried"), at, id).await.unwrap();
            assert!(!retry.is_linearizable());
            assert_eq!(retry.receipt.fallback, "retry");
        }
        for at in &LEVELS[1..] {
            assert_eq!(keyspace.settled(at).await, ["later", "retried"]);
        }
    });
}

#[test]
fn a_retry_that_all_nodes_deny_replaces_recent_values_whatever_the_clocks() {
    for mode in ["mixed", "eventual"] {
        with_cluster(41, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            sleep(SETTLE).await;
            world.skew_clocks([80_000, 0, 0, 0]);
            for at in &LEVELS[if mode == "mixed" { 1 } else { 2 }..] {
                for skew_us in [0, 1_000_000, -3_000_000] {
                    for (update, expected) in [(Update::Delete, &[][..]), (put("new"), &["new"])] {
                        keyspace.write(0, "k", put("old"), "eventual:all").await;
                        let mut id =
                            v1::RequestId { retry_age_us: Some(1_000), ..keyspace.new_id() };
                        id.first_tried = world.nodes[1].now().0.saturating_add_signed(skew_us);
                        let retry = keyspace.send(1, "k", update, at, id).await.unwrap();
                        assert_eq!(retry.receipt.fallback, "", "{mode} {at} {skew_us}");
                        sleep(Duration::from_millis(300)).await;
                        assert_eq!(
                            keyspace.read(2, "k", "eventual:all").await,
                            expected,
                            "{mode} {at} {skew_us}"
                        );
                    }
                }
            }
        });
    }
}

#[test]
fn a_retry_at_an_eventual_level_keeps_what_followed_its_linearizable_attempt() {
    with_cluster(42, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let id = keyspace.new_id();
        keyspace.send(0, "k", Update::Delete, LINEARIZABLE, id).await.unwrap();
        sleep(Duration::from_millis(100)).await;
        keyspace.write(0, "k", put("later"), "eventual:all").await;
        let retry = v1::RequestId { retry_age_us: Some(100_000), ..id };
        keyspace.send(1, "k", Update::Delete, "eventual:quorum", retry).await.unwrap();
        assert_eq!(keyspace.settled("k").await, ["later"]);
    });
}

#[test]
fn a_first_attempt_that_arrives_after_its_retry_erases_nothing() {
    for mode in ["mixed", "eventual"] {
        with_cluster(43, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            let (isolated, mut attempts) = (keyspace.followers[0], Vec::new());
            // The retries reach a node that replicates them only through hints, which have no request IDs.
            world.isolate(isolated);
            sleep(SETTLE).await;
            for node in (0..4).filter(|node| *node != isolated) {
                for update in [put("older"), Update::Delete] {
                    let (key, id) = (format!("k{}", attempts.len()), keyspace.new_id());
                    let retry = v1::RequestId { retry_age_us: Some(1), ..id };
                    keyspace
                        .send(isolated, &key, update.clone(), "eventual:one", retry)
                        .await
                        .unwrap();
                    attempts.push((node, key, update, id));
                }
            }
            world.network.heal();
            sleep(SETTLE).await;
            for (node, key, update, id) in attempts {
                keyspace.write(node, &key, put("newer"), "eventual:all").await;
                _ = keyspace.send(node, &key, update.clone(), "eventual:one", id).await;
                assert_eq!(keyspace.settled(&key).await, ["newer"], "{mode}: {update:?} at {node}");
            }
        });
    }
}

#[test]
fn a_client_with_a_wrong_clock_writes_at_every_level() {
    with_cluster(24, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "counter").await;
        for skew_us in [10_000_000, -120_000_000] {
            for (node, at) in LEVELS.into_iter().enumerate() {
                let mut id = keyspace.new_id();
                id.first_tried = id.first_tried.saturating_add_signed(skew_us);
                keyspace.send(node, "k", Update::Increment(1), at, id).await.unwrap();
            }
        }
        assert_eq!(keyspace.settled("k").await, ["8"]);
    });
}

#[test]
fn a_retry_is_newer_than_the_write_before_its_first_attempt() {
    with_cluster(25, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "last_write_wins").await;
        // Slow links make the measured clock offsets uncertain.
        (0..4).for_each(|node| keyspace.delay_to(node, 40));
        sleep(SETTLE * 10).await;
        keyspace.write(keyspace.leader, "k", put("earlier"), "eventual:one").await;
        sleep(Duration::from_millis(3)).await;
        let id = v1::RequestId { retry_age_us: Some(1), ..keyspace.new_id() };
        keyspace.send(keyspace.leader, "k", put("retried"), "eventual:one", id).await.unwrap();
        assert_eq!(keyspace.settled("k").await, ["retried"]);
    });
}

#[test]
fn a_retry_reports_that_its_first_attempt_read_no_quorum() {
    with_cluster(26, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let (node, ladder) = (keyspace.followers[0], "eventual:quorum@500 > eventual:one");
        world.isolate(node);
        sleep(SETTLE).await;
        let id = keyspace.new_id();
        keyspace.send(node, "k", put("v"), ladder, id).await.unwrap();
        assert_eq!(keyspace.settled("k").await, ["v"]);
        let receipt = keyspace.send(node, "k", put("v"), ladder, id).await.unwrap().receipt;
        assert_eq!((receipt.rung, receipt.fallback.as_str()), (0, "primaries"));
    });
}

/// Calls `test` with each kind of keyspace, a write, and the write that removes its value.
fn with_each_removal(seed: u64, test: impl AsyncFn(&Keyspace<'_>, &str, &Update, &Update)) {
    let element = || vec!["v".into()];
    for (mode, conflict, write, removal) in [
        ("mixed", "siblings", put("v"), Update::Delete),
        ("eventual", "last_write_wins", put("v"), Update::Delete),
        ("mixed", "set", Update::Add(element()), Update::Remove(element())),
    ] {
        with_cluster(seed, async |world| {
            let keyspace = Keyspace::create(&world, mode, conflict).await;
            test(&keyspace, "eventual:one", &write, &removal).await;
            if mode == "mixed" {
                test(&keyspace, LADDER, &write, &removal).await;
            }
        });
    }
}

/// The ID of a retry that is sent now.
fn retry_of(keyspace: &Keyspace<'_>, id: v1::RequestId) -> v1::RequestId {
    let age_us = keyspace.world.nodes[0].now().0 - id.first_tried;
    v1::RequestId { retry_age_us: Some(age_us.max(1)), ..id }
}

#[test]
fn a_retry_at_a_node_that_missed_its_first_attempt_restores_no_value() {
    with_each_removal(27, async |keyspace, at, write, removal| {
        let (id, lagging) = (keyspace.new_id(), keyspace.followers[0]);
        keyspace.world.isolate(lagging);
        sleep(SETTLE).await;
        keyspace.send(keyspace.leader, at, write.clone(), at, id).await.unwrap();
        keyspace.write(keyspace.leader, at, removal.clone(), "eventual:quorum").await;
        assert_eq!(keyspace.settled(at).await, [""; 0]);
        let retry = keyspace.send(lagging, at, write.clone(), at, retry_of(keyspace, id)).await;
        assert!(retry.unwrap().receipt.replayed, "{at}");
        assert_eq!(keyspace.read(lagging, at, "eventual:one").await, [""; 0], "{at}");
        assert_eq!(keyspace.settled(at).await, [""; 0], "{at}");
    });
}

#[test]
#[ignore = "extended"]
fn attempts_on_both_sides_of_a_partition_are_removed_together() {
    with_each_removal(28, async |keyspace, at, write, removal| {
        sleep(SETTLE).await;
        let (majority, isolated) = (keyspace.leader, keyspace.followers[0]);
        for (first, second, remover) in [
            (majority, isolated, Some(majority)),
            (majority, isolated, Some(isolated)),
            (isolated, majority, Some(majority)),
            (isolated, majority, Some(isolated)),
            (majority, isolated, None),
            (isolated, majority, None),
        ] {
            let key = format!("{at}: {first}, then {second}, removed at {remover:?}");
            keyspace.world.isolate(isolated);
            sleep(SETTLE).await;
            let id = keyspace.new_id();
            keyspace.send(first, &key, write.clone(), at, id).await.unwrap();
            let retry = keyspace
                .send(second, &key, write.clone(), at, retry_of(keyspace, id))
                .await
                .unwrap();
            assert!(
                retry.is_linearizable() || retry.receipt.fallback == "retry",
                "{key}: {retry:?}"
            );
            if let Some(node) = remover {
                keyspace.write(node, &key, removal.clone(), "eventual:one").await;
            }
            assert_eq!(keyspace.settled(&key).await.is_empty(), remover.is_some(), "{key}");
        }
    });
}

#[test]
fn ladders_that_got_no_response_from_the_log_are_removed_together() {
    for (remover, expected) in [(Some(0), 0), (Some(1), 0), (None, 1)] {
        with_cluster(29, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let (id, nodes) = (keyspace.new_id(), [keyspace.leader, keyspace.followers[0]]);
            nodes.into_iter().for_each(|node| world.isolate(node));
            let first = keyspace.send(nodes[0], "k", put("v"), LADDER, id).await;
            let id = retry_of(&keyspace, id);
            let retry = keyspace.send(nodes[1], "k", put("v"), LADDER, id).await;
            assert!(!first.unwrap().is_linearizable() && !retry.unwrap().is_linearizable());
            if let Some(at) = remover {
                keyspace.write(nodes[at], "k", Update::Delete, "eventual:one").await;
            }
            sleep(SETTLE).await;
            assert_eq!(keyspace.settled("k").await.len(), expected, "{remover:?}");
        });
    }
}

#[test]
fn further_attempts_of_a_committed_ladder_do_not_erase_it() {
    for delay_ms in [0, 50, 200, 400] {
        with_cluster(30, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let (id, isolated) = (keyspace.new_id(), keyspace.followers[0]);
            let send =
                async |node, id| keyspace.send(node, "k", put("v"), LADDER, id).await.unwrap();
            world.isolate(isolated);
            assert!(send(keyspace.leader, id).await.is_linearizable());
            // Depending on the delay, the log discards the second attempt, or an eventual rung publishes it.
            let heal = async {
                sleep(Duration::from_millis(delay_ms)).await;
                world.network.heal();
            };
            tokio::join!(send(isolated, retry_of(&keyspace, id)), heal);
            send(isolated, retry_of(&keyspace, id)).await;
            assert!(!keyspace.settled("k").await.is_empty(), "{delay_ms} ms");
        });
    }
}

#[test]
fn a_context_that_has_seen_one_copy_of_a_write_replaces_both() {
    for (mode, at) in
        [("mixed", LINEARIZABLE), ("mixed", "eventual:quorum"), ("eventual", "eventual:all")]
    {
        with_cluster(44, async |world| {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            let (isolated, mut contexts) = (keyspace.followers[0], Vec::new());
            world.isolate(isolated);
            sleep(SETTLE).await;
            for reader in [isolated, keyspace.leader] {
                let (key, id) = (format!("read at {reader}"), keyspace.new_id());
                keyspace.send(isolated, &key, put("v"), "eventual:one", id).await.unwrap();
                let retry = retry_of(&keyspace, id);
                keyspace
                    .send(keyspace.leader, &key, put("v"), "eventual:one", retry)
                    .await
                    .unwrap();
                let got = world.call(reader, keyspace.get_request(&key, "eventual:one")).await;
                contexts.push((key, got.receipt.unwrap().context));
            }
            world.network.heal();
            // By now no node remembers the attempts.
            sleep(Duration::from_secs(if at == LINEARIZABLE { 800 } else { 6 })).await;
            for (key, context) in contexts {
                assert_eq!(keyspace.read(keyspace.leader, &key, at).await, ["v"], "{at}: {key}");
                let delete = requests::delete(&keyspace.name, &key).at(at);
                let delete = v1::DeleteRequest { context: Some(context), ..delete };
                assert_eq!(world.call(keyspace.leader, delete).await.deleted, 1, "{at}: {key}");
                assert_eq!(keyspace.read(keyspace.leader, &key, at).await, [""; 0], "{at}: {key}");
            }
        });
    }
}

#[test]
fn a_late_first_attempt_erases_nothing_on_a_node_that_is_cut_off_from_its_retry() {
    for clock in [v1::ClientClock::Estimated, v1::ClientClock::Corrected] {
        with_cluster(45, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let isolated = keyspace.followers[0];
            world.isolate(isolated);
            sleep(SETTLE).await;
            for (key, update) in [("put", put("older")), ("delete", Update::Delete)] {
                let id = v1::RequestId { clock: clock.into(), ..keyspace.new_id() };
                sleep(Duration::from_secs(1)).await;
                let retry = retry_of(&keyspace, id);
                keyspace
                    .send(keyspace.leader, key, update.clone(), "eventual:one", retry)
                    .await
                    .unwrap();
                keyspace.write(isolated, key, put("newer"), "eventual:one").await;
                _ = keyspace.send(isolated, key, update, "eventual:one", id).await;
            }
            assert_eq!(keyspace.settled("put").await, ["newer", "older"], "{clock:?}");
            assert_eq!(keyspace.settled("delete").await, ["newer"], "{clock:?}");
        });
    }
}

#[test]
fn a_retry_that_waits_for_most_of_its_timeout_does_not_blame_the_primaries() {
    with_cluster(45, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let [isolated, coordinator] = keyspace.followers;
        world.isolate(isolated);
        keyspace.delay(keyspace.leader, coordinator, 5);
        sleep(SETTLE).await;
        // The first request of an idle range needs more time than the shortest of these timeouts leaves.
        keyspace.write(coordinator, "k", put("first"), "eventual:quorum").await;
        let mut served = 0;
        for timeout in (500..620).step_by(3).map(Duration::from_millis) {
            let id = v1::RequestId {
                clock: v1::ClientClock::Corrected.into(),
                retry_age_us: Some(250_000),
                ..keyspace.new_id()
            };
            let request = requests::put(&keyspace.name, "k", "v").at("eventual:quorum").with_id(id);
            if let Ok(written) = world.request_with_timeout(coordinator, timeout, request).await {
                assert_eq!(written.receipt.unwrap().fallback, "retry", "{timeout:?}");
                served += 1;
            }
        }
        assert!(served > 0);
    });
}

#[test]
fn a_first_attempt_that_would_look_prompt_erases_nothing_after_its_retry() {
    for ahead_us in [0, 450_000] {
        with_cluster(45, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let isolated = keyspace.followers[0];
            world.isolate(isolated);
            sleep(SETTLE).await;
            let mut id =
                v1::RequestId { clock: v1::ClientClock::Estimated.into(), ..keyspace.new_id() };
            id.first_tried += ahead_us;
            sleep(Duration::from_millis(100)).await;
            let retry = v1::RequestId { retry_age_us: Some(100_000), ..id };
            keyspace
                .send(keyspace.leader, "k", Update::Delete, "eventual:one", retry)
                .await
                .unwrap();
            keyspace.write(isolated, "k", put("newer"), "eventual:one").await;
            _ = keyspace.send(isolated, "k", Update::Delete, "eventual:one", id).await;
            assert_eq!(keyspace.settled("k").await, ["newer"], "{ahead_us}");
        });
    }
}

#[test]
fn a_retry_without_the_time_to_wait_for_its_first_attempt_times_out() {
    with_cluster(45, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        world.isolate(keyspace.followers[0]);
        sleep(SETTLE).await;
        for at in ["eventual:one", "eventual:quorum,strict"] {
            let id =
                v1::RequestId { clock: v1::ClientClock::Estimated.into(), ..keyspace.new_id() };
            sleep(Duration::from_millis(100)).await;
            let retry = v1::RequestId { retry_age_us: Some(100_000), ..id };
            let request = requests::put(&keyspace.name, at, "v").at(at).with_id(retry).untyped();
            let timeout = Duration::from_millis(300);
            let sent = world.request_with_timeout(keyspace.leader, timeout, request).await;
            assert_eq!(sent.unwrap_err().to_string(), "the request timed out", "{at}");
        }
    });
}

#[test]
fn a_retry_from_a_clock_that_is_ahead_succeeds_only_if_all_nodes_hear_of_it() {
    with_cluster(48, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let (other, at, delay) = (keyspace.followers[0], "eventual:one", Duration::from_secs(4));
        sleep(SETTLE).await;
        let send_retry = async |key| {
            let mut id =
                v1::RequestId { clock: v1::ClientClock::Estimated.into(), ..keyspace.new_id() };
            id.first_tried += delay.as_micros() as u64;
            let retry = v1::RequestId { retry_age_us: Some(1), ..id };
            (id, keyspace.send(keyspace.leader, key, put("older"), at, retry).await)
        };
        let (first, retried) = send_retry("k").await;
        retried.unwrap();
        sleep(delay).await;
        keyspace.write(other, "k", put("newer"), at).await;
        _ = keyspace.send(other, "k", put("older"), at, first).await;
        assert_eq!(keyspace.settled("k").await, ["newer"]);

        world.isolate(other);
        sleep(SETTLE).await;
        let error = send_retry("cut off").await.1.unwrap_err();
        assert_eq!(error.effect(), quorate_types::Effect::Unknown);
    });
}

#[test]
fn a_late_batch_or_prefix_delete_erases_nothing() {
    for clock in [v1::ClientClock::Estimated, v1::ClientClock::Corrected] {
        with_cluster(47, async |world| {
            let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
            let isolated = keyspace.followers[0];
            world.isolate(isolated);
            let id = v1::RequestId { clock: clock.into(), ..keyspace.new_id() };
            sleep(SETTLE).await;
            for key in ["put", "delete"] {
                keyspace.write(isolated, key, put("newer"), "eventual:one").await;
            }
            let operations = vec![requests::op_put("put", "older"), requests::op_delete("delete")];
            let batch = requests::batch(&keyspace.name, operations).at("eventual:one").with_id(id);
            let served = world.request_with_timeout(isolated, SETTLE, batch).await;
            let is_refused = clock == v1::ClientClock::Estimated;
            assert_eq!(served.is_err(), is_refused);
            if is_refused {
                let delete = requests::delete(&keyspace.name, "d").at("eventual:one").with_id(id);
                let delete = v1::DeleteRequest { prefix: true, ..delete };
                let refused = world.request_with_timeout(isolated, SETTLE, delete).await;
                assert_eq!(v1::Error::from(refused.unwrap_err()).reason, "CLOCK_SKEW");
            }
            assert_eq!(keyspace.settled("put").await[0], "newer", "{clock:?}");
            assert_eq!(keyspace.settled("delete").await, ["newer"], "{clock:?}");
        });
    }
}

#[test]
fn a_retried_delete_that_cannot_be_ordered_is_not_acknowledged() {
    with_cluster(46, async |world| {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        world.isolate(keyspace.stand_in);
        sleep(SETTLE).await;
        keyspace.write(keyspace.leader, "k", put("earlier"), "eventual:all").await;
        sleep(Duration::from_millis(200)).await;
        // The client's clock is one second slow.
        let mut id = v1::RequestId { retry_age_us: Some(1_000), ..keyspace.new_id() };
        id.first_tried -= 1_000_000;
        let refused =
            keyspace.send(keyspace.leader, "k", Update::Delete, "eventual:quorum", id).await;
        assert_eq!(refused.unwrap_err().effect(), quorate_types::Effect::Unknown);

        // A client that corrects its clock learns the cluster's time instead, and succeeds with it.
        id.set_clock(v1::ClientClock::Estimated);
        let refused =
            keyspace.send(keyspace.leader, "k", Update::Delete, "eventual:quorum", id).await;
        let cluster_time: u64 =
            v1::Error::from(refused.unwrap_err()).metadata["cluster_time"].parse().unwrap();
        id.set_clock(v1::ClientClock::Corrected);
        id.first_tried = cluster_time - 1_000;
        keyspace.send(keyspace.leader, "k", Update::Delete, "eventual:quorum", id).await.unwrap();
        assert_eq!(keyspace.settled("k").await, [""; 0]);
    });
}

#[test]
fn a_forwarded_attempt_at_a_node_that_missed_its_retry_erases_nothing() {
    with_cluster(46, async |world| {
        let keyspace = Keyspace::create(&world, "eventual", "siblings").await;
        let ([late, other], id) = (keyspace.followers, keyspace.new_id());
        let (sender, range) =
            (&world.nodes[keyspace.stand_in], world.range_of(&keyspace.name, "k"));
        let forward_delete = async |node, id| {
            let delete = requests::delete(&keyspace.name, "k").at("eventual:quorum").with_id(id);
            let request =
                Some(v1::PipelineRequest { request: Some(delete.untyped()), ..Default::default() });
            let forward =
                Forward { range: range.0, timeout_ms: 1_000, request, ..Forward::default() };
            sender.call_peer(node_id(node), range, forward, SETTLE).await.unwrap();
        };
        world.isolate(late);
        sleep(Duration::from_millis(100)).await;
        forward_delete(other, retry_of(&keyspace, id)).await;
        keyspace.write(other, "k", put("newer"), "eventual:quorum").await;
        world.network.heal();
        assert!(sender.now().0 - id.first_tried < 480_000, "the attempt is certainly late");
        forward_delete(late, id).await;
        assert_eq!(keyspace.settled("k").await, ["newer"]);
    });
}

/// The earlier process may have executed the write, and a crash may have lost its record of that.
#[test]
fn a_write_that_was_forwarded_to_an_earlier_process_is_refused() {
    check(Bug::ForwardToAnyProcess, &[], async |keyspace| {
        let (sender, receiver) =
            (&keyspace.world.nodes[keyspace.stand_in], node_id(keyspace.leader));
        let range = sender.catalog().keyspace(&keyspace.name).unwrap().route(b"k").0.id;
        let put = requests::put(&keyspace.name, "k", "v").at("eventual:quorum");
        let request = Some(put.with_id(keyspace.new_id()).untyped());
        let forward = Forward {
            range: range.0,
            timeout_ms: 1_000,
            request: Some(v1::PipelineRequest { request, ..Default::default() }),
            incarnation: sender.peer_incarnation(receiver).unwrap() + 1,
            ..Forward::default()
        };
        let response = sender.call_peer(receiver, range, forward, SETTLE).await.unwrap();
        let values = keyspace.settled("k").await;
        assert_eq!(response.has_restarted, values.is_empty());
        values
    });
}
