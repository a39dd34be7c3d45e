//! What a client needs to keep the lifetime of the values that it merges: absolute expiries, and the lease in a get.

use std::time::Duration;

use quorate_proto::v1::{self, expect::State};
use quorate_types::Effect;
use tokio::time::sleep;

use crate::cluster::touch::touch;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Causal, Leveled, NEW_SESSION, ONE, compare_and_set, get, history, in_mode, lease_grant, mixed,
    put, sorted_values, text,
};

const ALL: &str = "eventual:all";
const LEVELS: [&str; 4] =
    ["linearizable", "linearizable@2000 > eventual:all", "eventual:quorum", ALL];

/// Reads the key `k` of `ks`, and replaces its values with one that expires at `expires_at`.
async fn replace(world: &TestCluster, node: usize, level: &str, expires_at: u64) {
    let context = Some(world.call(node, get("ks", "k").at(ALL)).await.receipt.unwrap().context);
    let expires_at = Some(expires_at);
    let write = v1::PutRequest { context, expires_at, ttl_ms: 500_000, ..put("ks", "k", level) };
    world.call(node, write.at(level)).await;
}

async fn expiry(world: &TestCluster, keyspace: &str, level: &str) -> Option<u64> {
    world.call(0, get(keyspace, "k").at(level)).await.entry.map(|it| it.expires_at)
}

async fn create_with_default_ttl(world: &TestCluster) {
    world.create("ks", v1::KeyspaceOptions { ttl_ms: Some(3_600_000), ..mixed("siblings") }).await;
    world.await_filled("ks").await;
}

fn with_lease(keyspace: &str, key: &str) -> v1::GetRequest {
    v1::GetRequest { with_lease: true, ..get(keyspace, key) }
}

#[test]
fn a_put_has_its_exact_expiry_at_every_level_and_through_every_node() {
    with_cluster(1, async |world| {
        create_with_default_ttl(&world).await;
        let now = world.call(0, put("ks", "k", "v")).await.revision;
        for (level, node) in LEVELS.into_iter().flat_map(|it| (0..4).map(move |node| (it, node))) {
            for expires_at in [now + 60_000_000, 0] {
                replace(&world, node, level, expires_at).await;
                assert_eq!(expiry(&world, "ks", ALL).await, Some(expires_at), "{level} at {node}");
            }
        }
    });
}

#[test]
fn a_put_whose_expiry_has_passed_leaves_no_value() {
    with_cluster(2, async |world| {
        create_with_default_ttl(&world).await;
        for level in LEVELS {
            let written = world.call(0, put("ks", "k", "v")).await.revision;
            replace(&world, 1, level, written).await;
            sleep(Duration::from_secs(2)).await;
            for at in ["linearizable", ALL] {
                assert_eq!(expiry(&world, "ks", at).await, None, "{level}, read at {at}");
            }
            let versions = world.call(0, history("ks", "k")).await.entries;
            let is_stored =
                versions.into_iter().flat_map(|it| it.version).any(|it| it.value == level);
            assert!(!is_stored, "{level}");
        }
    });
}

/// Puts a key, and returns the write of a merge that has read it.
async fn begin_merge(world: &TestCluster, key: &str, ttl_ms: u64) -> v1::PutRequest {
    world.call(0, v1::PutRequest { ttl_ms, ..put("ks", key, "old") }).await;
    let got = world.call(0, get("ks", key)).await;
    let expires_at = got.entry.map(|it| it.expires_at);
    v1::PutRequest { expires_at, ..put("ks", key, "merged") }
        .with_context(got.receipt.unwrap().context)
}

/// The values of a key with their expiries.
async fn lifetimes(world: &TestCluster, key: &str, level: &str) -> Vec<(String, u64)> {
    let got = world.call(1, get("ks", key).at(level)).await;
    got.entry.into_iter().chain(got.siblings).map(|it| (text(&it.value), it.expires_at)).collect()
}

#[test]
fn a_merge_takes_the_expiry_of_a_touch_between_its_read_and_its_write() {
    for conflict in ["siblings", "last_write_wins"] {
        with_cluster(6, async |world| {
            world.create("ks", mixed(conflict)).await;
            world.await_filled("ks").await;
            let mut expected = Vec::new();
            let replicas = world.replicas("ks", "k").0.into_iter().cycle();
            for (level, node) in LEVELS.into_iter().chain([ONE]).zip(replicas) {
                for (ttl_ms, touched_ms) in
                    [(1_000, 600_000), (900_000, 60_000), (0, 60_000), (900_000, 1)]
                {
                    let key = format!("{level}/{ttl_ms}/{touched_ms}");
                    let merge = begin_merge(&world, &key, ttl_ms).await;
                    let touched = world.call(0, touch("ks", &key, touched_ms)).await.revision;
                    // By then, the log has removed a value whose touch has ended it.
                    sleep(Duration::from_millis(if touched_ms == 1 { 2_000 } else { 0 })).await;
                    world.call(node, merge.at(level)).await;
                    let value = ("merged".to_owned(), touched + touched_ms * 1_000);
                    expected.push((key, Vec::from_iter((touched_ms > 1).then_some(value))));
                }
            }
            sleep(Duration::from_secs(2)).await;
            for (key, values) in expected {
                for level in ["linearizable", ALL] {
                    assert_eq!(lifetimes(&world, &key, level).await, values, "{conflict} {key}");
                }
            }
        });
    }
}

