//! Concurrent writes can make a key larger than any message or log entry. It blocks no other key,
//! and can be overwritten and deleted.

use std::time::Duration;

use bytes::Bytes;
use quorate_gateway::GatewayError;
use quorate_proto::v1;
use quorate_types::Reason;
use tokio::time::sleep;

use crate::cluster::scans::scan_all_at;
use crate::cluster::splits::{KEYSPACE, split};
use crate::cluster::watches::{start_watch, watch};
use crate::cluster::world::{TestCluster, with_cluster};
use crate::requests::{Causal, LINEARIZABLE, Leveled, ONE, get, in_mode, put, scan};

const BIG: &str = "big";
/// Two of them exceed the limit of a key, and three exceed an entry of the node's log.
const VALUE_BYTES: usize = 11 << 20;
const SETTLE: Duration = Duration::from_secs(20);

/// Creates the keyspace, and returns the nodes that hold its keys.
async fn create(world: &TestCluster, mode: &str) -> Vec<usize> {
    let options = v1::KeyspaceOptions { value_max_bytes: Some(16 << 20), ..in_mode(mode) };
    world.create(KEYSPACE, options).await;
    sleep(Duration::from_secs(2)).await;
    world.replicas(KEYSPACE, BIG).0
}

async fn put_sibling(world: &TestCluster, node: usize) -> Result<v1::PutResponse, GatewayError> {
    let request = put(KEYSPACE, BIG, &"v".repeat(VALUE_BYTES)).at(ONE);
    world.request(node, request.with_context(Bytes::new())).await
}

/// Each holder, isolated, takes a large sibling and a small key.
async fn write_in_partition(world: &TestCluster, holders: &[usize]) {
    holders.iter().for_each(|node| world.isolate(*node));
    sleep(Duration::from_secs(5)).await;
    for node in holders {
        put_sibling(world, *node).await.unwrap();
        let small = put(KEYSPACE, &format!("small-{node}"), "v");
        world.call(*node, small.at(ONE)).await;
    }
    let refused = put_sibling(world, holders[0]).await.map(drop).unwrap_err();
    assert_eq!(refused.reason(), Some(Reason::TooManySiblings), "{refused}");
    world.network.heal();
}

async fn assert_only_the_large_key_is_unreadable(world: &TestCluster, at: &str) {
    for node in 0..world.nodes.len() {
        let scan = v1::ScanRequest { keys_only: true, ..scan(KEYSPACE, "").at(at) };
        let (rows, _) = scan_all_at(world, |_| node, scan).await;
        assert_eq!(rows.len(), 4, "node {node} at {at}");
        let request = get(KEYSPACE, BIG).at(at);
        let refused = world.request(node, request).await.map(drop).unwrap_err();
        assert_eq!(refused.reason(), Some(Reason::TooManySiblings), "{refused}");
    }
}

async fn overwrite(world: &TestCluster, node: usize, at: &str) {
    let request = put(KEYSPACE, BIG, "merged").at(ONE);
    world.call(node, request).await;
    sleep(SETTLE).await;
    for node in 0..world.nodes.len() {
        let request = get(KEYSPACE, BIG).at(at);
        let got = world.call(node, request).await;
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
        let fenced = |key| get(KEYSPACE, key).at(LINEARIZABLE).fenced(true);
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
#[ignore = "extended"]
fn an_oversized_key_converges_and_is_scanned() {
    with_cluster(145, |world| async move {
        let holders = create(&world, "eventual").await;
        write_in_partition(&world, &holders).await;
        sleep(SETTLE).await;
        assert_only_the_large_key_is_unreadable(&world, ONE).await;
        let range = world.range_of(KEYSPACE, BIG);
        let hash = |node: usize| world.eventual_stores[node].report(range).unwrap().hash;
        assert!(holders.iter().all(|node| hash(*node) == hash(holders[0])));
        overwrite(&world, holders[1], ONE).await;
    });
}
