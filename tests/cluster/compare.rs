//! `quorate jepsen compare`: a short partition using proxies, which do not need root.

use serde_json::Value;

use crate::lab_run::LabRun;

/// The command, without the options of a test.
const COMPARE: &str = "compare --hosts=proxy --output=json";

/// Returns the fraction of calls started during the partition that succeeded on the minority side.
fn minority_success_rate(results: &Value, operation: &str, level: &str) -> f64 {
    let rows = results["rows"].as_array().unwrap().iter();
    let mut rows = rows.filter(|row| row["act"] == operation && row["level"] == level);
    let phase = &rows.next().unwrap()["sides"][1]["phases"][1];
    let done = phase["done"].as_array().unwrap().iter();
    let done: u64 = done.map(|count| count.as_u64().unwrap()).sum();
    let calls = phase["calls"].as_u64().unwrap();
    assert!(calls > 0, "{results}");
    done as f64 / calls as f64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "timing"]
async fn comparison_reports_availability_on_each_side_of_partition() {
    let lab = LabRun::new();
    let line = format!("{COMPARE} --nodes=3 --before=2s --cut-time=4s --after=3s --rate=150");
    let results = lab.expect(0, &line, &[]).await;
    assert_eq!(results["outcome"], "held", "{results}");
    assert_eq!(results["ledger"]["lost"], 0, "{results}");
    assert!(results["ledger"]["acknowledged"].as_u64() > Some(100), "{results}");
    assert!(results["cut"]["proof"].is_string(), "{results}");
    for operation in ["read", "write"] {
        let strong = minority_success_rate(&results, operation, "linearizable");
        let eventual = minority_success_rate(&results, operation, "eventual:one");
        assert!(strong < 0.5 && eventual > 0.5, "{operation}: {strong}, {eventual}: {results}");
    }
    let report = lab.read("report.html");
    assert!(report.contains("<svg") && report.contains("passed"), "{report}");
    let samples = lab.read("samples.jsonl");
    assert!(samples.lines().count() > 500, "{samples}");
    assert!(!lab.dir.join("data").exists(), "a successful run must remove its data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_comparison_is_rejected_before_start() {
    let lab = LabRun::new();
    for (arguments, expected) in [
        ("--nodes=2", "--nodes 2"),
        ("--replication=4 --nodes=3", "--replication 4"),
        ("--cut=thirds", "valid values are halves, leader"),
        ("--target=etcd", "proxies cannot be placed between members"),
        ("--rate=0", "--rate 0"),
        ("--ranges=0", "--ranges 0"),
        ("--zones=2 --partitioned=c", "use 1, 2, 3, 4, 5, a, b"),
        ("--zones=2 --partitioned=a,b", "no other side"),
    ] {
        lab.expect_rejection(&format!("{COMPARE} {arguments}"), expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_that_is_interrupted_keeps_its_samples() {
    let lab = LabRun::new();
    let line = format!("{COMPARE} --nodes=3 --before=10m");
    let process = lab.start(&line, "samples.jsonl", 100_000).await;
    let results = lab.interrupt(process).await;
    assert_eq!(results["outcome"], "open", "{results}");
    assert!(results["cut"]["proof"].is_null(), "{results}");
    let report = lab.read("report.html");
    assert!(report.contains("the run was interrupted"), "{report}");
}

#[tokio::test]
#[ignore = "timing"]
async fn regions_have_configured_latency_and_survive_region_partition() {
    let lab = LabRun::new();
    let line = "compare --regions --before 2s --cut-time 8s --after 1s --rate 60";
    let results = lab.expect(0, line, &[]).await;
    let phase = |call: &str, region: &str, phase: usize| {
        let mut rows = results["rows"].as_array().unwrap().iter();
        let row = rows.find(|row| row["call"] == call && row["region"] == region);
        row.unwrap()["phases"][phase].clone()
    };
    let remote_p50_ms = phase("put linearizable", "asia", 1)["p50_ms"].as_f64();
    assert!(remote_p50_ms > Some(80.0), "{results}");
    assert_eq!(phase("put linearizable", "eu", 2)["served"], 0);
    assert_ne!(phase("put eventual:local_quorum", "eu", 2)["served"], 0);
    assert!(lab.dir.join("regions.svg").exists());
}
