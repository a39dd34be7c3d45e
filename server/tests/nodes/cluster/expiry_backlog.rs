//! An expired value is gone for every command, however many wait for their removal.

use std::time::Duration;

use futures::future::join_all;
use quorate_proto::v1::{self, expect::State, operation::Operation};
use quorate_types::batches::{Batch, BatchSizes, lower_in_thread};
use quorate_types::causal::Update;
use tokio::time::{Instant, sleep};

use crate::cluster::indexes::{build, by_town, in_town, query};
use crate::cluster::merges::merge;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{
    Leveled, batch, compare_and_set, delete, get, history, in_mode, mixed, op, op_get, op_put, put,
    scan, text, txn, update,
};

const BACKLOG_KEYS: usize = 900;
const TTL_MS: u64 = 2_000;
/// By this time after the writes, their values must be gone.
const GONE_AFTER: Duration = Duration::from_millis(TTL_MS + 1_000);

/// Makes each entry remove one key and take 10 ms, so that the backlog lasts for many seconds.
fn slow_down_removal(world: &TestCluster) {
    let mut sizes = BatchSizes::default();
    sizes[Batch::Expiry as usize] = 1;
    lower_in_thread(sizes);
    world.network.set_base_latency(Duration::from_millis(5));
}

/// Puts keys that expire together, and after them `last`.
async fn put_backlog(world: &TestCluster, last: &[&str]) {
    let keys = (0..BACKLOG_KEYS).map(|at| format!("a/{at:04}"));
    let keys = keys.chain(last.iter().map(ToString::to_string));
    let puts = keys.map(|key| {
        let (value, key) = (in_town(&key).into(), key.into());
        op(Operation::Put(v1::operation::Put { key, value, ttl_ms: TTL_MS, lease: 0 }))
    });
    world.call(0, batch(KEYSPACE, puts.collect())).await;
}

/// Whether the log has yet to remove a key.
async fn is_stored(world: &TestCluster, key: &str) -> bool {
    !world.call(0, history(KEYSPACE, key)).await.entries[0].deleted
}

async fn keys(world: &TestCluster, request: v1::ScanRequest) -> Vec<String> {
    world.call(1, request).await.entries.iter().map(|row| text(&row.key)).collect()
}

#[test]
fn no_read_sees_a_value_that_waits_for_its_removal() {
    for mode in ["strong", "mixed"] {
        with_cluster(1, async |world| {
            world.create(KEYSPACE, in_mode(mode)).await;
            build(&world, KEYSPACE, by_town()).await;
            slow_down_removal(&world);
            let written = world.call(0, put(KEYSPACE, "z/permanent", "v")).await.revision;
            put_backlog(&world, &["y/k"]).await;
            let before_expiry = written + 1_000_000;
            sleep(GONE_AFTER).await;

            for level in ["linearizable", "stale"] {
                assert!(!world.call(1, get(KEYSPACE, "y/k").at(level)).await.found, "{level}");
                let first = v1::ScanRequest { limit: 1, ..scan(KEYSPACE, "") };
                assert_eq!(keys(&world, first.at(level)).await, ["z/permanent"], "{level}");
                assert_eq!(world.call(2, query(KEYSPACE, "y/k", level)).await.entries, []);
            }
            let listing = v1::ScanRequest { delimiter: "/".into(), ..scan(KEYSPACE, "") };
            assert_eq!(world.call(2, listing).await.prefixes, ["z/"]);
            assert!(!world.call(3, batch(KEYSPACE, vec![op_get("y/k")])).await.results[0].found);
            let earlier = v1::GetRequest { at_revision: before_expiry, ..get(KEYSPACE, "y/k") };
            assert!(world.call(0, earlier).await.found, "a snapshot keeps what it had");
            assert!(is_stored(&world, "y/k").await, "the backlog has ended too early");
            assert!(!world.call(3, txn(KEYSPACE, vec![op_get("y/k")])).await.results[0].found);
            assert!(!is_stored(&world, "y/k").await, "an entry removes what it finds expired");
        });
    }
}

#[test]
fn no_write_sees_a_value_that_waits_for_its_removal() {
    with_cluster(2, async |world| {
        world.create(KEYSPACE, in_mode("strong")).await;
        build(&world, KEYSPACE, v1::Index { unique: true, ..by_town() }).await;
        slow_down_removal(&world);
        put_backlog(&world, &["cas", "deleted", "kept", "prefix/k", "touched", "unique"]).await;
        sleep(GONE_AFTER).await;

        let failed =
            world.call(0, compare_and_set(KEYSPACE, "cas", State::Present(true), "v")).await;
        assert_eq!((failed.succeeded, failed.current), (false, None));
        assert!(
            world
                .call(0, compare_and_set(KEYSPACE, "cas", State::Absent(true), "v"))
                .await
                .succeeded
        );
        assert_eq!(world.call(1, delete(KEYSPACE, "deleted")).await.deleted, 0);
        let prefix = v1::DeleteRequest { prefix: true, ..delete(KEYSPACE, "prefix/") };
        assert_eq!(world.call(1, prefix).await.deleted, 0);
        let (keyspace, key) = (KEYSPACE.to_owned(), "touched".into());
        let touch = v1::TouchRequest { keyspace, key, ttl_ms: 60_000, ..Default::default() };
        assert!(!world.call(2, touch).await.found);
        let keeping = v1::PutRequest { keep_ttl: true, ..put(KEYSPACE, "kept", "new") };
        world.call(2, v1::PutRequest { ttl_ms: 60_000, ..keeping }).await;
        world.call(3, put(KEYSPACE, "other", &in_town("unique"))).await;
        assert_eq!(keys(&world, scan(KEYSPACE, "")).await, ["cas", "kept", "other"]);
        assert!(is_stored(&world, "unique").await, "the backlog has ended too early");
    });
}

