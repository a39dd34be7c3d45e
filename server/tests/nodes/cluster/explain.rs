//! During partitions, what `explain` predicts for each level must match what happens to a request.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1::{self, pipeline_request::Request};
use quorate_types::NodeId;

use crate::cluster::world::{NODES, TestCluster, eventually, get, put, with_cluster};

/// Minimum percentage of correct predictions.
const CORRECT_MIN_PERCENT: usize = 99;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Sends one request per level that `explain` lists. Returns their count and the wrong predictions.
pub async fn try_all(world: &TestCluster, node: usize, turn: usize) -> (usize, Vec<String>) {
    let request = v1::ExplainRequest {
        keyspace: "default".to_owned(),
        key: Some(Bytes::from_static(b"known")),
    };
    let explain = || {
        world.gateways[node]
            .admin()
            .explain(&request)
            .unwrap()
            .levels
    };
    let count = explain().len();
    let mut wrong = Vec::new();
    for level in 0..count {
        // A rejected request can take seconds, in which a replica ages.
        let prediction = &explain()[level];
        // A session that has seen nothing.
        let is_session = prediction
            .level
            .is_some_and(|rung| rung.level() == v1::Level::Session);
        let consistency = Some(v1::Consistency {
            rungs: prediction.level.into_iter().collect(),
            session_token: Bytes::from(vec![0; usize::from(is_session)]),
            ..v1::Consistency::default()
        });
        let request = match (
            prediction.operation.as_str(),
            put("default", "known", "value"),
        ) {
            ("put", Request::Put(put)) => Request::Put(v1::PutRequest { consistency, ..put }),
            _ => Request::Get(v1::GetRequest {
                consistency,
                ..get("default", "known")
            }),
        };
        let result = world
            .request_with_timeout(node, REQUEST_TIMEOUT, request)
            .await;
        if result.is_ok() != prediction.servable {
            let outcome = result.map_or_else(|error| error.to_string(), |_| "served".to_owned());
            wrong.push(format!(
                "turn {turn}, node {node}: {prediction:?}: {outcome}"
            ));
        }
    }
    (count, wrong)
}

/// Waits until failure detectors match the link state and ranges have leaders again.
async fn settle(world: &TestCluster, is_cut: impl Fn(usize, usize) -> bool) {
    eventually("reachability matches the link state", || {
        let all = 0..NODES as usize;
        let pairs = all
            .clone()
            .flat_map(|one| all.clone().map(move |other| (one, other)));
        pairs
            .filter(|(one, other)| one != other)
            .all(|(one, other)| {
                let id = NodeId(other as u64 + 1);
                world.nodes[one].peer_reachable(id) != is_cut(one, other)
            })
    })
    .await;
    tokio::time::sleep(Duration::from_secs(8)).await;
}

#[test]
fn explain_predicts_which_levels_are_served() {
    with_cluster(77, |world| async move {
        world.put(0, "default", "known", "value").await;
        let (mut trials, mut wrong) = (0, Vec::new());
        let nodes = NODES as usize;
        for turn in 0..2 * nodes {
            // Isolate one node, or split the cluster into two pairs.
            let side = |node: usize| {
                if turn < nodes {
                    node == turn
                } else {
                    (node + turn) % nodes < 2
                }
            };
            for one in 0..nodes {
                for other in (0..nodes).filter(|other| side(one) != side(*other)) {
                    let (from, to) = (NodeId(one as u64 + 1), NodeId(other as u64 + 1));
                    world.network.block(from, to);
                }
            }
            settle(&world, |one, other| side(one) != side(other)).await;
            for node in 0..nodes {
                let (tried, mispredictions) = try_all(&world, node, turn).await;
                trials += tried;
                wrong.extend(mispredictions);
            }
            world.network.heal();
            settle(&world, |_, _| false).await;
        }
        println!("{} of {trials} were right", trials - wrong.len());
        assert!(trials >= 300, "{trials} trials");
        assert!(
            wrong.len() * 100 <= trials * (100 - CORRECT_MIN_PERCENT),
            "{} of {trials} were wrong: {wrong:#?}",
            wrong.len()
        );
    });
}
