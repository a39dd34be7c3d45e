//! Tentative watches report each eventual write when it becomes visible at the serving node, and again by
//! its dot when it is committed. Keyspaces without a log report only the former.

use std::collections::BTreeSet;

use quorate_proto::v1;
use quorate_proto::v1::watch_event::{Kind, State};
use quorate_types::Reason;
use tonic_types::StatusExt;

use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, await_settled, split};
use crate::cluster::watches::{Watcher, start_watch, watch, watch_error};
use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::{Leveled, ONE, delete, in_mode, put, text};

fn tentative(keyspace: &str, prefix: &'static str) -> v1::WatchRequest {
    v1::WatchRequest { tentative: true, ..watch(keyspace, prefix) }
}

/// Puts at `eventual:one` and returns the write's dot.
async fn put_at(
    world: &TestCluster,
    node: usize,
    keyspace: &str,
    key: &str,
    value: &str,
) -> String {
    world.call(node, put(keyspace, key, value).at(ONE)).await.dot
}

async fn delete_at(world: &TestCluster, node: usize, keyspace: &str, key: &'static str) -> String {
    world.call(node, delete(keyspace, key).at(ONE)).await.dot
}

impl Watcher {
    /// Reads until a write is reported in `state`. Returns the event's kind and value.
    async fn await_event(&mut self, state: State, dot: &str) -> (Kind, String) {
        loop {
            let is_match = |event: &&v1::WatchEvent| {
                event.state() == state && event.dots.iter().any(|it| it == dot)
            };
            if let Some(event) = self.events.iter().find(is_match) {
                let entry = event.entry.as_ref().unwrap();
                assert_eq!(entry.revision > 0, state == State::Committed);
                return (event.kind(), text(&entry.value));
            }
            self.receive().await;
        }
    }

    fn events_in(&self, state: State) -> Vec<&v1::WatchEvent> {
        let received = self.events.iter();
        received.filter(|event| event.state() == state).collect()
    }
}

/// A write on an isolated node is reported there immediately, and as committed after the partition heals.
#[test]
fn a_write_is_reported_when_visible_and_when_committed() {
    with_cluster(91, |world| async move {
        world.await_filled("default").await;
        let (leader, [isolated, _]) = world.followers("default", "t/k").await;
        let mut watcher = start_watch(&world, isolated, tentative("default", "t/")).await;
        let mut plain = start_watch(&world, isolated, watch("default", "t/")).await;
        world.isolate(isolated);
        let put = put_at(&world, isolated, "default", "t/k", "one").await;
        put_at(&world, isolated, "default", "other", "x").await;
        let replaced = put_at(&world, isolated, "default", "t/r", "old").await;
        let deleted = delete_at(&world, isolated, "default", "t/r").await;
        let received = watcher.await_event(State::Tentative, &put).await;
        assert_eq!(received, (Kind::Put, "one".to_owned()));
        let received = watcher.await_event(State::Tentative, &replaced).await;
        assert_eq!(received, (Kind::Put, "old".to_owned()));
        let received = watcher.await_event(State::Tentative, &deleted).await;
        assert_eq!(received, (Kind::Delete, String::new()));
        assert!(watcher.events_in(State::Committed).is_empty());
        world.network.heal();
        let received = watcher.await_event(State::Committed, &put).await;
        assert_eq!(received, (Kind::Put, "one".to_owned()));
        // These writes never became visible in the log, so they are reported as settled.
        while watcher.settled.len() < 2 {
            watcher.receive().await;
        }
        assert_eq!(watcher.settled, [replaced, deleted]);
        assert_eq!(watcher.events_in(State::Tentative).len(), 3);
        assert_eq!((watcher.events_in(State::Committed).len(), watcher.skipped), (1, 0));
        // A plain watch sees no tentative events, and a resumed watch starts with committed ones.
        while plain.events.is_empty() {
            plain.receive().await;
        }
        assert!(plain.events_in(State::Tentative).is_empty() && plain.events[0].dots.is_empty());
        let resumed = v1::WatchRequest {
            from_revision: plain.events[0].entry.as_ref().unwrap().revision,
            ..tentative("default", "t/")
        };
        let mut again = start_watch(&world, leader, resumed).await;
        again.await_event(State::Committed, &put).await;
        assert!(again.events_in(State::Tentative).is_empty());
    });
}

