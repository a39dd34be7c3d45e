//! Updates of sets and maps that reach a replica out of order.

use quorate_proto::internal::envelope::Body;

use super::*;

fn put_field(name: &'static str, value: &str) -> Update {
    Update::Fields(vec![(name.into(), put(value))])
}

#[test]
fn a_replica_that_missed_updates_of_a_map_shows_the_state_of_the_next() {
    for mode in ["mixed", "eventual"] {
        with_cluster(31, |world| async move {
            let keyspace = Keyspace::create(&world, mode, "map").await;
            let [writer, reader] = keyspace.followers;
            for field in ["x", "y"] {
                keyspace.write(writer, "k", put_field(field, "old"), "eventual:all").await;
            }
            sleep(SETTLE).await;
            world.isolate(writer);
            for field in ["x", "y"] {
                keyspace.write(writer, "k", put_field(field, "missed"), "eventual:one").await;
            }
            sleep(Duration::from_millis(30)).await;
            world.network.heal();
            let written = keyspace.write(writer, "k", put_field("x", "new"), "eventual:one").await;
            sleep(Duration::from_millis(30)).await;
            let got = world.call(reader, keyspace.get_request("k", "eventual:one")).await;
            assert_eq!(got.typed.unwrap().value, written.typed, "{mode}");
        });
    }
}

#[test]
fn a_coordinator_whose_log_lags_shows_the_state_that_its_update_has_left() {
    let remove = Update::Fields(vec![("x".into(), Update::Delete)]);
    let cases = [
        ("map", [put_field("x", "old"), remove, put_field("x", "new")]),
        ("counter", [Update::Increment(1), Update::Delete, Update::Increment(4)]),
    ];
    for (policy, [first, missed, last]) in cases {
        with_cluster(33, |world| async move {
            let keyspace = Keyspace::create(&world, "mixed", policy).await;
            let (leader, [lagging, _]) = (keyspace.leader, keyspace.followers);
            keyspace.write(leader, "k", first, LADDER).await;
            sleep(SETTLE).await;
            let is_append = |body: &Body| matches!(body, Body::Append(_));
            world.network.lose_matching(node_id(lagging), is_append, Duration::from_millis(200));
            keyspace.write(leader, "k", missed, LINEARIZABLE).await;
            let written = keyspace.write(lagging, "k", last, LADDER).await;
            assert!(written.is_linearizable());
            let got = world.call(lagging, keyspace.get_request("k", "eventual:one")).await;
            assert_eq!(got.typed.unwrap().value, written.typed, "{policy}");
            let scan = requests::scan(&keyspace.name, "k").at("eventual:one");
            let page = world.call(lagging, scan.clone()).await;
            let expected = world.call(leader, scan).await;
            assert_eq!(page.entries[0].value, expected.entries[0].value, "{policy}");
        });
    }
}

#[test]
fn a_quorum_removes_an_element_that_a_tentative_write_has_added_again() {
    for others in [1, 2_000] {
        with_cluster(32, |world| async move {
            let keyspace = Keyspace::create(&world, "mixed", "set").await;
            let writer = keyspace.followers[0];
            let all = (0..=others).map(|n| format!("{n}").into()).collect();
            keyspace.write(writer, "k", Update::Add(all), LINEARIZABLE).await;
            sleep(SETTLE).await;
            world.isolate(writer);
            keyspace.write(writer, "k", Update::Add(vec!["0".into()]), "eventual:one").await;
            sleep(Duration::from_millis(30)).await;
            world.network.heal();
            let remove = Update::Remove(vec!["0".into()]);
            let removed = keyspace.write(writer, "k", remove, "eventual:quorum").await;
            assert_eq!(removed.receipt.fallback, "");
            assert_eq!(keyspace.read(keyspace.leader, "k", LINEARIZABLE).await.len(), others);
        });
    }
}
