//! Touch, and writes that keep a key's TTL.

use std::time::Duration;

use quorate_proto::v1::{self, expect::State};
use quorate_types::{Effect, Reason};
use tokio::time::sleep;

use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Causal, Leveled, ONE, Retryable, compare_and_set, delete, expect, get, in_mode, lease_grant,
    lease_revoke, mixed, put, sorted_values,
};

pub fn touch(keyspace: &str, key: &str, ttl_ms: u64) -> v1::TouchRequest {
    let (keyspace, key) = (keyspace.to_owned(), key.to_owned().into());
    v1::TouchRequest { keyspace, key, ttl_ms, ..v1::TouchRequest::default() }
}

fn keeping(keyspace: &str, key: &str, value: &str) -> v1::PutRequest {
    v1::PutRequest { keep_ttl: true, ..put(keyspace, key, value) }
}

async fn expiry(world: &TestCluster, keyspace: &str, key: &str) -> u64 {
    world.call(0, get(keyspace, key)).await.entry.unwrap().expires_at
}

#[test]
fn touch_extends_a_ttl_once_and_creates_no_key() {
    with_cluster(1, async |world| {
        world.create("strong", in_mode("strong")).await;
        for keyspace in ["default", "strong"] {
            world.call(0, v1::PutRequest { ttl_ms: 5_000, ..put(keyspace, "k", "v") }).await;
            let request_id = Some(world.request_id(7, 1));
            let request = v1::TouchRequest { request_id, ..touch(keyspace, "k", 20_000) };
            let first = world.call(1, request.clone()).await;
            sleep(Duration::from_secs(10)).await;
            for node in 0..4 {
                let again = world.call(node, request.clone()).await;
                assert_eq!((again.found, again.revision), (true, first.revision));
                assert_eq!(world.value(node, keyspace, "k").await.unwrap(), "v");
            }
            assert_eq!(expiry(&world, keyspace, "k").await, first.revision + 20_000_000);
            sleep(Duration::from_secs(15)).await;
            assert!(!world.call(2, touch(keyspace, "k", 20_000)).await.found);
            assert_eq!(world.value(0, keyspace, "k").await, None);
        }
    });
}

#[test]
fn touch_keeps_siblings_and_the_winner_at_every_level() {
    for (conflict, expected) in [("siblings", &["a", "b"][..]), ("last_write_wins", &["a"])] {
        with_cluster(2, async |world| {
            world.create("ks", mixed(conflict)).await;
            world.await_filled("ks").await;
            for (node, value) in ["b", "a"].into_iter().enumerate() {
                let context = Some(Default::default());
                let write = v1::PutRequest { context, ttl_ms: 8_000, ..put("ks", "k", value) };
                world.call(node, write.at(ONE)).await;
                sleep(Duration::from_secs(1)).await;
            }
            assert!(world.call(0, touch("ks", "k", 30_000)).await.found);
            for (wait_secs, expected) in [(15, expected), (20, &[])] {
                sleep(Duration::from_secs(wait_secs)).await;
                for at in ["linearizable", ONE, "eventual:all"] {
                    let got = world.call(1, get("ks", "k").at(at)).await;
                    assert_eq!(sorted_values(&got), expected, "{conflict} at {at}");
                }
            }
        });
    }
}

#[test]
fn a_put_or_compare_and_set_keeps_the_exact_expiry() {
    with_cluster(3, async |world| {
        // The TTL is that of a new key.
        let write = |value| v1::PutRequest { ttl_ms: 10_000, ..keeping("default", "k", value) };
        let created = world.call(0, write("1")).await.revision;
        sleep(Duration::from_secs(3)).await;
        world.call(1, write("2")).await;
        let swap = v1::CompareAndSetRequest {
            key: "k".into(),
            value: "3".into(),
            expect: expect(State::Value("2".into())),
            keyspace: "default".to_owned(),
            keep_ttl: true,
            ..v1::CompareAndSetRequest::default()
        };
        assert!(world.call(2, swap).await.succeeded);
        assert_eq!(expiry(&world, "default", "k").await, created + 10_000_000);
        sleep(Duration::from_secs(10)).await;
        assert_eq!(world.value(0, "default", "k").await, None);

        world.put(0, "default", "k", "permanent").await;
        world.call(3, write("4")).await;
        assert_eq!(expiry(&world, "default", "k").await, 0);
    });
}

