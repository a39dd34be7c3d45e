//! During partitions, what `explain` predicts for each level must match what happens to a request.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1;
use quorate_server::admin::Administer;
use quorate_simulate::node_id;

use crate::cluster::world::{NODES, TestCluster, eventually, with_cluster};
use crate::requests::{Call, get, put};

/// Minimum percentage of correct predictions.
const CORRECT_MIN_PERCENT: usize = 99;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// A node's prediction for each level.
pub fn explain(
    world: &TestCluster,
    node: usize,
    keyspace: &str,
    key: Option<Bytes>,
) -> Vec<v1::LevelOutlook> {
    let keyspace = keyspace.to_owned();
    let request = v1::ExplainRequest { keyspace, key };
    let explained = world.gateways[node].admin().explain(&request);
    explained.unwrap().levels
}

/// Sends one request per level that `explain` lists. Returns their count and the wrong predictions.
pub async fn try_all(world: &TestCluster, node: usize, turn: usize) -> (usize, Vec<String>) {
    let explain = || explain(world, node, "default", Some("known".into()));
    let count = explain().len();
    let mut wrong = Vec::new();
    for level in 0..count {
        // A rejected request can take seconds, in which a replica ages.
        let prediction = &explain()[level];
        // A session that has seen nothing.
        let is_session = prediction.level.is_some_and(|rung| rung.level() == v1::Level::Session);
        let consistency = Some(v1::Consistency {
            rungs: prediction.level.into_iter().collect(),
            session_token: Bytes::from(vec![0; usize::from(is_session)]),
            ..v1::Consistency::default()
        });
        let (mut write, mut read) = (put("default", "known", "value"), get("default", "known"));
        (write.consistency, read.consistency) = (consistency.clone(), consistency);
        let request = match prediction.operation.as_str() {
            "put" => write.untyped(),
            _ => read.untyped(),
        };
        let result = world.request_with_timeout(node, REQUEST_TIMEOUT, request).await;
        if result.is_ok() != prediction.servable {
            let outcome = result.map_or_else(|error| error.to_string(), |_| "served".to_owned());
            wrong.push(format!("turn {turn}, node {node}: {prediction:?}: {outcome}"));
        }
    }
    (count, wrong)
}

/// Waits until failure detectors match the link state and ranges have leaders again.
async fn settle(world: &TestCluster, is_cut: impl Fn(usize, usize) -> bool) {
    eventually("reachability matches the link state", || {
        let all = 0..NODES;
        let pairs = all.clone().flat_map(|one| all.clone().map(move |other| (one, other)));
        pairs.filter(|(one, other)| one != other).all(|(one, other)| {
            world.nodes[one].peer_reachable(node_id(other)) != is_cut(one, other)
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
        for turn in 0..2 * NODES {
            // Isolate one node, or split the cluster into two pairs.
            let side = |node: usize| {
                if turn < NODES { node == turn } else { (node + turn) % NODES < 2 }
            };
            let (left, right): (Vec<_>, Vec<_>) = world.all().partition(|node| side(*node));
            world.partition(&left, &right);
            settle(&world, |one, other| side(one) != side(other)).await;
            for node in 0..NODES {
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
