//! Eviction keeps a cache keyspace within its size limit.

use std::time::Duration;

use quorate_proto::internal::envelope::Body;
use quorate_proto::v1;

use crate::cluster::splits::split;
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Leveled, in_mode, new_keyspace, put, scan, text};

const MAX_BYTES: u64 = 10_000;
/// Size of one key plus its value.
const ROW_BYTES: u64 = 100;

fn cache(mode: &str, partitioning: &str) -> v1::CreateKeyspaceRequest {
    let mut options = in_mode(mode);
    options.partitioning = partitioning.to_owned();
    v1::CreateKeyspaceRequest {
        evict_above_bytes: Some(MAX_BYTES),
        ..new_keyspace("cache", options)
    }
}

async fn keys(world: &TestCluster) -> Vec<String> {
    let request = scan("cache", "").at("eventual");
    let rows = world.call(1, request).await.entries.into_iter();
    let keys = rows.map(|row| text(&row.key));
    keys.collect()
}

async fn fill(world: &TestCluster, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        let request = put("cache", &format!("{number:04}"), &"v".repeat(96));
        let request = request.at("eventual");
        world.call(number % 4, request).await;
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
        world.create_keyspace(cache("eventual", "hash(16)")).await.unwrap();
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
        let try_create = |mode| world.create_keyspace(cache(mode, "ordered"));
        let refused = try_create("strong").await.unwrap_err();
        assert!(refused.contains("eventual"), "{refused}");
        try_create("eventual").await.unwrap();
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

        let isolated = world.replicas("cache", "").0[0];
        world.isolate(isolated);
        fill(&world, (150..300).filter(|number| number % 4 != isolated)).await;
        world.network.heal();
        let remaining = keys(&world).await;
        assert!(remaining.len() <= 100 && remaining[0].as_str() > "0150", "{remaining:?}");
    });
}