#[test]
fn a_merge_at_an_isolated_node_takes_the_expiry_of_the_touch_that_it_has_missed() {
    with_cluster(7, async |world| {
        world.create("ks", mixed("siblings")).await;
        world.await_filled("ks").await;
        let merge = begin_merge(&world, "k", 8_000).await;
        sleep(Duration::from_secs(1)).await;
        let (leader, [alone, _]) = world.followers("ks", "k").await;
        world.isolate(alone);
        let touched = world.call(leader, touch("ks", "k", 600_000)).await.revision;
        sleep(Duration::from_secs(2)).await;
        world.call(alone, merge.at(ONE)).await;
        sleep(Duration::from_secs(10)).await;
        world.network.heal();
        sleep(Duration::from_secs(10)).await;
        for level in ["linearizable", ALL] {
            let expected = ("merged".to_owned(), touched + 600_000_000);
            assert_eq!(lifetimes(&world, "k", level).await, [expected], "{level}");
        }
    });
}

#[test]
fn a_merge_at_an_isolated_node_stays_gone_after_a_touch_has_ended_its_key() {
    with_cluster(8, async |world| {
        world.create("ks", mixed("siblings")).await;
        world.await_filled("ks").await;
        let merge = begin_merge(&world, "k", 0).await;
        sleep(Duration::from_secs(1)).await;
        let (leader, [alone, _]) = world.followers("ks", "k").await;
        world.isolate(alone);
        world.call(leader, touch("ks", "k", 1_000)).await;
        sleep(Duration::from_secs(5)).await;
        world.call(alone, merge.at(ONE)).await;
        world.network.heal();
        sleep(Duration::from_secs(10)).await;
        for level in ["linearizable", ALL] {
            assert_eq!(lifetimes(&world, "k", level).await, [], "{level}");
        }
    });
}

#[test]
fn a_put_keeps_the_ttl_of_its_session_or_fails_without_an_effect() {
    with_cluster(9, async |world| {
        world.create("ks", mixed("siblings")).await;
        world.await_filled("ks").await;
        world.call(0, put("ks", "k", "permanent")).await;
        sleep(Duration::from_secs(1)).await;
        let (leader, [alone, _]) = world.followers("ks", "k").await;
        world.isolate(alone);
        sleep(Duration::from_secs(5)).await;
        let first = v1::PutRequest { ttl_ms: 600_000, ..put("ks", "k", "v") };
        let receipt = world.call(alone, first.at(ONE).in_session(&NEW_SESSION)).await.receipt;
        let next = v1::PutRequest { keep_ttl: true, ..put("ks", "k", "next") };
        let next = next.at("linearizable").in_session(&receipt.unwrap().session_token);
        let refused = world.request(leader, next.clone()).await.unwrap_err();
        assert_eq!(refused.effect(), Effect::None, "{refused}");
        world.network.heal();
        sleep(Duration::from_secs(10)).await;
        world.call(leader, next).await;
        assert!(expiry(&world, "ks", "linearizable").await.is_some_and(|at| at > 0));
    });
}

#[test]
fn a_compare_and_set_keeps_the_expiry() {
    with_cluster(3, async |world| {
        world.create("strong", in_mode("strong")).await;
        let at = world.call(0, put("strong", "k", "v")).await.revision + 60_000_000;
        let swap = compare_and_set("strong", "k", State::Present(true), "v");
        let swap = v1::CompareAndSetRequest { expires_at: Some(at), ttl_ms: 500_000, ..swap };
        for node in 0..4 {
            sleep(Duration::from_secs(1)).await;
            assert!(world.call(node, swap.clone()).await.succeeded);
            assert_eq!(expiry(&world, "strong", "linearizable").await, Some(at));
        }
    });
}

#[test]
fn a_get_reports_the_lease_of_a_value_that_it_returns() {
    for (conflict, lease) in [("siblings", 9), ("last_write_wins", 0)] {
        with_cluster(4, async |world| {
            world.create("ks", mixed(conflict)).await;
            world.await_filled("ks").await;
            world.call(0, lease_grant("ks", 9, 60_000)).await;
            // A follower has not applied the put when the read arrives.
            for node in 0..4 {
                let key = format!("key-{node}");
                world.call(0, v1::PutRequest { lease: 9, ..put("ks", &key, "leased") }).await;
                assert_eq!(world.call(node, with_lease("ks", &key).at(ALL)).await.lease, 9);
            }
            let stray =
                v1::PutRequest { context: Some(Default::default()), ..put("ks", "key-0", "stray") };
            world.call(0, stray.at(ALL)).await;
            world.call(0, put("ks", "key-1", "detached")).await;
            sleep(Duration::from_secs(1)).await;
            for (level, node) in ["linearizable", "stale", ONE, ALL].into_iter().zip(0..) {
                let got = world.call(node, with_lease("ks", "key-0").at(level)).await;
                assert_eq!(got.lease, lease, "{:?} at {level}", sorted_values(&got));
                assert_eq!(world.call(node, with_lease("ks", "key-1").at(level)).await.lease, 0);
            }
        });
    }
}

#[test]
fn an_invalid_expiry_is_refused_without_effect() {
    with_cluster(5, async |world| {
        for (keep_ttl, expires_at) in [(true, Some(0)), (false, Some(u64::MAX))] {
            let write = v1::PutRequest { keep_ttl, expires_at, ..put("default", "k", "v") };
            let error = world.request(0, write).await.unwrap_err();
            assert!(error.to_string().contains("expires_at"), "{error}");
            assert_eq!(error.effect(), Effect::None);
        }
    });
}