#[test]
fn a_backlog_stays_hidden_through_a_split_and_a_merge_and_is_then_removed() {
    with_cluster(3, async |world| {
        world.create(KEYSPACE, in_mode("strong")).await;
        slow_down_removal(&world);
        put_backlog(&world, &["y"]).await;
        sleep(GONE_AFTER).await;
        split(&world, KEYSPACE, "a/0600").await;
        assert_eq!(keys(&world, scan(KEYSPACE, "")).await, [""; 0]);
        merge(&world, "a/0600").await;
        assert_eq!(keys(&world, scan(KEYSPACE, "")).await, [""; 0]);
        assert!(is_stored(&world, "y").await, "the backlog has ended too early");
        sleep(Duration::from_secs(30)).await;
        assert!(!is_stored(&world, "y").await);
    });
}

#[test]
fn an_expired_value_never_returns_at_a_node_with_another_clock() {
    with_cluster(4, async |world| {
        world.create(KEYSPACE, mixed("counter")).await;
        world.await_filled(KEYSPACE).await;
        world.skew_clocks([220_000, -220_000, 220_000, -220_000]);
        let increment = update(KEYSPACE, "k", Update::Increment(1));
        world.call(0, v1::UpdateRequest { ttl_ms: TTL_MS, ..increment }).await;
        let mut found = Vec::new();
        for node in (0..4).cycle().take(160) {
            found.push(world.call(node, get(KEYSPACE, "k")).await.found);
            sleep(Duration::from_millis(20)).await;
        }
        found.dedup();
        assert_eq!(found, [true, false]);
    });
}

#[test]
fn a_replica_without_a_leader_hides_expired_values_by_its_own_clock() {
    with_cluster(5, async |world| {
        world.create(KEYSPACE, in_mode("strong")).await;
        world.call(0, v1::PutRequest { ttl_ms: TTL_MS, ..put(KEYSPACE, "k", "v") }).await;
        sleep(Duration::from_millis(500)).await;
        let (_, [follower, _]) = world.followers(KEYSPACE, "k").await;
        world.isolate(follower);
        assert!(world.call(follower, get(KEYSPACE, "k").at("stale")).await.found);
        sleep(GONE_AFTER).await;
        assert!(!world.call(follower, get(KEYSPACE, "k").at("stale")).await.found);
    });
}

#[test]
fn a_new_leader_serves_no_value_that_has_expired_during_an_outage() {
    for is_read in [true, false] {
        with_cluster(6, async |world| {
            world.create(KEYSPACE, in_mode("strong")).await;
            world.call(0, v1::PutRequest { ttl_ms: TTL_MS, ..put(KEYSPACE, "k", "v") }).await;
            (0..4).for_each(|node| world.isolate(node));
            sleep(2 * GONE_AFTER).await;
            world.network.heal();
            let swap = compare_and_set(KEYSPACE, "k", State::Value("v".into()), "w");
            let is_seen = |node| {
                let (world, swap) = (&world, swap.clone());
                async move {
                    if is_read {
                        world.request(node, get(KEYSPACE, "k")).await.map(|it| it.found)
                    } else {
                        world.request(node, swap).await.map(|it| it.succeeded)
                    }
                }
            };
            for attempt in 0.. {
                let results = join_all((0..4).map(is_seen)).await;
                let results = Vec::from_iter(results.into_iter().flatten());
                assert!(!results.contains(&true) && attempt < 2_000, "read: {is_read}");
                if !results.is_empty() {
                    break;
                }
                sleep(Duration::from_millis(5)).await;
            }
        });
    }
}

#[test]
fn overlapping_transactions_that_read_a_key_do_not_keep_it() {
    with_cluster(7, async |world| {
        world.create(KEYSPACE, in_mode("strong")).await;
        split(&world, KEYSPACE, "m").await;
        world.network.set_base_latency(Duration::from_millis(20));
        world.call(0, v1::PutRequest { ttl_ms: TTL_MS, ..put(KEYSPACE, "a", "v") }).await;
        let (world, end) = (&world, Instant::now() + GONE_AFTER);
        let clients = (0..8).map(|client| async move {
            sleep(Duration::from_millis(25) * client).await;
            let request = txn(KEYSPACE, vec![op_get("a"), op_put(&format!("z{client}"), "v")]);
            loop {
                let is_late = Instant::now() > end;
                if !world.call(0, request.clone()).await.results[0].found {
                    break;
                }
                assert!(!is_late, "the key is still there");
            }
        });
        join_all(clients).await;
    });
}
