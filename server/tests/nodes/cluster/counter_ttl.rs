//! A counter in a keyspace with a default TTL expires as a whole, at every level and on every replica.

use std::time::Duration;

use quorate_proto::v1::{self, typed_value::Value};
use quorate_types::causal::Update;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, ONE, get, update, with_policy};

const KEY: &str = "k";
const TTL: Duration = Duration::from_secs(20);

/// Creates the keyspace, and returns the nodes that hold the key.
async fn create(world: &TestCluster, mode: &str, conflict: &str) -> Vec<usize> {
    let options =
        v1::KeyspaceOptions { ttl_ms: Some(TTL.as_secs() * 1_000), ..with_policy(mode, conflict) };
    world.create(KEYSPACE, options).await;
    sleep(Duration::from_secs(2)).await;
    world.replicas(KEYSPACE, KEY).0
}

/// Increments the key, or a field of it if it is a map.
async fn increment(world: &TestCluster, node: usize, amount: i64, at: &str) {
    let catalog = world.nodes[node].catalog();
    let mut change = Update::Increment(amount);
    if catalog.keyspace(KEYSPACE).unwrap().options.conflict == quorate_types::ConflictPolicy::Map {
        change = Update::Fields(vec![("field".into(), change)]);
    }
    let request = update(KEYSPACE, KEY, change).at(at);
    world.call(node, request).await;
}

async fn assert_sum(world: &TestCluster, levels: &[&str], expected: Option<i64>) {
    for at in levels {
        for node in 0..world.nodes.len() {
            let request = get(KEYSPACE, KEY).at(at);
            let typed = world.call(node, request).await.typed;
            let sum = typed.map(|typed| match typed.value.unwrap() {
                Value::Counter(sum) => sum,
                Value::Map(map) => map.fields[0].counter.unwrap(),
                Value::Set(_) => panic!("a set"),
            });
            assert_eq!(sum, expected, "node {node} at {at}");
        }
    }
}

const CASES: [(&str, &str, &[&str]); 4] = [
    ("eventual", "counter", &[ONE]),
    ("eventual", "map", &[ONE]),
    ("mixed", "counter", &["linearizable", ONE]),
    ("mixed", "map", &["linearizable", ONE]),
];

#[test]
fn increments_keep_the_expiry_of_the_first_one() {
    for (mode, conflict, levels) in CASES {
        with_cluster(141, |world| async move {
            let holders = create(&world, mode, conflict).await;
            let started = Instant::now();
            increment(&world, holders[0], 100, levels[0]).await;
            sleep(TTL / 2).await;
            for (node, at) in holders.iter().cycle().zip(levels.iter().cycle()).take(30) {
                increment(&world, *node, -1, at).await;
            }
            sleep(Duration::from_secs(2)).await;
            assert_sum(&world, levels, Some(70)).await;
            sleep_until(started + TTL + Duration::from_secs(2)).await;
            assert_sum(&world, levels, None).await;
            increment(&world, holders[1], 5, levels[0]).await;
            sleep(Duration::from_secs(2)).await;
            assert_sum(&world, levels, Some(5)).await;
        });
    }
}

#[test]
fn a_counter_created_on_both_sides_of_a_partition_expires_as_a_whole() {
    for (mode, conflict, levels) in CASES {
        with_cluster(142, |world| async move {
            let holders = create(&world, mode, conflict).await;
            world.isolate(holders[0]);
            let started = Instant::now();
            increment(&world, holders[0], 100, ONE).await;
            sleep(TTL / 2).await;
            increment(&world, holders[1], -3, ONE).await;
            world.network.heal();
            if mode == "mixed" {
                sleep(TTL / 4).await;
                split(&world, KEYSPACE, "a").await;
            }
            sleep_until(started + TTL + Duration::from_secs(3)).await;
            assert_sum(&world, levels, Some(97)).await;
            increment(&world, holders[1], -1, levels[0]).await;
            sleep(Duration::from_secs(2)).await;
            assert_sum(&world, levels, Some(96)).await;
            sleep_until(started + TTL * 2).await;
            assert_sum(&world, levels, None).await;

            // The data is removed, not only hidden.
            for node in world.replicas(KEYSPACE, KEY).0 {
                let catalog = world.nodes[node].catalog();
                let (range, key) = catalog.keyspace(KEYSPACE).unwrap().route(KEY.as_bytes());
                let report = world.eventual_stores[node].report(range.id).unwrap();
                assert_eq!(report.record_bytes, 0, "{mode} {conflict}");
                let group = world.nodes[node].group(range.id);
                assert!(group.is_none_or(|group| group.table().get(&key).unwrap().is_none()));
            }
        });
    }
}
