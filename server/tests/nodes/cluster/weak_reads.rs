//! Weak reads with idle ranges and with replicas that are still filling, and the receipts of their pages.

use std::time::Duration;

use quorate_proto::v1::{self, pipeline_request::Request, pipeline_response::Response};
use quorate_simulate::node_index;
use tokio::time::sleep;

use crate::cluster::indexes::{build, by_town, in_town, query};
use crate::cluster::moves::{holders, move_replica};
use crate::cluster::splits::{KEYSPACE, await_settled, split};
use crate::cluster::world::{TestCluster, eventually, with_cluster};
use crate::requests::{Leveled, NEW_SESSION, get, hashed, scan, strong};

/// A scan at a level, in a new session.
fn scan_at(text: &str) -> v1::ScanRequest {
    scan(KEYSPACE, "").at(text).in_session(&NEW_SESSION)
}

/// Creates a keyspace with an index, a history of 5 s, and the keys `a` and `z`.
async fn create(world: &TestCluster, options: v1::KeyspaceOptions) {
    let history_ms = Some(5_000);
    world.create(KEYSPACE, v1::KeyspaceOptions { history_ms, ..options }).await;
    build(world, KEYSPACE, by_town()).await;
    for key in ["a", "z"] {
        world.put(0, KEYSPACE, key, &in_town("Oslo")).await;
    }
}

/// Writes a key for longer than the history.
async fn keep_writing(world: &TestCluster, key: &str) {
    for _ in 0..25 {
        world.put(0, KEYSPACE, key, &in_town("Oslo")).await;
        sleep(Duration::from_secs(1)).await;
    }
}

/// Checks that a scan, an index query and an aggregate each find `keys` keys. Returns their revisions.
async fn check_reads(world: &TestCluster, node: usize, text: &str, keys: usize) -> Vec<u64> {
    let aggregate =
        v1::AggregateRequest { keyspace: KEYSPACE.to_owned(), ..v1::AggregateRequest::default() };
    let requests = [
        Request::Scan(scan_at(text)),
        Request::Query(query(KEYSPACE, "", text).in_session(&NEW_SESSION)),
        Request::Aggregate(aggregate.at(text).in_session(&NEW_SESSION)),
    ];
    let mut revisions = Vec::new();
    for request in requests {
        let (found, at, receipt) = match world.request(node, request.clone()).await {
            Ok(Response::Scan(it)) => (it.entries.len(), it.at_revision, it.receipt),
            Ok(Response::Query(it)) => (it.entries.len(), it.at_revision, it.receipt),
            Ok(Response::Aggregate(it)) => {
                (it.groups.iter().map(|it| it.keys as usize).sum(), it.at_revision, it.receipt)
            }
            other => panic!("{request:?}: {other:?}"),
        };
        assert_eq!(found, keys, "{request:?}");
        check_bound(&receipt.unwrap());
        revisions.push(at);
    }
    revisions
}

fn check_bound(receipt: &v1::Receipt) {
    let level = receipt.level.unwrap();
    if level.level() == v1::Level::Bounded {
        assert!(receipt.staleness_ms.unwrap() <= u64::from(level.staleness_max_ms), "{receipt:?}");
    }
}

