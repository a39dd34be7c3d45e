//! Predictions of outages: `explain` on real nodes, and their agreement with what `jepsen compare` measures.

use quorate_types::stable_hash;
use serde_json::{Value, json};

use crate::harness::Cluster;
use crate::lab_run::LabRun;

/// The most that a measured share may differ from its prediction.
const TOLERANCE: f64 = 0.05;
/// With `linearizable`, these make seven streams of calls on each side.
const LEVELS: &str = "--level=stale --level=eventual:one --level=eventual:quorum";
const STREAMS: usize = 14;

/// Runs a light comparison, in whose second half every stream calls every range more than twice.
async fn compare(layout: &str, ranges: usize) -> Value {
    let rate = (4 * ranges).clamp(14, 80);
    let seconds = 2 * ((2 * ranges + 2) * STREAMS).div_ceil(rate).max(8);
    let line = format!(
        "compare --hosts=proxy --output=json {layout} {LEVELS} --before=1s --cut-time={seconds}s \
         --after=1s --call-timeout=5s --rate={rate}"
    );
    LabRun::new().expect(0, &line, &[]).await
}

/// The greatest difference between a measured share and its prediction, and where it is.
fn worst_error(results: &Value, shares: &[&str]) -> (f64, String) {
    let mut errors = Vec::new();
    for row in results["rows"].as_array().unwrap() {
        for (index, side) in row["sides"].as_array().unwrap().iter().enumerate() {
            assert_eq!(side["settled_ranges"], results["setup"]["ranges"]);
            for &share in shares {
                let [measured, predicted] =
                    ["settled", "predicted"].map(|it| side[it][share].as_f64().unwrap());
                let (act, level, problems) = (&row["act"], &row["level"], &side["problems"]);
                errors.push((
                    (measured - predicted).abs(),
                    format!("{act} {level} on side {index}: {share} {measured}, not {predicted}; {problems}"),
                ));
            }
        }
    }
    assert_eq!(errors.len(), shares.len() * STREAMS);
    errors.into_iter().max_by(|one, other| one.0.total_cmp(&other.0)).unwrap()
}

/// Compares layouts of 3 to 7 nodes, with zones and up to `2^range_bits` ranges.
async fn check_random_layouts(seeds: std::ops::Range<u64>, range_bits: usize, shares: &[&str]) {
    let mut wrong = Vec::new();
    for seed in seeds {
        let below = |purpose: &str, bound: usize| {
            stable_hash(format!("{seed}/{purpose}").as_bytes()) as usize % bound
        };
        let nodes = 3 + below("nodes", 5);
        let zones = 2 + below("zones", nodes.min(4) - 1);
        let ranges = 1 << below("ranges", range_bits + 1);
        let mask = 1 + below("side", (1 << nodes) - 2);
        let side = (1..=nodes).filter(|node| (mask >> (node - 1)) & 1 == 1);
        let side = match below("kind", 3) {
            0 => "a".to_owned(),
            _ => Vec::from_iter(side.map(|node| node.to_string())).join(","),
        };
        let layout =
            format!("--nodes={nodes} --zones={zones} --ranges={ranges} --partitioned={side}");
        let (error, place) = worst_error(&compare(&layout, ranges).await, shares);
        wrong.extend(
            (error > TOLERANCE).then(|| format!("{layout}: {:.1} points: {place}", error * 100.0)),
        );
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: real time"]
async fn measurements_match_predictions_in_two_layouts() {
    // A busy machine causes fallbacks, so only the slow test checks the guaranteed shares.
    check_random_layouts(20..22, 3, &["served"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: twenty clusters of real processes"]
async fn measurements_match_predictions_in_twenty_layouts() {
    check_random_layouts(0..20, 6, &["served", "guaranteed"]).await;
}

/// Starts four nodes, of which 1 and 2 are in the zone `west`, with a keyspace `k` of four ranges.
async fn cluster_with_zones() -> Cluster {
    let zone = |id| vec![format!("--zone={}", if id <= 2 { "west" } else { "east" })];
    let cluster = Cluster::empty().bootstrap(4, zone).await;
    cluster.expect(0, "keyspace create k --partitioning hash(4) --replication 3").await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn explain_predicts_outages_of_nodes_and_zones() {
    let cluster = cluster_with_zones().await;
    let predict = async |flags: &str| {
        let line = format!("explain --keyspace k --output json --level eventual:quorum {flags}");
        cluster.expect(0, line.as_str()).await.json()["sides"].clone()
    };
    let ranges = cluster.expect(0, "ranges --keyspace k --no-hash -o json").await.json();
    assert_eq!(ranges["ranges"].as_array().unwrap().len(), 4);
    // Two nodes always have a primary, and exactly one side has the majority of each range.
    let sides = predict("--if-partitioned west").await;
    assert_eq!([&sides[0]["nodes"], &sides[1]["nodes"]], [&json!([1, 2]), &json!([3, 4])]);
    let read = |side: usize, share: &str| sides[side]["levels"][0]["read"][share].as_f64().unwrap();
    assert_eq!([read(0, "served"), read(1, "served")], [1.0, 1.0]);
    assert_eq!(read(0, "guaranteed") + read(1, "guaranteed"), 1.0);
    assert_eq!(predict("--if-down 3,4").await, json!([sides[0]]));

    let text = cluster.expect(0, "explain some-key --keyspace k --if-down east").await.text();
    assert!(text.contains("with nodes 3, 4 down") && text.contains("eventual:one"), "{text}");
    cluster
        .expect_stderr(2, "explain --keyspace k --if-down 1 --level eventual:5", "needs 5 copies")
        .await;
    cluster.expect_stderr(2, "explain --if-down north", "use 1, 2, 3, 4, east, west").await;
    cluster.expect_stderr(2, "explain --if-partitioned east,west", "no other side").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "extended: real time"]
async fn a_copy_serves_what_explain_predicts_for_its_original() {
    let cluster = cluster_with_zones().await;
    let layout = format!("--like={} --keyspace=k --partitioned=1", cluster.endpoints().join(","));
    let results = compare(&layout, 4).await;
    let (error, place) = worst_error(&results, &["served"]);
    assert!(error <= TOLERANCE, "{place}");
    assert_eq!(results["setup"]["zones"], json!(["west", "west", "east", "east"]));
    let line = "explain --keyspace k --if-partitioned 1 --level stale --output json";
    let explained = cluster.expect(0, line).await.json();
    let stale = &results["rows"][1]["sides"][1];
    assert_eq!(stale["predicted"], explained["sides"][0]["levels"][0]["read"]);
}