#[test]
fn keeping_the_ttl_of_a_missing_key_creates_no_permanent_one() {
    with_cluster(8, async |world| {
        world.create("strong", in_mode("strong")).await;
        for keyspace in ["default", "strong"] {
            let write = keeping(keyspace, "k", "v").with_id(world.request_id(7, 1));
            let create = compare_and_set(keyspace, "k", State::Absent(true), "v");
            let create = v1::CompareAndSetRequest { keep_ttl: true, ..create };
            for node in 0..4 {
                let errors = [
                    world.request(node, write.clone()).await.unwrap_err(),
                    world.request(node, create.clone()).await.unwrap_err(),
                ];
                let errors = errors.map(|it| (it.reason(), it.effect()));
                assert_eq!(errors, [(Some(Reason::KeyNotFound), Effect::None); 2]);
            }
            assert_eq!(world.value(0, keyspace, "k").await, None);
        }
        world.create("ks", v1::KeyspaceOptions { ttl_ms: Some(60_000), ..mixed("siblings") }).await;
        let created = world.call(0, keeping("ks", "k", "v")).await.revision;
        assert_eq!(expiry(&world, "ks", "k").await, created + 60_000_000);
        world.call(0, lease_grant("default", 9, 60_000)).await;
        world.call(0, v1::PutRequest { lease: 9, ..keeping("default", "k", "leased") }).await;
    });
}

#[test]
fn a_context_leaves_out_the_value_that_a_node_hides_because_it_has_missed_a_touch() {
    with_cluster(9, async |world| {
        world.await_filled("default").await;
        let levels = [ONE, "stale", "bounded:60000"];
        for key in levels.into_iter().chain(["deleted", "overwritten"]) {
            world.call(0, v1::PutRequest { ttl_ms: 8_000, ..put("default", key, "tea") }).await;
        }
        sleep(Duration::from_secs(1)).await;
        let (leader, [alone, _]) = world.followers("default", "deleted").await;
        world.isolate(alone);
        for key in levels.into_iter().chain(["deleted", "overwritten"]) {
            assert!(world.call(leader, touch("default", key, 600_000)).await.found);
        }
        sleep(Duration::from_secs(10)).await;
        let read = async |key: &str, level: &str| {
            let got = world.call(alone, get("default", key).at(level)).await;
            assert!(!got.found, "{level}");
            got.receipt.unwrap().context
        };
        for level in levels {
            let write = put("default", level, "milk").with_context(read(level, level).await);
            world.call(alone, write.at(ONE)).await;
        }
        let removal = delete("default", "deleted").with_context(read("deleted", ONE).await);
        world.call(alone, removal.at(ONE)).await;
        world.call(alone, put("default", "overwritten", "milk").at(ONE)).await;
        // The node removes no expired value, and its clients cannot merge what they do not see.
        for _ in 0..150 {
            let write = v1::PutRequest { ttl_ms: 100, ..put("default", "brief", "v") };
            world.call(alone, write.with_context(read("brief", ONE).await).at(ONE)).await;
            sleep(Duration::from_millis(150)).await;
        }
        world.network.heal();
        sleep(Duration::from_secs(10)).await;
        let merged = levels.map(|key| (key, &["milk", "tea"][..]));
        let others = [("deleted", &["tea"][..]), ("overwritten", &["milk"]), ("brief", &[])];
        for (key, expected) in merged.into_iter().chain(others) {
            let got = world.call(leader, get("default", key)).await;
            assert_eq!(sorted_values(&got), expected, "{key}");
        }
    });
}

