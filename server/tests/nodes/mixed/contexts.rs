//! A write with a causal context replaces what that context covers, and nothing else, at every level.

use std::time::Duration;

use quorate_proto::v1;
use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::mixed::requests::{ALL, Level, Outcome, QUORUM, WriteContext};
use crate::mixed::run::{assert_bug_detected, assert_no_violations};
use crate::mixed::world::{Settings, SharedCluster, TestCluster};
use crate::requests::{LINEARIZABLE, Leveled, delete, lease_grant, lease_revoke, put};

const LEVELS: [Level; 4] = [LINEARIZABLE, "linearizable@1000 > eventual:one", QUORUM, ALL];
const TIMEOUT: Duration = Duration::from_secs(5);

impl TestCluster {
    async fn context_of(&self, key: &str) -> WriteContext {
        WriteContext::from_read(&self.read(0, key, LINEARIZABLE).await.unwrap())
    }

    /// Puts a value, and returns the receipt.
    async fn put_for_receipt(
        &self,
        key: &str,
        value: &str,
        level: Level,
        context: &WriteContext,
    ) -> v1::Receipt {
        let request = context.attach(put(self.keyspace(), key, value).at(level));
        self.request(1, TIMEOUT, request).await.unwrap().receipt.unwrap()
    }

    pub async fn expect_values(&self, key: &str, values: &[&str]) {
        for level in [LINEARIZABLE, ALL] {
            self.await_values(2, key, level, values, Instant::now() + TIMEOUT).await;
        }
    }
}

fn context_in(receipt: v1::Receipt) -> WriteContext {
    WriteContext { context: Some(receipt.context), id: None }
}

/// A client reads, another adds a value, and the first puts or deletes with its old context.
async fn write_after_an_unseen_write(world: SharedCluster) {
    for (number, level) in LEVELS.into_iter().enumerate() {
        for other in [LINEARIZABLE, ALL] {
            let [put_key, delete_key] =
                ["put", "delete"].map(|it| format!("{it}-{number}-{other}"));
            let mut old = Vec::new();
            for key in [&put_key, &delete_key] {
                world.must_put(0, key, "milk", LINEARIZABLE, &WriteContext::default()).await;
                old.push(world.context_of(key).await);
                world.must_put(3, key, "eggs", other, &WriteContext::empty()).await;
            }
            let receipt = world.put_for_receipt(&put_key, "tea", level, &old[0]).await;
            world.expect_values(&put_key, &["eggs", "tea"]).await;
            let request = old[1].attach(delete(world.keyspace(), &delete_key).at(level));
            let deleted = world.request(1, TIMEOUT, request).await.unwrap().deleted;
            world.expect_values(&delete_key, &["eggs"]).await;
            if world.violations().is_empty() {
                assert_eq!((receipt.replaced_unseen, deleted), (0, 0), "{level}");
            }
        }
    }
}

#[test]
fn a_context_keeps_unseen_values_at_every_level() {
    assert_no_violations(1, Settings::default(), write_after_an_unseen_write);
}

#[test]
fn detects_a_log_that_ignores_contexts() {
    let settings = Settings::with_bug(Bug::LogIgnoresContexts);
    assert_bug_detected(1, &settings, &["not [\"eggs\", \"tea\"]"], write_after_an_unseen_write);
}

#[test]
fn the_context_of_a_put_covers_no_value_of_another_client() {
    assert_no_violations(1, Settings::default(), |world| async move {
        for level in LEVELS {
            let read = world.context_of(level).await;
            world.must_put(3, level, "theirs", ALL, &read).await;
            world.await_drained().await;
            let mut receipt = world.put_for_receipt(level, "mine 1", level, &read).await;
            for value in ["mine 2", "mine 3"] {
                assert_eq!(receipt.siblings, 1, "{level}");
                receipt = world.put_for_receipt(level, value, level, &context_in(receipt)).await;
            }
            world.expect_values(level, &["mine 3", "theirs"]).await;
            let request = context_in(receipt).attach(delete(world.keyspace(), level).at(level));
            let receipt = world.request(1, TIMEOUT, request).await.unwrap().receipt.unwrap();
            world.put_for_receipt(level, "mine 4", level, &context_in(receipt)).await;
            world.expect_values(level, &["mine 4", "theirs"]).await;
        }
    });
}

#[test]
fn the_contexts_of_a_single_writer_do_not_grow() {
    assert_no_violations(1, Settings::default(), |world| async move {
        let (mut context, mut sizes) = (WriteContext::empty(), Vec::new());
        for _ in 0..30 {
            let receipt = world.put_for_receipt("key", "value", LINEARIZABLE, &context).await;
            sizes.push(receipt.context.len());
            context = context_in(receipt);
        }
        assert!(sizes.iter().all(|size| *size == sizes[0]), "{sizes:?}");
        world.expect_values("key", &["value"]).await;
    });
}

#[test]
fn linearizable_siblings_are_limited_and_written_once() {
    assert_no_violations(1, Settings::default(), |world| async move {
        for sequence in 1..=64 {
            let retried =
                WriteContext { id: Some(world.request_id(7, sequence)), ..WriteContext::empty() };
            for _ in 0..2 {
                world.must_put(0, "key", "value", LINEARIZABLE, &retried).await;
            }
        }
        let refused = world.put(0, "key", "more", LINEARIZABLE, &WriteContext::empty()).await;
        assert!(
            matches!(&refused, Outcome::Refused(it) if it.contains("limit is 64")),
            "{refused:?}"
        );
        world.must_put(0, "key", "merged", LINEARIZABLE, &world.context_of("key").await).await;
        world.expect_values("key", &["merged"]).await;
    });
}

#[test]
fn a_lease_never_covers_the_value_of_another_linearizable_put() {
    assert_no_violations(1, Settings::default(), |world| async move {
        let keyspace = world.keyspace();
        let lease = world.request(0, TIMEOUT, lease_grant(keyspace, 0, 60_000)).await.unwrap().id;
        let blind_put = async |key: &str, value: &str, lease| {
            let request = v1::PutRequest { lease, ..put(keyspace, key, value) };
            world.request(0, TIMEOUT, WriteContext::empty().attach(request)).await
        };
        for (key, first, second) in [("leased", lease, 0), ("free", 0, lease)] {
            blind_put(key, "first", first).await.unwrap();
            let refused = blind_put(key, "second", second).await;
            assert!(
                matches!(&refused, Outcome::Refused(it) if it.contains("has a lease")),
                "{refused:?}"
            );
        }
        world.must_put(0, "both", "eventual", ALL, &WriteContext::empty()).await;
        blind_put("both", "leased", lease).await.unwrap();
        world.expect_values("both", &["eventual", "leased"]).await;
        world.request(0, TIMEOUT, lease_revoke(keyspace, lease)).await.unwrap();
        for (key, values) in [("leased", &[][..]), ("free", &["first"]), ("both", &["eventual"])] {
            world.expect_values(key, values).await;
        }
    });
}
