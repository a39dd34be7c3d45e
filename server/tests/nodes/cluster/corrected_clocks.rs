//! Clusters whose revisions are far ahead of their clocks, and clocks without a majority.

use std::time::Duration;

use quorate_cluster::environment::Clock;
use quorate_proto::internal::Command;
use quorate_proto::v1;
use quorate_types::Reason;
use quorate_types::causal::Update;
use tokio::time::sleep;

use crate::cluster::watches::{start_watch, watch};
use crate::cluster::world::{TestCluster, deadline, with_cluster};
use crate::requests::{Leveled, get, op_put, put, scan, strong, txn, update, with_policy};

const YEAR: Duration = Duration::from_secs(365 * 86_400);
const SECOND: Duration = Duration::from_secs(1);
const LONG_TTL: Duration = Duration::from_secs(40);
const SHORT_TTL: Duration = Duration::from_secs(2);
/// A keyspace, its mode and conflict policy, and a level.
const TARGETS: [(&str, &str, &str, &str); 6] = [
    ("strong", "strong", "", "linearizable"),
    ("mixed", "mixed", "", "eventual:all"),
    ("eventual", "eventual", "", "eventual:all"),
    ("logged-counters", "mixed", "counter", "linearizable"),
    ("mixed-counters", "mixed", "counter", "eventual:all"),
    ("eventual-counters", "eventual", "counter", "eventual:all"),
];

/// Commits an entry a year ahead, as a leader of an earlier release did with a wrong clock.
async fn move_range_ahead(world: &TestCluster, keyspace: &str) {
    move_range_ahead_by(world, keyspace, YEAR).await;
    sleep(SECOND).await;
}

async fn move_range_ahead_by(world: &TestCluster, keyspace: &str, lead: Duration) {
    let node = &world.nodes[world.leader(keyspace, "k").await];
    let range = world.range_of(keyspace, "k");
    let command = Command { proposed: node.now().saturating_add(lead).0, ..Command::default() };
    let group = node.group(range).unwrap();
    group.propose(command, deadline()).await.unwrap();
}

async fn set_clocks(world: &TestCluster, years: i64) {
    for clock in &world.clocks {
        clock.set_offset(years * YEAR.as_micros() as i64);
    }
    sleep(2 * SECOND).await;
}

async fn create_targets(world: &TestCluster) {
    for (name, mode, conflict, _) in TARGETS {
        world.create(name, with_policy(mode, conflict)).await;
    }
    sleep(SECOND).await;
}

fn put_with_ttl(keyspace: &str, key: &str, ttl: Duration) -> v1::PutRequest {
    v1::PutRequest { ttl_ms: ttl.as_millis() as u64, ..put(keyspace, key, "") }
}

async fn increment_counters(world: &TestCluster, key: &'static str, ttl: Duration) {
    for (keyspace, .., at) in TARGETS.into_iter().filter(|it| !it.2.is_empty()) {
        let request = v1::UpdateRequest {
            ttl_ms: ttl.as_millis() as u64,
            ..update(keyspace, key, Update::Increment(1)).at(at)
        };
        world.call(0, request).await;
    }
}

async fn write_all(world: &TestCluster, key: &'static str, ttl: Duration) {
    for (keyspace, .., at) in TARGETS.into_iter().filter(|it| it.2.is_empty()) {
        let request = put_with_ttl(keyspace, key, ttl).at(at);
        world.call(0, request).await;
    }
    increment_counters(world, key, ttl).await;
}

/// Checks that the key is gone if `sum` is zero. Otherwise it must report an expiry within [`LONG_TTL`].
async fn check_all(world: &TestCluster, key: &str, sum: i64) {
    for (keyspace, .., at) in TARGETS {
        let request = get(keyspace, key).at(at);
        let got = world.call(1, request).await;
        assert_eq!(got.found, sum > 0, "{keyspace}/{key}");
        let Some(entry) = got.entry else { continue };
        if let Some(typed) = got.typed {
            assert_eq!(typed.value, Some(v1::typed_value::Value::Counter(sum)), "{keyspace}/{key}");
        }
        let expiry = got.parts_expire_at.first().unwrap_or(&entry.expires_at);
        let now = world.clocks[1].now();
        assert!(
            (now.0..=now.saturating_add(LONG_TTL).0).contains(expiry),
            "{keyspace}/{key} expires at {expiry}, now {now}"
        );
    }
}

/// The size of the keyspace `eventual` on all nodes, including expired values that reads hide.
fn stored_bytes(world: &TestCluster) -> u64 {
    let catalog = world.nodes[0].catalog();
    let ranges = catalog.keyspace("eventual").unwrap().ranges.iter();
    let reports = ranges.flat_map(|range| {
        world.eventual_stores.iter().flat_map(move |store| store.report(range.id))
    });
    reports.map(|report| report.record_bytes).sum()
}

#[test]
fn values_from_before_and_after_a_leap_of_revisions_get_their_ttl() {
    with_cluster(421, |world| async move {
        create_targets(&world).await;
        write_all(&world, "old", LONG_TTL).await;
        move_range_ahead(&world, "default").await;
        write_all(&world, "new", SHORT_TTL).await;
        for key in ["old", "new"] {
            increment_counters(&world, key, SHORT_TTL).await;
            check_all(&world, key, 2).await;
        }
        let bytes_of_both = stored_bytes(&world);
        sleep(2 * SHORT_TTL).await;
        check_all(&world, "new", 0).await;
        sleep(LONG_TTL * 3 / 4).await;
        check_all(&world, "old", 2).await;
        assert!(stored_bytes(&world) < bytes_of_both * 3 / 4);
        sleep(LONG_TTL / 4).await;
        check_all(&world, "old", 0).await;
    });
}

