//! Eviction keeps a cache keyspace within its size limit.

use std::time::Duration;

use quorate_proto::v1;
use tokio::time::Instant;

use crate::cluster::world::{PATIENCE, World, at_level, hashed, in_world, level, put};

const MAX_BYTES: u64 = 10_000;
/// Size of one key plus its value.
const ROW_BYTES: u64 = 100;

async fn keys(world: &World) -> Vec<String> {
    let request = v1::ScanRequest {
        keyspace: "cache".to_owned(),
        consistency: level("eventual"),
        ..v1::ScanRequest::default()
    };
    let rows = world.scan(1, request).await.unwrap().entries.into_iter();
    let keys = rows.map(|row| String::from_utf8(row.key.to_vec()).unwrap());
    keys.collect()
}

async fn fill(world: &World, numbers: impl IntoIterator<Item = usize>) {
    for number in numbers {
        let request = put("cache", &format!("{number:04}"), &"v".repeat(96));
        let request = at_level(request, "eventual");
        world.ask(number % 4, request).await.unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    tokio::time::sleep(Duration::from_secs(5)).await;
}

#[test]
fn the_keys_that_were_written_longest_ago_go_also_when_a_node_is_away() {
    in_world(97, |world| async move {
        let create = |mode: &str| v1::CreateKeyspaceRequest {
            name: "cache".to_owned(),
            options: Some(v1::KeyspaceOptions {
                mode: mode.to_owned(),
                ..hashed(1)
            }),
            evict_above_bytes: Some(MAX_BYTES),
            ..v1::CreateKeyspaceRequest::default()
        };
        let ask = |mode| world.gateways[0].create_keyspace(create(mode), Instant::now() + PATIENCE);
        let refused = ask("strong").await.unwrap_err();
        assert!(refused.to_string().contains("eventual"), "{refused}");
        ask("eventual").await.unwrap();
        world.await_catalog("cache").await;

        fill(&world, 0..100).await;
        assert_eq!(keys(&world).await.len() as u64, MAX_BYTES / ROW_BYTES);
        // The first key is rewritten, which makes it one of the newest.
        fill(&world, [0].into_iter().chain(100..150)).await;
        let left = keys(&world).await;
        assert!((90..=100).contains(&left.len()), "{left:?}");
        assert_eq!(left[0], "0000");
        assert!(left[1].as_str() >= "0049", "{left:?}");
        assert!(left.ends_with(&Vec::from_iter((70..150).map(|it| format!("{it:04}")))));

        let catalog = world.nodes[0].catalog();
        let first = catalog.keyspace("cache").unwrap().ranges[0].replicas[0];
        let away = first.0 as usize - 1;
        world.isolate(away);
        fill(&world, (150..300).filter(|number| number % 4 != away)).await;
        world.network.heal();
        let left = keys(&world).await;
        assert!(left.len() <= 100 && left[0].as_str() > "0150", "{left:?}");
    });
}
