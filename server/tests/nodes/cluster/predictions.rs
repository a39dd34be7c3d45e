//! The predicted shares of an outage must equal those of requests to every range at every node.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use quorate_availability::{Outage, Share};
use quorate_gateway::request::consistency::ladder_to_wire;
use quorate_proto::v1;
use quorate_raft::seed_thread;
use quorate_server::admin::explain::layout_of;
use quorate_simulate::{Cluster, NodeSettings, node_id, node_index};
use quorate_types::{Ladder, Level, Partitioning, stable_hash};

use crate::cluster::world::{TIMEOUT, run_simulated};
use crate::requests::{Call, NEW_SESSION, get, hashed, new_keyspace, put};

const KEYSPACE: &str = "predicted";
/// Longer than elections and the bound of `bounded`.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const ABSORB_TIME: Duration = Duration::from_millis(500);
/// Checked in addition to the usual levels.
const MORE_LEVELS: [&str; 3] =
    ["eventual:2", "linearizable@1s > eventual:one", "linearizable@1s > stale"];

/// A cluster, its keyspace, and an outage.
#[derive(Debug)]
struct Case {
    nodes: usize,
    has_regions: bool,
    ranges: u16,
    replication: u32,
    /// The indexes of the nodes that fail or are cut off.
    affected: Vec<usize>,
    is_partition: bool,
}

/// A key with this prefix in each range.
fn keys(prefix: &str, ranges: u16) -> Vec<String> {
    let key = |bucket| {
        let mut keys = (0..).map(|suffix| format!("{prefix}{suffix}"));
        keys.find(|key| Partitioning::Hash(ranges).bucket_of(key.as_bytes()) == Some(bucket))
    };
    (0..ranges).filter_map(key).collect()
}

/// Sends a request for each range to each of `nodes`. Gets use the keys that were written before the outage.
async fn measure(
    cluster: &Cluster,
    case: &Case,
    nodes: &[usize],
    level: &Ladder,
    is_put: bool,
) -> Share {
    let is_session = *level == Ladder::from(Level::Session);
    let consistency = &Some(v1::Consistency {
        rungs: ladder_to_wire(level),
        session_token: if is_session { NEW_SESSION } else { Bytes::new() },
        ..v1::Consistency::default()
    });
    let calls = nodes.iter().flat_map(|&node| {
        let prefix = if is_put { format!("{level}/{node}/") } else { "old".to_owned() };
        keys(&prefix, case.ranges).into_iter().map(move |key| async move {
            let consistency = consistency.clone();
            let receipt = if is_put {
                let request = v1::PutRequest { consistency, ..put(KEYSPACE, &key, "new") };
                let response = cluster.serve(node, request.untyped(), REQUEST_TIMEOUT).await?;
                v1::PutRequest::typed(response.ok()?).receipt
            } else {
                let request = v1::GetRequest { consistency, ..get(KEYSPACE, &key) };
                let response = cluster.serve(node, request.untyped(), REQUEST_TIMEOUT).await?;
                v1::GetRequest::typed(response.ok()?).receipt
            };
            receipt.map(|receipt| receipt.rung == 0 && receipt.fallback.is_empty())
        })
    });
    let results = join_all(calls).await;
    let share = |count: usize| count as f64 / results.len() as f64;
    Share {
        served: share(results.iter().flatten().count()),
        guaranteed: share(results.iter().filter(|it| **it == Some(true)).count()),
    }
}