async fn assert_watch_starts_with_put(world: &TestCluster, node: usize, from_revision: u64) {
    let request = v1::WatchRequest { from_revision, ..watch("default", "k") };
    let mut watcher = start_watch(world, node, request).await;
    while watcher.events.is_empty() {
        watcher.receive().await;
    }
    assert_eq!(watcher.events[0].kind(), v1::watch_event::Kind::Put);
}

#[test]
fn a_later_watch_reports_a_value_that_was_absorbed_after_a_leap_of_revisions() {
    with_cluster(423, |world| async move {
        world.await_filled("default").await;
        let (leader, [isolated, _]) = world.followers("default", "k").await;
        let from_revision = world.call(leader, put("default", "other", "")).await.revision;
        world.isolate(isolated);
        world.call(isolated, put_with_ttl("default", "k", LONG_TTL).at("eventual:one")).await;
        move_range_ahead(&world, "default").await;
        world.network.heal();
        sleep(5 * SECOND).await;
        // The lead of the revisions shrinks by more than the TTL.
        world.clocks.iter().for_each(|it| it.set_offset(2 * LONG_TTL.as_micros() as i64));
        sleep(3 * SECOND).await;
        assert_watch_starts_with_put(&world, leader, from_revision).await;
    });
}

#[test]
fn a_later_watch_reports_a_value_that_a_get_returned_during_a_small_lead() {
    with_cluster(424, |world| async move {
        world.await_filled("default").await;
        let (leader, [isolated, _]) = world.followers("default", "k").await;
        let from_revision = world.call(leader, put("default", "other", "")).await.revision;
        world.isolate(isolated);
        world.call(isolated, put_with_ttl("default", "k", 3 * SECOND).at("eventual:one")).await;
        move_range_ahead_by(&world, "default", Duration::from_millis(3_800)).await;
        world.network.heal();
        sleep(SECOND).await;
        assert!(world.call(leader, get("default", "k")).await.found);
        sleep(10 * SECOND).await;
        assert_watch_starts_with_put(&world, leader, from_revision).await;
    });
}

#[test]
fn values_written_while_all_clocks_are_wrong_get_their_ttl() {
    for years in [1, -1] {
        with_cluster(422, |world| async move {
            create_targets(&world).await;
            set_clocks(&world, years).await;
            write_all(&world, "during", 8 * SECOND).await;
            set_clocks(&world, 0).await;
            sleep(3 * SECOND).await;
            check_all(&world, "during", 1).await;
            sleep(5 * SECOND).await;
            check_all(&world, "during", 0).await;
            assert_eq!(world.nodes[0].expiry_clock().has_lead(), years > 0);
        });
    }
}

#[test]
fn a_range_that_is_ahead_keeps_scans_transactions_and_history() {
    with_cluster(423, |world| async move {
        world.create("parts", strong("hash(4)")).await;
        let first = world.put(0, "parts", "k", "1").await.revision;
        world.put(0, "parts", "k", "2").await;
        move_range_ahead(&world, "parts").await;
        let scan = |at| scan("parts", "").at(at);
        sleep(5 * SECOND).await;
        assert_eq!(world.nodes[0].local_report(false, "").await.node.unwrap().trouble, "");
        let puts = ["a", "b", "c", "d", "k"].map(|key| op_put(key, "3"));
        let request = txn("parts", puts.to_vec());
        world.call(0, request).await;
        sleep(2 * SECOND).await;
        for node in 0..world.nodes.len() {
            for at in ["bounded:1000", "linearizable", "stale"] {
                let page = world.call(node, scan(at)).await;
                assert_eq!(page.entries.len(), puts.len(), "{at}");
            }
        }
        let past = v1::GetRequest { at_revision: first, ..get("parts", "k") };
        assert_eq!(world.call(0, past).await.entry.unwrap().value, "1");
    });
}

#[test]
fn an_isolated_replica_with_future_revisions_reports_its_true_age() {
    with_cluster(424, |world| async move {
        world.put(0, "default", "k", "v").await;
        move_range_ahead(&world, "default").await;
        let (holders, leader) = world.replicas("default", "k");
        let follower = holders.into_iter().find(|it| Some(*it) != leader).unwrap();
        let age_ms = async |at: &str| {
            let got = world.request_with_timeout(follower, SECOND, get("default", "k").at(at));
            got.await.ok()?.receipt.unwrap().staleness_ms
        };
        assert_eq!(age_ms("bounded:5000").await, Some(0));
        world.isolate(follower);
        sleep(3 * SECOND).await;
        assert!(age_ms("bounded:5000").await >= Some(3_000));
        assert!(age_ms("stale").await >= Some(3_000));
        assert_eq!(age_ms("bounded:2000").await, None);
    });
}

#[test]
fn only_writes_with_a_ttl_are_refused_while_no_majority_agrees_on_the_time() {
    with_cluster(425, |world| async move {
        world.put(0, "default", "k", "v").await;
        for clock in &world.clocks[2..] {
            clock.set_offset(YEAR.as_micros() as i64);
        }
        sleep(SECOND).await;
        // A node that reaches both wrong clocks refuses all requests.
        world.isolate(3);
        sleep(3 * SECOND).await;
        let refused = world.request(0, put_with_ttl("default", "k", LONG_TTL)).await;
        assert_eq!(refused.unwrap_err().reason(), Some(Reason::ClockOffset));
        let revision = world.put(0, "default", "k", "v").await.revision;
        assert!(revision <= world.clocks[0].now().0);
    });
}
