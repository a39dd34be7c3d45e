//! Scripted scenarios: the values of one key after writes to each store.

use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::environment::Clock;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};

use crate::mixed::checks::{EMPTY_WITHIN, EQUAL_WITHIN};
use crate::mixed::requests::{ALL, Level, ONE, QUORUM, ReadResult, WriteContext};
use crate::mixed::run::assert_no_violations;
use crate::mixed::world::{Settings, TIMEOUT, TestCluster};

const KEY: &str = "key";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const LINEARIZABLE: Level = Level::Linearizable;

impl TestCluster {
    /// A put that must succeed.
    async fn must_put(&self, at: usize, value: &str, level: Level, write_context: &WriteContext) {
        self.put(at, KEY, value, level, write_context)
            .await
            .unwrap();
    }

    async fn must_read(&self, at: usize, level: Level) -> ReadResult {
        self.read(at, KEY, level).await.unwrap()
    }

    /// Waits until a read shows just these values.
    async fn await_values(&self, at: usize, level: Level, values: &[&str]) {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            let texts = self.read(at, KEY, level).await.done().map(|s| s.texts());
            if texts.as_deref().is_some_and(|texts| texts == values) {
                return;
            }
            if tokio::time::Instant::now() > deadline {
                return self.report_violation(format!(
                    "{level:?} at {at} shows {texts:?}, not {values:?}"
                ));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until nothing is tentative, and all stores of all nodes show just these values.
    async fn assert_converges_to(&self, values: &[&str]) {
        self.await_logs(EQUAL_WITHIN).await;
        self.await_overlays_empty(EMPTY_WITHIN).await;
        for at in self.node_indexes() {
            self.await_values(at, LINEARIZABLE, values).await;
        }
        for at in self.primaries() {
            self.await_values(at, Level::Stale, values).await;
            self.await_values(at, ONE, values).await;
        }
    }

    /// Kills all nodes, and starts them again.
    async fn restart_all(&self) {
        self.node_indexes().for_each(|at| self.cut_power(at));
        for at in self.node_indexes() {
            self.restart(at).await;
        }
    }

    /// The leader, and the two other primaries.
    async fn followers(&self) -> (usize, [usize; 2]) {
        let leader = self.leader().await;
        let mut others = self.primaries();
        others.retain(|at| *at != leader);
        (leader, [others[0], others[1]])
    }

    fn others(&self, except: &[usize]) -> Vec<usize> {
        self.node_indexes()
            .filter(|at| !except.contains(at))
            .collect()
    }
}

fn scenario<Test>(test: impl FnOnce(crate::mixed::world::SharedCluster) -> Test)
where
    Test: Future<Output = ()>,
{
    assert_no_violations(1, Settings::default(), test);
}

#[test]
fn an_eventual_put_is_read_strongly_once_it_is_absorbed() {
    scenario(|world| async move {
        world.must_put(4, "one", ONE, &WriteContext::empty()).await;
        world.await_values(0, LINEARIZABLE, &["one"]).await;
        world.assert_converges_to(&["one"]).await;
    });
}

#[test]
fn a_strong_put_is_read_eventually_at_every_node() {
    scenario(|world| async move {
        let write_context = WriteContext::default();
        world
            .must_put(0, "strong", LINEARIZABLE, &write_context)
            .await;
        for at in world.node_indexes() {
            world.await_values(at, QUORUM, &["strong"]).await;
        }
        world.assert_converges_to(&["strong"]).await;
    });
}

#[test]
fn concurrent_writes_are_siblings_in_both_stores() {
    scenario(|world| async move {
        let (nothing, none) = (WriteContext::empty(), WriteContext::default());
        let (_, [follower, _]) = world.followers().await;
        world.must_put(0, "strong", LINEARIZABLE, &none).await;
        world.must_put(follower, "eventual", ALL, &nothing).await;
        world.assert_converges_to(&["eventual", "strong"]).await;
    });
}

#[test]
fn an_eventual_put_replaces_the_strong_value_that_it_has_seen() {
    scenario(|world| async move {
        let write_context = WriteContext::default();
        world
            .must_put(0, "strong", LINEARIZABLE, &write_context)
            .await;
        let result = world.must_read(1, LINEARIZABLE).await;
        world
            .must_put(2, "later", ONE, &WriteContext::from_read(&result))
            .await;
        world.assert_converges_to(&["later"]).await;
    });
}

#[test]
fn a_strong_put_replaces_the_tentative_value_that_it_has_seen_and_no_other() {
    scenario(|world| async move {
        let (leader, [one, other]) = world.followers().await;
        world.partition(&[one], &world.others(&[one]));
        world.partition(&[other], &world.others(&[other]));
        world
            .must_put(one, "seen", ONE, &WriteContext::empty())
            .await;
        world
            .must_put(other, "unseen", ONE, &WriteContext::empty())
            .await;
        let result = world.must_read(one, ONE).await;
        assert_eq!(result.texts(), ["seen"]);
        world.network.heal();
        // Only uncommitted values distinguish what the context replaces from what any strong put replaces.
        let write_context = WriteContext::from_read(&result);
        let leveled = (LINEARIZABLE, TIMEOUT);
        let put = world.put_within(leader, KEY, "strong", leveled, &write_context);
        put.await.unwrap();
        let texts = world.must_read(leader, LINEARIZABLE).await.texts();
        assert!(!texts.contains(&"seen".to_owned()), "{texts:?}");
        world.await_overlays_empty(EMPTY_WITHIN).await;
        let texts = world.must_read(leader, LINEARIZABLE).await.texts();
        assert!(!texts.contains(&"seen".to_owned()), "{texts:?}");
        assert!(texts.contains(&"strong".to_owned()), "{texts:?}");
    });
}

/// A strong put replaces all committed values and reports how many its client had not seen. A retry reports
/// the same number, and a put without a context reports 0.
#[test]
fn a_strong_put_counts_what_its_client_had_not_seen() {
    scenario(|world| async move {
        let put = async |write_context: &WriteContext| {
            let request = v1::PutRequest {
                keyspace: world.keyspace().to_owned(),
                key: Bytes::from_static(KEY.as_bytes()),
                value: Bytes::from_static(b"value"),
                request_id: write_context.id,
                context: write_context.context.clone(),
                ..v1::PutRequest::default()
            };
            match world
                .request(0, REQUEST_TIMEOUT, Request::Put(request))
                .await
                .unwrap()
            {
                Response::Put(put) => put.receipt.unwrap().replaced_unseen,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(put(&WriteContext::default()).await, 0);
        let result = world.must_read(0, LINEARIZABLE).await;
        assert_eq!(
            put(&WriteContext::from_read(&result)).await,
            0,
            "it was seen"
        );
        let retried = WriteContext {
            id: Some(v1::RequestId {
                client: 7,
                sequence: 1,
                first_tried: world.clock(0).now().0,
                retry_age_us: None,
            }),
            ..WriteContext::from_read(&result)
        };
        assert_eq!(put(&retried).await, 1, "previous put not seen");
        assert_eq!(put(&retried).await, 1, "same count on retry");
        assert_eq!(put(&WriteContext::empty()).await, 1, "nothing was seen");
        assert_eq!(put(&WriteContext::default()).await, 0, "no context");
    });
}

#[test]
fn writes_on_both_sides_of_a_partition_are_siblings() {
    scenario(|world| async move {
        let write_context = WriteContext::default();
        world
            .must_put(0, "base", LINEARIZABLE, &write_context)
            .await;
        let (leader, [minority, _]) = world.followers().await;
        let base = world.must_read(minority, LINEARIZABLE).await;
        world.partition(&[minority], &world.others(&[minority]));
        world
            .must_put(minority, "tentative", ONE, &WriteContext::from_read(&base))
            .await;
        world
            .must_put(leader, "strong", LINEARIZABLE, &WriteContext::default())
            .await;
        world.network.heal();
        world.assert_converges_to(&["strong", "tentative"]).await;
    });
}

#[test]
fn a_minority_that_deletes_what_the_majority_replaces_leaves_the_new_value() {
    scenario(|world| async move {
        world
            .must_put(0, "base", LINEARIZABLE, &WriteContext::default())
            .await;
        let (leader, [minority, _]) = world.followers().await;
        let base = world.must_read(minority, LINEARIZABLE).await;
        world.partition(&[minority], &world.others(&[minority]));
        let write_context = WriteContext::from_read(&base);
        let deleted = world.delete(minority, KEY, (ONE, REQUEST_TIMEOUT), 0, &write_context);
        deleted.await.unwrap();
        world.await_values(minority, ONE, &[]).await;
        let set = (base.revision, "set");
        let none = WriteContext::default();
        let set = world.compare_and_set(leader, KEY, set, REQUEST_TIMEOUT, &none);
        assert!(set.await.unwrap().is_some());
        world.network.heal();
        world.assert_converges_to(&["set"]).await;
    });
}

#[test]
fn a_delete_in_either_store_empties_both() {
    scenario(|world| async move {
        for level in [ONE, LINEARIZABLE] {
            world
                .must_put(0, "eventual", ONE, &WriteContext::empty())
                .await;
            world.assert_converges_to(&["eventual"]).await;
            let result = world.must_read(1, LINEARIZABLE).await;
            let write_context = WriteContext::from_read(&result);
            let deleted = world.delete(2, KEY, (level, REQUEST_TIMEOUT), 0, &write_context);
            deleted.await.unwrap();
            world.assert_converges_to(&[]).await;
            world
                .must_put(0, "strong", LINEARIZABLE, &WriteContext::default())
                .await;
            let result = world.must_read(1, QUORUM).await;
            let write_context = WriteContext::from_read(&result);
            let deleted = world.delete(3, KEY, (level, REQUEST_TIMEOUT), 0, &write_context);
            deleted.await.unwrap();
            world.assert_converges_to(&[]).await;
        }
    });
}

#[test]
fn what_was_acknowledged_before_all_restart_is_absorbed_afterwards() {
    scenario(|world| async move {
        let (leader, [one, other]) = world.followers().await;
        // Without a majority nothing is absorbed.
        for at in [leader, one, other] {
            world.isolate(at);
        }
        world
            .must_put(one, "one", ONE, &WriteContext::empty())
            .await;
        world
            .must_put(other, "other", ONE, &WriteContext::empty())
            .await;
        world.network.heal();
        world.restart_all().await;
        world.assert_converges_to(&["one", "other"]).await;
    });
}

#[test]
fn a_leader_that_is_killed_while_it_absorbs_loses_nothing() {
    for pause in 0..12 {
        assert_no_violations(pause, Settings::default(), |world| async move {
            let leader = world.leader().await;
            for value in ["a", "b", "c"] {
                world
                    .must_put(leader, value, QUORUM, &WriteContext::empty())
                    .await;
            }
            tokio::time::sleep(Duration::from_millis(pause * 10)).await;
            world.cut_power(leader);
            let primaries = world.primaries();
            let up = *primaries.iter().find(|at| **at != leader).unwrap();
            world.await_values(up, LINEARIZABLE, &["a", "b", "c"]).await;
            world.restart(leader).await;
            world.assert_converges_to(&["a", "b", "c"]).await;
        });
    }
}

#[test]
fn overlays_drain_while_one_primary_is_down() {
    scenario(|world| async move {
        let (_, [lagging, _]) = world.followers().await;
        world.kill(lagging);
        let at = *world.primaries().iter().find(|at| **at != lagging).unwrap();
        for value in ["a", "b"] {
            world.must_put(at, value, ONE, &WriteContext::empty()).await;
        }
        let deadline = tokio::time::Instant::now() + EMPTY_WITHIN;
        let empty = || {
            let rows = world.overlay_rows();
            rows.is_some_and(|rows| rows.iter().all(|(_, rows)| *rows == 0))
        };
        world.await_values(at, LINEARIZABLE, &["a", "b"]).await;
        world.eventually("rows are gone", empty).await;
        assert!(tokio::time::Instant::now() < deadline);
        world.restart(lagging).await;
        world.assert_converges_to(&["a", "b"]).await;
    });
}

#[test]
fn a_follower_that_gets_a_snapshot_shows_what_was_absorbed() {
    scenario(|world| async move {
        let (leader, [lagging, _]) = world.followers().await;
        world
            .must_put(lagging, "kept", ONE, &WriteContext::empty())
            .await;
        world.assert_converges_to(&["kept"]).await;
        let kept = world.must_read(lagging, ONE).await;
        world.isolate(lagging);
        // The isolated node accepts a write too.
        world
            .must_put(lagging, "tentative", ONE, &WriteContext::from_read(&kept))
            .await;
        let last = world.group(lagging).unwrap().applied().index;
        for count in 0..120 {
            let (key, value) = (format!("filler-{}", count % 7), count.to_string());
            let write_context = WriteContext::default();
            let put = world.put(leader, &key, &value, LINEARIZABLE, &write_context);
            put.await.unwrap();
        }
        let range = world.range().0;
        let is_purged = || {
            let others = world.primaries().into_iter().filter(|at| *at != lagging);
            let mut firsts = others.map(|at| {
                let log = world.process(at).unwrap().raft.log().group(range.0);
                log.first_index()
            });
            firsts.all(|first| first.is_some_and(|first| first > last + 1))
        };
        world.eventually("logs are purged", is_purged).await;
        world.network.heal();
        world.assert_converges_to(&["tentative"]).await;
    });
}

/// Power fails before the catalog with the keyspace is saved to disk, so the node opens its replica before
/// it knows the range's placement.
#[test]
fn a_range_unknown_at_startup_is_still_absorbed() {
    let settings = Settings {
        conflict: Some("siblings"),
        ..Settings::default()
    };
    assert_no_violations(1, settings, |world| async move {
        let (_, [one, _]) = world.followers().await;
        world.isolate(one);
        world
            .must_put(one, "value", ONE, &WriteContext::empty())
            .await;
        world.cut_power(one);
        let copy = std::path::PathBuf::from(format!("/node{}/catalog.copy", one + 1));
        let disk = world.disk(one);
        quorate_storage::disk::Disk::remove(&disk, &copy).unwrap();
        world.restart(one).await;
        world.network.heal();
        world.assert_converges_to(&["value"]).await;
    });
}
