//! Eviction keeps a cache keyspace within its size limit.

use std::time::Duration;

use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;
use tokio::time::Instant;

use crate::cluster::splits::split;
use crate::cluster::world::{TIMEOUT, TestCluster, at_level, level, put, with_cluster};

const MAX_BYTES: u64 = 10_000;
/// Size of one key plus its value.
const ROW_BYTES: u64 = 100;

async fn keys(world: &TestCluster) -> Vec<String> {
    let request = v1::ScanRequest {
        keyspace: "cache".to_owned(),
        consistency: level("eventual"),
        ..v1::ScanRequest::default()
    };
    let rows = world.scan(1, request).await.unwrap().entries.into_iter();
    let keys = rows.map(|row| String::from_utf8(row.key.to_vec()).unwrap());
    keys.collect()
}

async fn fill(world: &TestCluster, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        let request = put("cache", &format!("{number:04}"), &"v".repeat(96));
        let request = at_level(request, "eventual");
        world.request(number % 4, request).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
}

#[test]
fn the_oldest_keys_are_evicted_even_with_a_node_isolated() {
    check_eviction(&[]);
}

#[test]
fn the_limit_and_the_order_apply_to_all_ranges_together() {
    check_eviction(&["0020", "0120", "a", "b"]);
}

#[test]
fn scans_that_timed_out_do_not_delay_the_next_eviction() {
    with_cluster(98, |world| async move {
        let request = v1::CreateKeyspaceRequest {
            name: "cache".to_owned(),
            options: Some(v1::KeyspaceOptions {
                mode: "eventual".to_owned(),
                partitioning: "hash(16)".to_owned(),
                ..v1::KeyspaceOptions::default()
            }),
            evict_above_bytes: Some(MAX_BYTES),
            ..v1::CreateKeyspaceRequest::default()
        };
        let created = world.gateways[0]
            .admin()
            .create_keyspace(request, Instant::now() + TIMEOUT);
        created.await.unwrap();
        world.await_catalog("cache").await;
        for node in &world.nodes {
            world.network.lose_matching(
                node.node_id(),
                |body| matches!(body, Body::Transaction(_)),
                Duration::from_secs(4),
            );
        }
        fill(&world, 0..150).await;
        assert!(keys(&world).await.len() as u64 <= MAX_BYTES / ROW_BYTES);
    });
}

fn check_eviction(split_keys: &[&str]) {
    with_cluster(97, |world| async move {
        let create = |mode: &str| v1::CreateKeyspaceRequest {
            name: "cache".to_owned(),
            options: Some(v1::KeyspaceOptions {
                mode: mode.to_owned(),
                ..v1::KeyspaceOptions::default()
            }),
            evict_above_bytes: Some(MAX_BYTES),
            ..v1::CreateKeyspaceRequest::default()
        };
        let try_create = |mode| {
            world.gateways[0]
                .admin()
                .create_keyspace(create(mode), Instant::now() + TIMEOUT)
        };
        let refused = try_create("strong").await.unwrap_err();
        assert!(refused.to_string().contains("eventual"), "{refused}");
        try_create("eventual").await.unwrap();
        world.await_catalog("cache").await;
        for key in split_keys {
            split(&world, "cache", key).await;
        }

        fill(&world, 0..100).await;
        assert_eq!(keys(&world).await.len() as u64, MAX_BYTES / ROW_BYTES);
        // The first key is rewritten, which makes it one of the newest.
        fill(&world, [0].into_iter().chain(100..150)).await;
        let remaining = keys(&world).await;
        assert!((90..=100).contains(&remaining.len()), "{remaining:?}");
        assert_eq!(remaining[0], "0000");
        assert!(remaining[1].as_str() >= "0049", "{remaining:?}");
        assert!(remaining.ends_with(&Vec::from_iter((70..150).map(|it| format!("{it:04}")))));

        let catalog = world.nodes[0].catalog();
        let first = catalog.keyspace("cache").unwrap().ranges[0].replicas[0];
        let isolated = first.0 as usize - 1;
        world.isolate(isolated);
        fill(&world, (150..300).filter(|number| number % 4 != isolated)).await;
        world.network.heal();
        let remaining = keys(&world).await;
        assert!(
            remaining.len() <= 100 && remaining[0].as_str() > "0150",
            "{remaining:?}"
        );
    });
}
