//! A request sees, or replaces, the earlier writes at every level that overlaps its own.

use super::*;
use crate::requests::{batch, hashed, op_get, op_put, scan, txn};

const MAJORITIES: [&str; 3] = [LINEARIZABLE, "eventual:quorum", "eventual:all"];

/// The overlapping pairs of levels, each with the node of the second request and a key.
fn cases(keyspace: &Keyspace<'_>) -> Vec<(&'static str, &'static str, usize, String)> {
    let pairs = MAJORITIES.into_iter().flat_map(|first| MAJORITIES.map(|second| (first, second)));
    let pairs = pairs.chain([("eventual:one", "eventual:all"), ("eventual:all", "eventual:one")]);
    let has_log = keyspace.name.starts_with("mixed");
    let pairs =
        pairs.filter(|(first, second)| has_log || ![*first, *second].contains(&LINEARIZABLE));
    let nodes = [keyspace.followers[1], keyspace.stand_in];
    pairs
        .flat_map(|(first, second)| {
            nodes.map(|node| (first, second, node, format!("{first} {second} {node}")))
        })
        .collect()
}

#[test]
fn plain_values_behave_like_one_copy() {
    for mode in ["mixed", "eventual"] {
        with_cluster(1, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            let [writer, lagging] = keyspace.followers;
            keyspace.delay_to(lagging, 60);
            for (first, second, node, key) in cases(&keyspace) {
                keyspace.write(writer, &key, put("got"), first).await;
                assert_eq!(keyspace.read(node, &key, second).await, ["got"], "{key}");

                keyspace.write(writer, &key, put("scanned"), first).await;
                let scan = scan(&keyspace.name, &key).at(second);
                let page = world.call(node, scan).await;
                assert_eq!(page.entries[0].value, "scanned", "{key}");

                for (update, expected) in [(put("new"), &["new"][..]), (Update::Delete, &[])] {
                    let old = keyspace.write(writer, &key, put("old"), first).await;
                    let new = keyspace.write(node, &key, update, second).await;
                    assert_eq!([old.receipt.fallback, new.receipt.fallback], ["", ""], "{key}");
                    assert_eq!(
                        keyspace.read(writer, &key, "eventual:all").await,
                        expected,
                        "{key}"
                    );
                }
            }
        });
    }
}

#[test]
fn counters_and_sets_behave_like_one_copy() {
    with_cluster(2, |world| async move {
        let element = || vec!["e".into()];
        for (conflict, earlier, later, expected) in [
            ("counter", Update::Increment(1), Update::Increment(2), &["3"][..]),
            ("set", Update::Add(element()), Update::Remove(element()), &[]),
        ] {
            let keyspace = Keyspace::create(&world, "mixed", conflict).await;
            let [writer, lagging] = keyspace.followers;
            keyspace.delay_to(lagging, 60);
            for (first, second, node, key) in cases(&keyspace) {
                keyspace.write(writer, &key, earlier.clone(), first).await;
                let written = keyspace.write(node, &key, later.clone(), second).await;
                assert_eq!(written.typed.map_or(Vec::new(), typed_texts), expected, "{key}");
                assert_eq!(keyspace.read(writer, &key, "eventual:all").await, expected, "{key}");
            }
            keyspace.delay_to(lagging, 1);
        }
    });
}

#[test]
fn concurrent_quorum_puts_do_not_erase_each_other() {
    // The log orders the puts. Without a log, neither has seen the other.
    for (mode, values) in [("mixed", 1), ("eventual", 2)] {
        with_cluster(3, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "siblings").await;
            world.network.set_base_latency(Duration::from_millis(10));
            let [left, right] = keyspace.followers;
            futures::join!(
                keyspace.write(left, "k", put("a"), "eventual:quorum"),
                keyspace.write(right, "k", put("b"), "eventual:quorum")
            );
            assert_eq!(keyspace.settled("k").await.len(), values);
        });
    }
}

#[test]
fn a_stand_in_does_not_replace_a_slow_primary() {
    with_cluster(4, |world| async move {
        let keyspace = Keyspace::create(&world, "eventual", "siblings").await;
        let [writer, reader] = keyspace.followers;
        for node in [reader, keyspace.leader] {
            keyspace.delay(writer, node, 150);
        }
        keyspace.write(writer, "k", put("v"), "eventual:one").await;
        assert_eq!(keyspace.read(reader, "k", "eventual:all").await, ["v"]);
    });
}

