//! Busy ranges: they split at the load midpoint, or report their hot key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::v1;
use quorate_proto::v1::admin_client::AdminClient;
use quorate_server::admin::Administer;
use quorate_types::RangeId;
use tokio::time::Instant;

use crate::cluster::access::{AuthCluster, with_token};
use crate::cluster::world::{TIMEOUT, TestCluster, deadline, with_cluster};
use crate::requests::{Leveled, get, strong, text};

/// Gives 1000 reads per second, twice the split threshold of these tests.
const PAUSE: Duration = Duration::from_millis(10);
const READS_AT_ONCE: u64 = 10;

fn ranges(world: &TestCluster, keyspace: &str) -> Vec<RangeId> {
    let catalog = world.nodes[0].catalog();
    let ranges = &catalog.keyspace(keyspace).unwrap().ranges;
    ranges.iter().map(|range| range.id).collect()
}

/// Reads a key at the leader of its range.
async fn read(world: &TestCluster, keyspace: &str, key: &str) {
    if let (_, Some(leader)) = world.replicas(keyspace, key) {
        let request = get(keyspace, key).at("stale");
        world.call(leader, request).await;
    }
}

#[test]
fn a_busy_range_splits_at_its_load_midpoint() {
    with_cluster(91, |world| async move {
        world.create_splitting("spread", strong("ordered"), "auto").await;
        let until = Instant::now() + 3 * TIMEOUT;
        let mut turn = 0;
        while ranges(&world, "spread").len() < 2 {
            assert!(Instant::now() < until, "the range did not split");
            for _ in 0..READS_AT_ONCE {
                turn += 1;
                read(&world, "spread", &format!("{:02}", turn * 37 % 100)).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
        let response = world.gateways[1].admin().ranges(&ranges_request("spread")).await.unwrap();
        let middle = text(&response.ranges[1].start);
        assert!(("30"..="70").contains(&&*middle), "{middle}");
    });
}

fn ranges_request(keyspace: &str) -> v1::RangesRequest {
    v1::RangesRequest { keyspace: keyspace.to_owned(), ..v1::RangesRequest::default() }
}

#[test]
fn a_range_with_one_hot_key_reports_it_and_does_not_split() {
    with_cluster(92, |world| async move {
        world.create_splitting("single", strong("ordered"), "auto").await;
        let until = Instant::now() + 2 * TIMEOUT;
        let mut turn = 0;
        while Instant::now() < until {
            for _ in 0..READS_AT_ONCE {
                turn += 1;
                let other = format!("{:02}", turn * 37 % 100);
                let key = if turn % 3 == 0 { &other } else { "hot" };
                read(&world, "single", key).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
        assert_eq!(ranges(&world, "single").len(), 1);
        let response = world.gateways[1].admin().ranges(&ranges_request("single")).await.unwrap();
        let hot = response.ranges[0].hot_key.clone().unwrap();
        assert_eq!((&*hot.keyspace, &hot.key[..]), ("single", &b"hot"[..]));
        assert!((0.5..0.85).contains(&hot.share), "{hot:?}");
        assert!((800..1_100).contains(&hot.range_requests_per_second), "{hot:?}");
    });
}

/// Reads a key until `status` reports it as hot to root.
async fn make_hot(guarded: &AuthCluster, key: &str) {
    let until = deadline();
    while hot_keys(guarded, &guarded.root).await != [key] {
        assert!(Instant::now() < until, "{key} is not reported as hot");
        for _ in 0..1_000 {
            read(&guarded.world, "default", key).await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The hot keys that `status` reports to a user.
async fn hot_keys(guarded: &AuthCluster, user: &str) -> Vec<String> {
    let mut admin = AdminClient::new(guarded.channel().await);
    let status = admin.status(with_token(user, v1::StatusRequest::default())).await;
    let hot = status.unwrap().into_inner().hot_keys.into_iter();
    hot.map(|hot| text(&hot.key)).collect()
}

/// The hot key that `explain` reports to a user for the range of `key`.
async fn explained_hot_key(guarded: &AuthCluster, user: &str, key: &str) -> String {
    let request =
        v1::ExplainRequest { keyspace: "default".to_owned(), key: Some(key.to_owned().into()) };
    let mut admin = AdminClient::new(guarded.channel().await);
    let response = admin.explain(with_token(user, request)).await.unwrap();
    let hot = response.into_inner().hot_key.unwrap();
    text(&hot.key)
}

#[test]
fn hot_keys_are_shown_only_with_read_permission() {
    AuthCluster::run(93, async |guarded| {
        make_hot(&guarded, "other").await;
        assert!(hot_keys(&guarded, &guarded.limited_user).await.is_empty());
        assert_eq!(explained_hot_key(&guarded, &guarded.limited_user, "own/k").await, "");
        assert_eq!(explained_hot_key(&guarded, &guarded.root, "other").await, "other");
        make_hot(&guarded, "own/hot").await;
        assert_eq!(hot_keys(&guarded, &guarded.limited_user).await, ["own/hot"]);
        assert!(hot_keys(&guarded, &guarded.unrelated_user).await.is_empty());
    });
}

#[test]
#[ignore = "extended"]
fn large_or_busy_ranges_are_rebalanced_once() {
    for by_load in [false, true] {
        with_cluster(94, |world| async move {
            world.create("one", v1::KeyspaceOptions { replication: 1, ..strong("hash(16)") }).await;
            tokio::time::sleep(TIMEOUT).await;
            // A key in each of three ranges of one node.
            let catalog = world.nodes[0].catalog();
            let mut keys = BTreeMap::<_, BTreeMap<_, _>>::new();
            for key in (0..200).map(|number| number.to_string()) {
                let range = catalog.keyspace("one").unwrap().route(key.as_bytes()).0;
                keys.entry(range.replicas[0]).or_default().insert(range.id, key);
            }
            let busiest = keys.into_values().max_by_key(BTreeMap::len).unwrap();
            let keys: Vec<String> = busiest.into_values().take(3).collect();
            let holders = || {
                keys.iter().flat_map(|key| world.replicas("one", key).0).collect::<BTreeSet<_>>()
            };
            for key in keys.iter().filter(|_| !by_load) {
                world.put(0, "one", key, &"v".repeat(70_000)).await;
            }
            let until = Instant::now() + 20 * TIMEOUT;
            while holders().len() < if by_load { 2 } else { 3 } {
                assert!(Instant::now() < until, "the ranges are still on {:?}", holders());
                for key in keys.iter().cycle().take(if by_load { 1_000 } else { 0 }) {
                    read(&world, "one", key).await;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            if !by_load {
                tokio::time::sleep(TIMEOUT).await;
                let epoch = world.nodes[0].catalog().epoch();
                tokio::time::sleep(5 * TIMEOUT).await;
                assert_eq!(world.nodes[0].catalog().epoch(), epoch);
            }
        });
    }
}