#[test]
fn a_watch_continues_through_a_split_and_a_merge() {
    with_cluster(97, |world| async move {
        world.create(KEYSPACE, v1::KeyspaceOptions::default()).await;
        world.await_filled(KEYSPACE).await;
        let node = world.replicas(KEYSPACE, "a").0.into_iter().find(|it| *it > 1).unwrap();
        let mut watcher = start_watch(&world, node, tentative(KEYSPACE, "")).await;
        world.isolate(node);
        let kept = put_at(&world, node, KEYSPACE, "a", "kept").await;
        let replaced = put_at(&world, node, KEYSPACE, "z", "old").await;
        let deleted = delete_at(&world, node, KEYSPACE, "z").await;
        watcher.await_event(State::Tentative, &deleted).await;
        split(&world, KEYSPACE, "m").await;
        world.network.heal();
        watcher.await_event(State::Committed, &kept).await;
        let has_outcome = |watcher: &Watcher, dot| {
            watcher.settled.contains(dot)
                || watcher.events_in(State::Committed).iter().any(|it| it.dots.contains(dot))
        };
        for _ in 0..100 {
            if has_outcome(&watcher, &replaced) && has_outcome(&watcher, &deleted) {
                break;
            }
            watcher.receive().await;
        }
        assert!(has_outcome(&watcher, &replaced) && has_outcome(&watcher, &deleted));

        merge(&world, "m").await;
        await_settled(&world).await;
        let merged = put_at(&world, node, KEYSPACE, "b", "merged").await;
        watcher.await_event(State::Committed, &merged).await;
        let later = put_at(&world, node, KEYSPACE, "z", "later").await;
        watcher.await_event(State::Tentative, &later).await;
        watcher.await_event(State::Committed, &later).await;
    });
}

/// A stalled reader loses tentative events and learns how many, but receives all committed events.
#[test]
fn a_slow_reader_skips_only_tentative_events() {
    with_cluster(92, |world| async move {
        const PUTS: usize = 60;
        let at = world.leader("default", "s/").await;
        let mut watcher = start_watch(&world, at, tentative("default", "s/")).await;
        let value = "v".repeat(64 << 10);
        let mut dots = BTreeSet::new();
        for number in 0..PUTS {
            dots.insert(put_at(&world, at, "default", &format!("s/{number}"), &value).await);
        }
        eventually("all is committed", || {
            let catalog = world.nodes[at].catalog();
            let (range, _) = catalog.keyspace("default").unwrap().route(b"s/");
            let absorbed = world.nodes[at].group(range.id).unwrap().absorbed_dots().0;
            dots.iter().all(|dot| absorbed.contains(dot.parse().unwrap()))
        })
        .await;
        let mut committed = BTreeSet::new();
        while committed.len() < PUTS {
            watcher.receive().await;
            let events = watcher.events_in(State::Committed);
            committed = events.iter().flat_map(|event| event.dots.clone()).collect();
        }
        assert_eq!(committed, dots);
        assert_eq!(watcher.events_in(State::Committed).len(), PUTS);
        let received = watcher.events_in(State::Tentative).len();
        println!("{received} of {PUTS} delivered, {} skipped", watcher.skipped);
        assert!(received < PUTS && watcher.skipped > 0);
    });
}