#[test]
fn the_minority_reports_its_fallback_and_keeps_its_writes() {
    with_cluster(5, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let [near, far] = keyspace.followers;
        world.partition(&[keyspace.leader, near], &[far, keyspace.stand_in]);
        sleep(SETTLE).await;
        for (key, nodes) in [("a", [near, far]), ("b", [far, near])] {
            for (node, value) in nodes.into_iter().zip(["older", "newer"]) {
                let expected = if node == far { "primaries" } else { "" };
                let written = keyspace.write(node, key, put(value), "eventual:quorum").await;
                assert_eq!(written.receipt.fallback, expected);
                let got = world.call(node, keyspace.get_request(key, "eventual:quorum")).await;
                assert_eq!(got.receipt.unwrap().fallback, expected);
                let strict = keyspace.get_request(key, "eventual:quorum,strict");
                assert_eq!(world.request(node, strict).await.is_ok(), node == near);
            }
        }
        for key in ["a", "b"] {
            assert_eq!(keyspace.settled(key).await, ["newer", "older"]);
        }
    });
}

#[test]
fn strict_quorums_overlap_without_the_leader() {
    with_cluster(6, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let [writer, deleter] = keyspace.followers;
        let strict = "eventual:quorum,strict";
        world.isolate(deleter);
        keyspace.write(writer, "k", put("v"), strict).await;
        world.network.heal();
        world.isolate(keyspace.leader);
        let deleted = keyspace.write(deleter, "k", Update::Delete, strict).await;
        assert_eq!(deleted.receipt.fallback, "leader");
        assert_eq!(keyspace.settled("k").await, [""; 0]);
    });
}

#[test]
fn a_fence_finds_a_strict_write_that_missed_the_leader() {
    with_cluster(7, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        let (writer, leader) = (keyspace.followers[0], keyspace.leader);
        world.network.block(node_id(writer), node_id(leader));
        let written = keyspace.write(writer, "k", put("v"), "eventual:quorum,strict@60").await;
        assert_eq!(written.receipt.fallback, "leader");
        for fence in [false, true] {
            let request = keyspace.get_request("k", LINEARIZABLE).fenced(fence);
            assert_eq!(world.call(leader, request).await.found, fence);
        }
    });
}

#[test]
fn an_update_that_overtakes_another_removes_no_other_element() {
    with_cluster(8, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "set").await;
        let add = |element: &'static str| Update::Add(vec![element.into()]);
        let writer = keyspace.followers[0];
        keyspace.write(writer, "k", add("a"), "eventual:all").await;
        sleep(SETTLE).await;
        world.isolate(writer);
        keyspace.write(writer, "k", add("a"), "eventual:one").await;
        sleep(Duration::from_millis(30)).await;
        world.network.heal();
        keyspace.write(writer, "k", add("b"), "eventual:one").await;
        for _ in 0..30 {
            sleep(Duration::from_millis(10)).await;
            assert_eq!(keyspace.read(keyspace.leader, "k", LINEARIZABLE).await[0], "a");
        }
    });
}

#[test]
fn a_batch_applies_the_operations_of_one_key_in_order() {
    with_cluster(9, |world| async move {
        let keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        for node in 0..4 {
            let values = ["a", "b", "c", "d"].map(|it| format!("{it}{node}"));
            let operations = values.iter().flat_map(|it| [op_put("k", it), op_get("k")]);
            let request = batch(&keyspace.name, operations.collect()).at("eventual:quorum");
            let response = world.call(node, request).await;
            let read = response.results.iter().filter_map(|it| it.entry.as_ref());
            assert_eq!(read.map(|it| text(&it.value)).collect::<Vec<_>>(), values);
        }
    });
}

#[test]
fn the_only_primary_waits_for_a_committed_transaction() {
    with_cluster(10, |world| async move {
        let mut keyspace = Keyspace::create(&world, "mixed", "siblings").await;
        keyspace.name = "single".to_owned();
        let options = v1::KeyspaceOptions { replication: 1, ..hashed(8) };
        world.create(&keyspace.name, options).await;
        sleep(SETTLE).await;
        (0..4).for_each(|node| keyspace.delay_to(node, 20));
        let keys = ["a", "b", "c", "d"];
        for key in keys {
            let txn = txn(&keyspace.name, keys.map(|key| op_put(key, "txn")).into());
            let primary = |key| world.replicas(&keyspace.name, key).0[0];
            world.call(primary("a"), txn).await;
            keyspace.write(primary(key), key, put("later"), "eventual:all").await;
            assert_eq!(keyspace.settled(key).await, ["later"]);
        }
    });
}
