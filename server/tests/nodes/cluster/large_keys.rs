//! Concurrent writes can make a key larger than any message or log entry. It blocks no other key,
//! and can be overwritten and deleted.

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_types::Reason;
use tokio::time::sleep;

use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::watches::{start_watch, watch};
use crate::cluster::world::{TestCluster, at_level, get, level, put, with_cluster};

const ONE: &str = "eventual:one";
const BIG: &str = "big";
/// Two of them exceed the limit of a key, and three exceed an entry of the node's log.
const VALUE_BYTES: usize = 11 << 20;
const SETTLE: Duration = Duration::from_secs(20);

/// Creates the keyspace, and returns the nodes that hold its keys.
async fn create(world: &TestCluster, mode: &str) -> Vec<usize> {
    let options = v1::KeyspaceOptions {
        mode: mode.to_owned(),
        value_max_bytes: Some(16 << 20),
        ..v1::KeyspaceOptions::default()
    };
    world.create(KEYSPACE, options).await;
    sleep(Duration::from_secs(2)).await;
    world.replicas(KEYSPACE, BIG).0
}

async fn put_sibling(world: &TestCluster, node: usize) -> Result<Response, GatewayError> {
    let request = v1::PutRequest {
        keyspace: KEYSPACE.to_owned(),
        key: BIG.into(),
        value: vec![7; VALUE_BYTES].into(),
        consistency: level(ONE),
        context: Some(Bytes::new()),
        ..v1::PutRequest::default()
    };
    world.request(node, Request::Put(request)).await
}

/// Each holder, isolated, takes a large sibling and a small key.
async fn write_in_partition(world: &TestCluster, holders: &[usize]) {
    holders.iter().for_each(|node| world.isolate(*node));
    sleep(Duration::from_secs(5)).await;
    for node in holders {
        put_sibling(world, *node).await.unwrap();
        let small = put(KEYSPACE, &format!("small-{node}"), "v");
        world.request(*node, at_level(small, ONE)).await.unwrap();
    }
    let refused = put_sibling(world, holders[0]).await.map(drop).unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::TooManySiblings), "{refused}");
    world.network.heal();
}

async fn assert_only_the_large_key_is_unreadable(world: &TestCluster, at: &str) {
    for node in 0..world.nodes.len() {
        let scan = v1::ScanRequest {
            keyspace: KEYSPACE.to_owned(),
            consistency: level(at),
            keys_only: true,
            ..v1::ScanRequest::default()
        };
        let (mut keys, mut page_token) = (0, Bytes::new());
        loop {
            let page = v1::ScanRequest {
                page_token,
                ..scan.clone()
            };
            let page = world.scan(node, page).await.unwrap();
            keys += page.entries.len();
            page_token = page.next_page_token;
            if page_token.is_empty() {
                break;
            }
        }
        assert_eq!(keys, 4, "node {node} at {at}");
        let request = at_level(Request::Get(get(KEYSPACE, BIG)), at);
        let refused = world.request(node, request).await.map(drop).unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::TooManySiblings), "{refused}");
    }
}

async fn overwrite(world: &TestCluster, node: usize, at: &str) {
    let request = at_level(put(KEYSPACE, BIG, "merged"), ONE);
    world.request(node, request).await.unwrap();
    sleep(SETTLE).await;
    for node in 0..world.nodes.len() {
        let request = v1::GetRequest {
            consistency: level(at),
            ..get(KEYSPACE, BIG)
        };
        let got = world.get(node, request).await;
        assert!(got.siblings.is_empty() && got.entry.unwrap().value == "merged");
    }
}

#[test]
#[ignore = "slow: replicates a very large key"]
fn an_oversized_key_is_absorbed_in_parts() {
    with_cluster(143, |world| async move {
        let holders = create(&world, "mixed").await;
        write_in_partition(&world, &holders).await;
        sleep(SETTLE).await;
        assert_only_the_large_key_is_unreadable(&world, "linearizable").await;
        assert_only_the_large_key_is_unreadable(&world, ONE).await;
        split(&world, KEYSPACE, "c").await;
        let holder = world.replicas(KEYSPACE, BIG).0[0];
        overwrite(&world, holder, "linearizable").await;
    });
}

#[test]
#[ignore = "slow: replicates a very large key"]
fn an_oversized_key_blocks_neither_fences_nor_watches() {
    with_cluster(144, |world| async move {
        let holders = create(&world, "mixed").await;
        let mut watcher = start_watch(&world, holders[0], watch(KEYSPACE, "")).await;
        write_in_partition(&world, &holders).await;
        let fenced = |key| {
            let consistency = level("linearizable").map(|it| v1::Consistency { fence: true, ..it });
            Request::Get(v1::GetRequest {
                consistency,
                ..get(KEYSPACE, key)
            })
        };
        world.put(holders[1], KEYSPACE, "other", "v").await;
        let (big, other) = tokio::join!(
            world.request(holders[1], fenced(BIG)),
            world.request(holders[1], fenced("other"))
        );
        other.unwrap();
        if let Err(refused) = big {
            assert_eq!(refused.reason(), Some(Reason::TooManySiblings), "{refused}");
        }
        sleep(SETTLE).await;
        world.put(holders[1], KEYSPACE, "last", "v").await;
        let keys = |events: &[v1::WatchEvent]| -> Vec<(Bytes, u32)> {
            let entries = events.iter().filter_map(|event| event.entry.as_ref());
            entries.map(|it| (it.key.clone(), it.siblings)).collect()
        };
        while !keys(&watcher.events).contains(&("last".into(), 0)) {
            watcher.receive().await;
        }
        assert!(keys(&watcher.events).contains(&(BIG.into(), 2)));
    });
}

#[test]
fn an_oversized_key_converges_and_is_scanned() {
    with_cluster(145, |world| async move {
        let holders = create(&world, "eventual").await;
        write_in_partition(&world, &holders).await;
        sleep(SETTLE).await;
        assert_only_the_large_key_is_unreadable(&world, ONE).await;
        let catalog = world.nodes[0].catalog();
        let range = catalog.keyspace(KEYSPACE).unwrap().ranges[0].id;
        let hash = |node: usize| world.eventual_stores[node].report(range).unwrap().hash;
        assert!(holders.iter().all(|node| hash(*node) == hash(holders[0])));
        overwrite(&world, holders[1], ONE).await;
    });
}