async fn check(seed: u64, case: &Case) {
    seed_thread(Some(seed));
    let settings =
        NodeSettings { has_regions: case.has_regions, ..NodeSettings::new(case.nodes, seed) };
    let cluster = Cluster::new(settings, case.nodes, Duration::ZERO);
    for at in cluster.all() {
        cluster.start(at).await.unwrap().unwrap();
    }
    cluster.await_keyspace("default").await.unwrap();
    let options = v1::KeyspaceOptions { replication: case.replication, ..hashed(case.ranges) };
    cluster.create_keyspace(new_keyspace(KEYSPACE, options)).await.unwrap();
    for key in keys("old", case.ranges) {
        cluster.serve(0, put(KEYSPACE, &key, "old").untyped(), TIMEOUT).await.unwrap().unwrap();
    }
    let catalog = || cluster.process(0).unwrap().raft.catalog();
    tokio::time::sleep(SETTLE_TIME).await;
    while !catalog().moving().is_empty() {
        tokio::time::sleep(SETTLE_TIME).await;
    }
    let catalog = catalog();
    let layout = layout_of(&catalog, catalog.keyspace(KEYSPACE).unwrap());
    let affected = case.affected.iter().copied().map(node_id).collect();
    let outage = if case.is_partition {
        cluster.partition(&case.affected, &cluster.others(&case.affected));
        Outage::Partitioned(affected)
    } else {
        case.affected.iter().for_each(|at| cluster.kill(*at));
        Outage::Down(affected)
    };
    tokio::time::sleep(SETTLE_TIME).await;
    let mut sides = layout.predict(&outage);
    // The first request for an idle range may still go to its former leader.
    for side in &sides {
        let nodes = Vec::from_iter(side.nodes.iter().copied().map(node_index));
        measure(&cluster, case, &nodes, &Level::Linearizable.into(), true).await;
    }
    sides.extend(layout.predict_levels(&outage, &MORE_LEVELS.map(|it| it.parse().unwrap())));
    let [mut gets, mut puts] = [Vec::new(), Vec::new()];
    for side in &sides {
        for level in &side.levels {
            for (is_put, predicted) in [(false, level.read), (true, level.write)] {
                let (cluster, level) = (&cluster, &level.level);
                let checks = if is_put { &mut puts } else { &mut gets };
                checks.extend(predicted.map(|predicted| async move {
                    let nodes = Vec::from_iter(side.nodes.iter().copied().map(node_index));
                    let measured = measure(cluster, case, &nodes, level, is_put).await;
                    let errors = [
                        measured.served - predicted.served,
                        measured.guaranteed - predicted.guaranteed,
                    ];
                    errors.iter().any(|error| error.abs() > 1e-9).then(|| {
                        format!(
                            "{level}, put {is_put}, at {nodes:?}: {measured:?}, not {predicted:?}"
                        )
                    })
                }));
            }
        }
    }
    assert!(gets.len() >= 10 && puts.len() >= 8, "{} gets, {} puts", gets.len(), puts.len());
    let mut wrong = Vec::from_iter(join_all(gets).await.into_iter().flatten());
    // A quorum put may report a fallback while the log absorbs other writes, so the levels take turns.
    for check in puts {
        wrong.extend(check.await);
        tokio::time::sleep(ABSORB_TIME).await;
    }
    assert!(wrong.is_empty(), "seed {seed}, {case:?}: {wrong:#?}");
}

#[test]
fn a_partition_serves_exactly_the_predicted_shares() {
    let case = Case {
        nodes: 5,
        has_regions: false,
        ranges: 6,
        replication: 3,
        affected: vec![0, 3],
        is_partition: true,
    };
    run_simulated(check(1, &case));
}

#[test]
fn the_last_region_serves_exactly_the_predicted_shares() {
    let case = Case {
        nodes: 6,
        has_regions: true,
        ranges: 3,
        replication: 3,
        affected: vec![0, 1, 3, 4],
        is_partition: false,
    };
    run_simulated(check(2, &case));
}

#[test]
#[ignore = "slow: twenty simulated clusters"]
fn random_outages_serve_exactly_the_predicted_shares() {
    for seed in 0..20_u64 {
        let below = |purpose: &str, bound: usize| {
            stable_hash(format!("{seed}/{purpose}").as_bytes()) as usize % bound
        };
        let nodes = 3 + below("nodes", 5);
        let mask = 1 + below("affected", (1 << nodes) - 2);
        let case = Case {
            nodes,
            has_regions: false,
            ranges: 1 << below("ranges", 5),
            replication: 3 + below("replication", nodes.min(5) - 2) as u32,
            affected: (0..nodes).filter(|at| (mask >> at) & 1 == 1).collect(),
            is_partition: below("kind", 3) > 0,
        };
        run_simulated(check(seed, &case));
    }
}
