//! Scripted scenarios: the values of one key after writes to each store.

use std::time::Duration;

use quorate_types::planted::Bug;
use tokio::time::Instant;

use crate::mixed::convergence::EMPTY_WITHIN;
use crate::mixed::requests::{ALL, Level, QUORUM, ReadResult, STALE, WriteContext};
use crate::mixed::run::{assert_bug_detected, assert_no_violations};
use crate::mixed::world::{Settings, SharedCluster, TIMEOUT, TestCluster};
use crate::requests::{LINEARIZABLE, ONE};

const KEY: &str = "key";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl TestCluster {
    async fn must_read(&self, at: usize, level: Level) -> ReadResult {
        self.read(at, KEY, level).await.unwrap()
    }

    /// A put of [`KEY`] that must succeed.
    async fn write(&self, at: usize, value: &str, level: Level, write_context: &WriteContext) {
        self.must_put(at, KEY, value, level, write_context).await;
    }

    /// An eventual put that replaces nothing.
    async fn add_sibling(&self, at: usize, value: &str, level: Level) {
        self.write(at, value, level, &WriteContext::empty()).await;
    }

    /// A linearizable put without a context.
    async fn overwrite(&self, at: usize, value: &str) {
        self.write(at, value, LINEARIZABLE, &WriteContext::default()).await;
    }

    /// Waits until a read shows just these values.
    async fn await_shown(&self, at: usize, level: Level, values: &[&str]) {
        let deadline = Instant::now() + TIMEOUT;
        self.await_values(at, KEY, level, values, deadline).await;
    }

    /// Waits until nothing is tentative, and all stores of all nodes show just these values.
    async fn assert_converges_to(&self, values: &[&str]) {
        self.await_drained().await;
        for at in self.all() {
            self.await_shown(at, LINEARIZABLE, values).await;
        }
        for at in self.primaries() {
            self.await_shown(at, STALE, values).await;
            self.await_shown(at, ONE, values).await;
        }
    }

    /// Kills all nodes, and starts them again.
    async fn restart_all(&self) {
        self.all().for_each(|at| self.cut_power(at));
        for at in self.all() {
            self.restart(at).await;
        }
    }
}

fn scenario<Test: Future<Output = ()>>(test: impl FnOnce(SharedCluster) -> Test) {
    assert_no_violations(1, Settings::default(), test);
}

#[test]
fn an_eventual_put_is_read_strongly_once_it_is_absorbed() {
    scenario(|world| async move {
        world.add_sibling(4, "one", ONE).await;
        world.await_shown(0, LINEARIZABLE, &["one"]).await;
        world.assert_converges_to(&["one"]).await;
    });
}

#[test]
fn a_strong_put_is_read_eventually_at_every_node() {
    scenario(|world| async move {
        world.overwrite(0, "strong").await;
        for at in world.all() {
            world.await_shown(at, QUORUM, &["strong"]).await;
        }
        world.assert_converges_to(&["strong"]).await;
    });
}

#[test]
fn concurrent_writes_are_siblings_in_both_stores() {
    scenario(|world| async move {
        let (_, [follower, _]) = world.followers().await;
        world.overwrite(0, "strong").await;
        world.add_sibling(follower, "eventual", ALL).await;
        world.assert_converges_to(&["eventual", "strong"]).await;
    });
}

#[test]
fn an_eventual_put_replaces_the_strong_value_that_it_has_seen() {
    scenario(|world| async move {
        world.overwrite(0, "strong").await;
        let result = world.must_read(1, LINEARIZABLE).await;
        world.write(2, "later", ONE, &WriteContext::from_read(&result)).await;
        world.assert_converges_to(&["later"]).await;
    });
}