#[test]
fn an_idle_range_leaves_a_recent_snapshot_for_a_minority() {
    with_cluster(671, |world| async move {
        create(&world, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        keep_writing(&world, "z").await;
        let last = world.put(0, KEYSPACE, "y", &in_town("Rome")).await.revision;
        sleep(Duration::from_secs(1)).await;
        let node = world.replicas(KEYSPACE, "a").0[0];
        world.isolate(node);
        for text in ["stale", "session", "linearizable@250 > stale"] {
            let revisions = check_reads(&world, node, text, 3).await;
            assert!(revisions.iter().all(|at| *at >= last), "{text}: {revisions:?}");
        }
    });
}

#[test]
fn ranges_without_a_common_revision_are_read_without_a_snapshot() {
    with_cluster(672, |world| async move {
        create(&world, hashed(8)).await;
        sleep(Duration::from_secs(2)).await;
        // Only some of the ranges keep their majority, and their history moves on.
        world.partition(&[0, 1], &[2, 3]);
        let writable = (0..100).map(|number| number.to_string()).find(|key| {
            let (replicas, _) = world.replicas(KEYSPACE, key);
            replicas.iter().filter(|node| **node < 2).count() == 2
        });
        keep_writing(&world, &writable.unwrap()).await;
        for text in ["stale", "session"] {
            assert_eq!(check_reads(&world, 0, text, 3).await, [0; 3], "{text}");
        }
        // Later pages could have a snapshot, but the first rows are not from it.
        let first_scan = v1::ScanRequest { limit: 1, ..scan_at("stale") };
        let first_query = v1::QueryRequest { limit: 1, ..query(KEYSPACE, "", "stale") };
        let page_token = world.call(0, first_scan.clone()).await.next_page_token;
        let next_scan = v1::ScanRequest { page_token, ..first_scan };
        let page_token = world.call(0, first_query.clone()).await.next_page_token;
        let next_query = v1::QueryRequest { page_token, ..first_query };
        world.network.heal();
        sleep(Duration::from_secs(5)).await;
        assert_eq!(world.call(0, next_scan).await.at_revision, 0);
        assert_eq!(world.call(0, next_query).await.at_revision, 0);
    });
}

#[test]
fn a_session_scan_closes_a_recent_revision_in_the_ranges_of_other_nodes() {
    with_cluster(679, |world| async move {
        create(&world, hashed(8)).await;
        let (replicas, _) = world.replicas(KEYSPACE, "a");
        let node = (0..4).find(|node| !replicas.contains(node)).unwrap();
        sleep(Duration::from_secs(20)).await;
        let last = world.put(0, KEYSPACE, "y", &in_town("Rome")).await.revision;
        // Long enough for the write's followers, but not for the idle ranges to follow it.
        sleep(Duration::from_millis(50)).await;
        let revisions = check_reads(&world, node, "session", 3).await;
        assert!(revisions.iter().all(|at| *at >= last), "{revisions:?}");
    });
}

#[test]
fn a_replica_that_is_moving_in_reports_no_key_as_absent() {
    with_cluster(673, |world| async move {
        create(&world, v1::KeyspaceOptions::default()).await;
        sleep(Duration::from_secs(1)).await;
        world.network.set_base_latency(Duration::from_millis(10));
        let (range, held, free) = holders(&world, KEYSPACE);
        let node = node_index(free);
        let is_filling = || world.nodes[node].group(range).is_some_and(|it| it.is_filling());
        let reads = async {
            eventually("the new replica is open", is_filling).await;
            let world = &world;
            let reads = ["stale", "session", "bounded:60000"].map(|text| async move {
                let request = get(KEYSPACE, "z").at(text).in_session(&NEW_SESSION);
                let (got, _) =
                    tokio::join!(world.call(node, request), check_reads(world, node, text, 2));
                assert!(got.found, "{text}");
            });
            futures::future::join_all(reads).await;
        };
        tokio::join!(move_replica(&world, range, held[1], free), reads);
        assert!(!is_filling());
    });
}

#[test]
fn a_replica_that_missed_the_creation_of_its_range_reports_no_key_as_absent() {
    with_cluster(674, |world| async move {
        world.isolate(3);
        sleep(Duration::from_secs(3)).await;
        let fill = async {
            sleep(Duration::from_secs(10)).await;
            // More than one append holds.
            for number in 0..40 {
                world.put(0, KEYSPACE, &number.to_string(), &"v".repeat(200 << 10)).await;
            }
            sleep(Duration::from_secs(1)).await;
            world.network.set_base_latency(Duration::from_millis(10));
            world.network.heal();
        };
        tokio::join!(world.create(KEYSPACE, hashed(4)), fill);
        for turn in 0..400 {
            let request = get(KEYSPACE, &(32 + turn % 8).to_string()).at("stale");
            if let Ok(got) = world.request(3, request).await {
                assert!(got.found, "turn {turn}: {:?}", got.receipt);
            }
            sleep(Duration::from_millis(2)).await;
        }
        assert!(world.nodes[3].groups().iter().all(|it| !it.is_filling()));
    });
}

#[test]
fn every_page_states_the_level_and_bound_of_its_snapshot() {
    with_cluster(675, |world| async move {
        create(&world, strong("ordered")).await;
        split(&world, KEYSPACE, "m").await;
        await_settled(&world).await;
        let node = world.replicas(KEYSPACE, "a").0[0];
        for text in ["bounded:100", "bounded:510", "bounded:2000"] {
            check_reads(&world, node, text, 2).await;
        }
        for expected in [v1::Level::Bounded, v1::Level::Stale] {
            let mut request = v1::ScanRequest { limit: 1, ..scan_at("bounded:1000 > stale") };
            for _ in 0..2 {
                let page = world.call(node, request.clone()).await;
                let receipt = page.receipt.unwrap();
                assert_eq!(receipt.level.unwrap().level(), expected, "{receipt:?}");
                assert!(receipt.staleness_ms.is_some(), "{receipt:?}");
                check_bound(&receipt);
                request.page_token = page.next_page_token;
                sleep(Duration::from_secs(2)).await;
            }
            world.isolate(node);
        }
    });
}
