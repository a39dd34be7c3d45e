//! Busy ranges: they split at the load midpoint, or report their hot key.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_proto::v1::admin_client::AdminClient;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::RangeId;
use tokio::time::Instant;

use crate::cluster::access::{Guarded, by};
use crate::cluster::world::{PATIENCE, World, at_level, get, in_world, strong};

/// Gives 1000 reads per second, twice the split threshold of these tests.
const PAUSE: Duration = Duration::from_millis(10);
const READS_AT_ONCE: u64 = 10;

async fn create(world: &World, name: &str) {
    let request = v1::CreateKeyspaceRequest {
        geography: None,
        name: name.to_owned(),
        options: Some(strong("ordered")),
        split: "auto".to_owned(),
        together: None,
        evict_above_bytes: None,
    };
    let created = world.gateways[0].create_keyspace(request, Instant::now() + PATIENCE);
    created.await.unwrap();
    world.await_catalog(name).await;
}

fn ranges(world: &World, keyspace: &str) -> Vec<RangeId> {
    let catalog = world.nodes[0].catalog();
    let ranges = &catalog.keyspace(keyspace).unwrap().ranges;
    ranges.iter().map(|range| range.id).collect()
}

/// Reads a key at the leader of its range.
async fn read(world: &World, keyspace: &str, key: &str) {
    if let (_, Some(leader)) = world.holders(keyspace, key) {
        let request = at_level(Request::Get(get(keyspace, key)), "stale");
        world.ask(leader, request).await.unwrap();
    }
}

#[test]
fn a_busy_range_is_cut_where_its_load_halves() {
    in_world(91, |world| async move {
        create(&world, "spread").await;
        let until = Instant::now() + 3 * PATIENCE;
        let mut turn = 0;
        while ranges(&world, "spread").len() < 2 {
            assert!(Instant::now() < until, "the range did not split");
            for _ in 0..READS_AT_ONCE {
                turn += 1;
                read(&world, "spread", &format!("{:02}", turn * 37 % 100)).await;
            }
            tokio::time::sleep(PAUSE).await;
        }
        let told = world.gateways[1].ranges(&of("spread")).await.unwrap();
        let middle = String::from_utf8(told.ranges[1].start.to_vec()).unwrap();
        assert!(("30"..="70").contains(&&*middle), "{middle}");
    });
}

fn of(keyspace: &str) -> v1::RangesRequest {
    v1::RangesRequest {
        keyspace: keyspace.to_owned(),
        ..v1::RangesRequest::default()
    }
}

#[test]
fn a_range_that_is_busy_with_one_key_stays_whole_and_names_it() {
    in_world(92, |world| async move {
        create(&world, "single").await;
        let until = Instant::now() + 2 * PATIENCE;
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
        let told = world.gateways[1].ranges(&of("single")).await.unwrap();
        let hot = told.ranges[0].hot_key.clone().unwrap();
        assert_eq!((&*hot.keyspace, &hot.key[..]), ("single", &b"hot"[..]));
        assert!((0.5..0.85).contains(&hot.share), "{hot:?}");
        assert!(
            (800..1_100).contains(&hot.range_requests_per_second),
            "{hot:?}"
        );
    });
}

/// Reads a key until `status` reports it as hot to root.
async fn heat(guarded: &Guarded, key: &str) {
    let until = Instant::now() + PATIENCE;
    while names(guarded, &guarded.root).await != [key] {
        assert!(Instant::now() < until, "{key} is not reported as hot");
        for _ in 0..1_000 {
            read(&guarded.world, "default", key).await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The hot keys that `status` reports to a user.
async fn names(guarded: &Guarded, user: &str) -> Vec<String> {
    let mut admin = AdminClient::new(guarded.channel().await);
    let status = admin.status(by(user, v1::StatusRequest::default())).await;
    let hot = status.unwrap().into_inner().hot_keys.into_iter();
    hot.map(|hot| String::from_utf8(hot.key.to_vec()).unwrap())
        .collect()
}

/// The hot key that `explain` reports to a user for the range of `key`.
async fn beside(guarded: &Guarded, user: &str, key: &str) -> String {
    let request = v1::ExplainRequest {
        keyspace: "default".to_owned(),
        key: Some(key.to_owned().into()),
    };
    let mut admin = AdminClient::new(guarded.channel().await);
    let answer = admin.explain(by(user, request)).await.unwrap();
    let hot = answer.into_inner().hot_key.unwrap();
    String::from_utf8(hot.key.to_vec()).unwrap()
}

#[test]
fn hot_keys_are_named_to_those_who_may_read_them() {
    Guarded::run(93, async |guarded| {
        heat(&guarded, "other").await;
        assert!(names(&guarded, &guarded.little).await.is_empty());
        assert_eq!(beside(&guarded, &guarded.little, "own/k").await, "");
        assert_eq!(beside(&guarded, &guarded.root, "other").await, "other");
        heat(&guarded, "own/hot").await;
        assert_eq!(names(&guarded, &guarded.little).await, ["own/hot"]);
        assert!(names(&guarded, &guarded.stranger).await.is_empty());
    });
}

#[test]
fn large_or_busy_ranges_of_one_node_spread_and_stay() {
    for by_load in [false, true] {
        in_world(94, |world| async move {
            world
                .create(
                    "one",
                    v1::KeyspaceOptions {
                        replication: 1,
                        ..strong("hash(16)")
                    },
                )
                .await;
            tokio::time::sleep(PATIENCE).await;
            // A key in each of three ranges of one node.
            let catalog = world.nodes[0].catalog();
            let mut keys = BTreeMap::<_, BTreeMap<_, _>>::new();
            for key in (0..200).map(|number| number.to_string()) {
                let range = catalog.keyspace("one").unwrap().route(key.as_bytes()).0;
                keys.entry(range.replicas[0])
                    .or_default()
                    .insert(range.id, key);
            }
            let most = keys.into_values().max_by_key(BTreeMap::len).unwrap();
            let keys: Vec<String> = most.into_values().take(3).collect();
            let holders = || {
                keys.iter()
                    .flat_map(|key| world.holders("one", key).0)
                    .collect::<BTreeSet<_>>()
            };
            for key in keys.iter().filter(|_| !by_load) {
                world.put(0, "one", key, &"v".repeat(70_000)).await;
            }
            let until = Instant::now() + 20 * PATIENCE;
            while holders().len() < if by_load { 2 } else { 3 } {
                assert!(
                    Instant::now() < until,
                    "the ranges are still on {:?}",
                    holders()
                );
                for key in keys.iter().cycle().take(if by_load { 1_000 } else { 0 }) {
                    read(&world, "one", key).await;
                }
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            if !by_load {
                tokio::time::sleep(PATIENCE).await;
                let epoch = world.nodes[0].catalog().epoch();
                tokio::time::sleep(5 * PATIENCE).await;
                assert_eq!(world.nodes[0].catalog().epoch(), epoch);
            }
        });
    }
}