#[test]
fn a_strong_put_replaces_the_tentative_value_that_it_has_seen_and_no_other() {
    scenario(|world| async move {
        let (leader, [one, other]) = world.followers().await;
        world.isolate(one);
        world.isolate(other);
        world.add_sibling(one, "seen", ONE).await;
        world.add_sibling(other, "unseen", ONE).await;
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

#[test]
fn writes_on_both_sides_of_a_partition_are_siblings() {
    scenario(|world| async move {
        world.overwrite(0, "base").await;
        let (leader, [minority, _]) = world.followers().await;
        let base = world.must_read(minority, LINEARIZABLE).await;
        world.isolate(minority);
        world.write(minority, "tentative", ONE, &WriteContext::from_read(&base)).await;
        world.overwrite(leader, "strong").await;
        world.network.heal();
        world.assert_converges_to(&["strong", "tentative"]).await;
    });
}

#[test]
fn a_minority_that_deletes_what_the_majority_replaces_leaves_the_new_value() {
    scenario(|world| async move {
        world.overwrite(0, "base").await;
        let (leader, [minority, _]) = world.followers().await;
        let base = world.must_read(minority, LINEARIZABLE).await;
        world.isolate(minority);
        let write_context = WriteContext::from_read(&base);
        let deleted = world.delete(minority, KEY, (ONE, REQUEST_TIMEOUT), 0, &write_context);
        deleted.await.unwrap();
        world.await_shown(minority, ONE, &[]).await;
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
            world.add_sibling(0, "eventual", ONE).await;
            world.assert_converges_to(&["eventual"]).await;
            let result = world.must_read(1, LINEARIZABLE).await;
            let write_context = WriteContext::from_read(&result);
            let deleted = world.delete(2, KEY, (level, REQUEST_TIMEOUT), 0, &write_context);
            deleted.await.unwrap();
            world.assert_converges_to(&[]).await;
            world.overwrite(0, "strong").await;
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
        world.add_sibling(one, "one", ONE).await;
        world.add_sibling(other, "other", ONE).await;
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
                world.add_sibling(leader, value, QUORUM).await;
            }
            tokio::time::sleep(Duration::from_millis(pause * 10)).await;
            world.cut_power(leader);
            let primaries = world.primaries();
            let up = *primaries.iter().find(|at| **at != leader).unwrap();
            world.await_shown(up, LINEARIZABLE, &["a", "b", "c"]).await;
            world.restart(leader).await;
            world.assert_converges_to(&["a", "b", "c"]).await;
        });
    }
}

/// The leader proposes the absorption of a write, but cannot commit it.
async fn absorb_at_an_isolated_leader(world: SharedCluster) {
    let leader = world.leader().await;
    world.isolate(leader);
    // A local level takes the Dynamo path at once.
    world.add_sibling(leader, "value", "eventual:local").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    if !world.await_values(leader, KEY, ONE, &["value"], Instant::now()).await {
        return;
    }
    world.network.heal();
    world.assert_converges_to(&["value"]).await;
}

#[test]
fn a_row_stays_until_its_absorption_is_committed() {
    scenario(absorb_at_an_isolated_leader);
    let settings = Settings::with_bug(Bug::TrimWhenProposed);
    assert_bug_detected(1, &settings, &["key is Some([])"], absorb_at_an_isolated_leader);
}

#[test]
fn overlays_drain_while_one_primary_is_down() {
    scenario(|world| async move {
        let (_, [lagging, _]) = world.followers().await;
        world.kill(lagging);
        let at = *world.primaries().iter().find(|at| **at != lagging).unwrap();
        for value in ["a", "b"] {
            world.add_sibling(at, value, ONE).await;
        }
        let deadline = Instant::now() + EMPTY_WITHIN;
        let empty = || world.overlays_are_empty();
        world.await_shown(at, LINEARIZABLE, &["a", "b"]).await;
        world.eventually("rows are gone", empty).await;
        assert!(Instant::now() < deadline);
        world.restart(lagging).await;
        world.assert_converges_to(&["a", "b"]).await;
    });
}

#[test]
fn a_follower_that_gets_a_snapshot_shows_what_was_absorbed() {
    scenario(|world| async move {
        let (leader, [lagging, _]) = world.followers().await;
        world.add_sibling(lagging, "kept", ONE).await;
        world.assert_converges_to(&["kept"]).await;
        let kept = world.must_read(lagging, ONE).await;
        world.isolate(lagging);
        // The isolated node accepts a write too.
        world.write(lagging, "tentative", ONE, &WriteContext::from_read(&kept)).await;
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
    let settings = Settings::with_conflict("siblings");
    assert_no_violations(1, settings, |world| async move {
        let (_, [one, _]) = world.followers().await;
        world.isolate(one);
        world.add_sibling(one, "value", ONE).await;
        world.cut_power(one);
        let copy = std::path::PathBuf::from(format!("/node{}/catalog.copy", one + 1));
        let disk = world.disk(one);
        quorate_storage::disk::Disk::remove(&disk, &copy).unwrap();
        world.restart(one).await;
        world.network.heal();
        world.assert_converges_to(&["value"]).await;
    });
}