#[test]
fn a_key_stays_attached_to_its_lease() {
    with_cluster(4, async |world| {
        world.call(0, lease_grant("default", 9, 60_000)).await;
        world.call(0, v1::PutRequest { lease: 9, ..put("default", "k", "1") }).await;
        world.call(1, keeping("default", "k", "2")).await;
        world.call(2, touch("default", "k", 600_000)).await;
        world.call(0, lease_revoke("default", 9)).await;
        assert_eq!(world.value(0, "default", "k").await, None);
    });
}

#[test]
fn what_the_log_cannot_serve_is_refused_without_effect() {
    with_cluster(5, async |world| {
        world.create("eventual", in_mode("eventual")).await;
        world.create("counters", mixed("counter")).await;
        let check = async |request: v1::TouchRequest, hint: &str| {
            let error = world.request(0, request).await.unwrap_err();
            assert!(error.to_string().contains(hint) && error.effect() == Effect::None, "{error}");
        };
        check(touch("default", "k", 0), "specify a TTL").await;
        check(touch("default", "k", 1).at(ONE), "linearizable").await;
        check(touch("eventual", "k", 1), "linearizable").await;
        check(touch("counters", "k", 1), "update").await;
        let ladder = keeping("default", "k", "v").at("linearizable@500 > eventual:one");
        assert!(world.request(0, ladder).await.unwrap_err().to_string().contains("keep_ttl"));
    });
}

#[test]
fn a_write_with_a_context_replaces_a_value_that_was_touched_after_the_read() {
    for level in ["linearizable", "eventual:quorum", ONE] {
        with_cluster(6, async |world| {
            world.await_filled("default").await;
            for key in ["deleted", "changed"] {
                world
                    .call(0, v1::PutRequest { ttl_ms: 60_000, ..put("default", key, "old") })
                    .await;
                let context = world.call(0, get("default", key)).await.receipt.unwrap().context;
                assert!(world.call(1, touch("default", key, 600_000)).await.found);
                if key == "deleted" {
                    world.call(2, delete("default", key).with_context(context).at(level)).await;
                } else {
                    world.call(2, put("default", key, "new").with_context(context).at(level)).await;
                }
            }
            sleep(Duration::from_secs(2)).await;
            for (key, expected) in [("deleted", &[][..]), ("changed", &["new"])] {
                assert_eq!(
                    sorted_values(&world.call(3, get("default", key)).await),
                    expected,
                    "{level}"
                );
            }
        });
    }
}

#[test]
fn the_other_side_of_a_partition_replaces_a_touched_value_but_does_not_expire_it() {
    for conflict in ["siblings", "last_write_wins"] {
        with_cluster(7, async |world| {
            world.create("ks", mixed(conflict)).await;
            world.await_filled("ks").await;
            let keys = ["deleted", "changed", "kept"];
            for key in keys {
                let write = v1::PutRequest { ttl_ms: 8_000, ..put("ks", key, "old") };
                world.call(0, write.at("eventual:all")).await;
            }
            sleep(Duration::from_secs(1)).await;
            let (leader, [alone, _]) = world.followers("ks", "kept").await;
            world.isolate(alone);
            sleep(Duration::from_secs(2)).await;
            world.call(alone, delete("ks", "deleted").at(ONE)).await;
            world.call(alone, put("ks", "changed", "new").at(ONE)).await;
            // This gives the isolated node a row with the old expiry. Under last-write-wins, it would delete the value.
            if conflict == "siblings" {
                world
                    .call(alone, delete("ks", "kept").with_context(bytes::Bytes::new()).at(ONE))
                    .await;
            }
            for key in keys {
                assert!(world.call(leader, touch("ks", key, 600_000)).await.found);
            }
            sleep(Duration::from_secs(10)).await;
            assert!(!world.call(alone, get("ks", "kept").at(ONE)).await.found);
            world.network.heal();
            sleep(Duration::from_secs(10)).await;
            for level in ["linearizable", ONE, "eventual:all"] {
                for (key, expected) in keys.into_iter().zip([&[][..], &["new"], &["old"]]) {
                    let got = world.call(alone, get("ks", key).at(level)).await;
                    assert_eq!(sorted_values(&got), expected, "{conflict}: {key} at {level}");
                }
            }
        });
    }
}