/// Without a log there are only tentative events, both at a replica and at a node that forwards the watch.
#[test]
fn an_eventual_keyspace_reports_tentative_events() {
    with_cluster(93, |world| async move {
        world.create("ev", in_mode("eventual")).await;
        let (holders, _) = world.replicas("ev", "e/k");
        assert!(holders.len() < world.nodes.len(), "one node must forward");
        let mut all = Vec::new();
        for node in 0..world.nodes.len() {
            all.push(start_watch(&world, node, tentative("ev", "e/")).await);
        }
        let one = put_at(&world, 0, "ev", "e/k", "one").await;
        put_at(&world, 1, "ev", "other", "x").await;
        let two = put_at(&world, 2, "ev", "e/j", "two").await;
        for watcher in &mut all {
            let received = watcher.await_event(State::Tentative, &one).await;
            assert_eq!(received, (Kind::Put, "one".to_owned()));
            let received = watcher.await_event(State::Tentative, &two).await;
            assert_eq!(received, (Kind::Put, "two".to_owned()));
        }
        // A delete removes what its coordinator sees.
        let gone = delete_at(&world, 3, "ev", "e/k").await;
        for watcher in &mut all {
            let received = watcher.await_event(State::Tentative, &gone).await;
            assert_eq!(received, (Kind::Delete, String::new()));
            assert_eq!((watcher.events.len(), watcher.skipped), (3, 0));
            assert!(watcher.positions.is_empty());
        }
    });
}

#[test]
fn watch_options_unsupported_by_the_mode_are_rejected() {
    with_cluster(94, |world| async move {
        for (name, mode) in [("strong", "strong"), ("ev", "eventual")] {
            world.create(name, in_mode(mode)).await;
        }
        let etcd = v1::KeyspaceOptions { api: "etcd".to_owned(), ..in_mode("strong") };
        world.create("etcd", etcd).await;
        let from = v1::WatchRequest { from_revision: 7, ..tentative("ev", "") };
        let previous = v1::WatchRequest { previous: true, ..tentative("ev", "") };
        let cases = [
            (tentative("strong", ""), "omit `tentative`"),
            (tentative("etcd", ""), "serves only the etcd API"),
            (watch("ev", ""), "set `tentative`"),
            (from, "become visible from now on"),
            (previous, "keeps no previous values"),
        ];
        for (request, expected_text) in cases {
            let status = watch_error(&world, request).await;
            let info = status.get_details_error_info().expect("details");
            assert_eq!(info.reason, Reason::FieldInvalid.as_str(), "{status}");
            assert!(status.message().contains(expected_text), "{expected_text}: {status}");
        }
    });
}

#[test]
fn a_value_that_is_absorbed_after_its_expiry_is_no_put_event() {
    with_cluster(98, |world| async move {
        world.await_filled("default").await;
        let (leader, [isolated, _]) = world.followers("default", "t/k").await;
        world.call(leader, put("default", "t/k", "old").at("eventual:all")).await;
        let mut all = start_watch(&world, leader, watch("default", "t/")).await;
        let only_puts = v1::WatchRequest { no_deletes: true, ..watch("default", "t/") };
        let mut puts = start_watch(&world, leader, only_puts).await;
        let only_deletes = v1::WatchRequest { no_puts: true, ..watch("default", "t/") };
        let mut deletes = start_watch(&world, leader, only_deletes).await;
        world.isolate(isolated);
        let expiring = v1::PutRequest { ttl_ms: 300, ..put("default", "t/k", "new") };
        world.call(isolated, expiring.at(ONE)).await;
        tokio::time::sleep(std::time::Duration::from_millis(350)).await;
        world.network.heal();
        while all.events.is_empty() {
            all.receive().await;
        }
        assert_eq!(all.events[0].kind(), Kind::Delete, "{:?}", all.events);
        while deletes.events.is_empty() {
            deletes.receive().await;
        }
        assert_eq!(deletes.events[0], all.events[0]);
        let revision = world.call(leader, put("default", "t/other", "x")).await.revision;
        puts.events_until(revision).await;
        assert!(puts.events.iter().all(|it| it.entry.as_ref().unwrap().key == "t/other"));
    });
}
