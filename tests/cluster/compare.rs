//! `quorate jepsen compare`: a short partition using proxies, which do not need root.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{BINARY, signal, wait_until};

/// Timeout for a run of a few seconds, including setup and teardown.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);

fn command(dir: &Path, arguments: &[&str]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new(BINARY);
    command
        .args([
            "jepsen",
            "compare",
            "--hosts=proxy",
            "--output=json",
            "--dir",
        ])
        .arg(dir)
        .args(arguments)
        .env_remove("ETCD")
        .kill_on_drop(true);
    command
}

async fn compare(dir: &Path, arguments: &[&str]) -> Output {
    let result = tokio::time::timeout(RUN_TIMEOUT, command(dir, arguments).output()).await;
    result.expect("the run timed out").unwrap()
}

fn results(dir: &Path) -> Value {
    let text = std::fs::read(dir.join("results.json")).unwrap();
    serde_json::from_slice(&text).unwrap()
}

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
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let arguments = [
        "--nodes=3",
        "--before=2s",
        "--cut-time=4s",
        "--after=3s",
        "--rate=150",
    ];
    let output = compare(&dir, &arguments).await;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(0), "{stderr} {}", results(&dir));
    let results = results(&dir);
    assert_eq!(results["outcome"], "held", "{results}");
    assert_eq!(results["ledger"]["lost"], 0, "{results}");
    assert!(
        results["ledger"]["acknowledged"].as_u64() > Some(100),
        "{results}"
    );
    assert!(results["cut"]["proof"].is_string(), "{results}");
    for operation in ["read", "write"] {
        let strong = minority_success_rate(&results, operation, "linearizable");
        let eventual = minority_success_rate(&results, operation, "eventual:one");
        assert!(
            strong < 0.5 && eventual > 0.5,
            "{operation}: {strong}, {eventual}: {results}"
        );
    }
    let report = std::fs::read_to_string(dir.join("report.html")).unwrap();
    assert!(
        report.contains("<svg") && report.contains("held"),
        "{report}"
    );
    let samples = std::fs::read_to_string(dir.join("samples.jsonl")).unwrap();
    assert!(samples.lines().count() > 500, "{samples}");
    assert!(
        !dir.join("data").exists(),
        "a successful run must remove its data"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_comparison_is_rejected_before_start() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    for (arguments, expected) in [
        (&["--nodes=2"][..], "--nodes 2"),
        (&["--replication=4", "--nodes=3"], "--replication 4"),
        (&["--cut=thirds"], "valid values are halves, leader"),
        (
            &["--target=etcd"],
            "proxies cannot be placed between members",
        ),
        (&["--rate=0"], "--rate 0"),
    ] {
        let output = compare(&dir, arguments).await;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
        assert!(!dir.exists(), "{arguments:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_comparison_that_is_interrupted_keeps_its_samples() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let arguments = ["--nodes=3", "--before=10m"];
    let mut child = command(&dir, &arguments)
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let samples = dir.join("samples.jsonl");
    let recorded = async || std::fs::metadata(&samples).is_ok_and(|file| file.len() > 100_000);
    wait_until("samples", RUN_TIMEOUT, recorded).await;
    let id = child.id().unwrap();
    signal(id, "INT");
    let result = tokio::time::timeout(RUN_TIMEOUT, child.wait()).await;
    assert_eq!(result.expect("the run timed out").unwrap().code(), Some(2));
    let results = results(&dir);
    assert_eq!(results["outcome"], "open", "{results}");
    assert!(results["cut"]["proof"].is_null(), "{results}");
    let report = std::fs::read_to_string(dir.join("report.html")).unwrap();
    assert!(report.contains("the run was interrupted"), "{report}");
}

#[tokio::test]
#[ignore = "timing"]
async fn regions_have_configured_latency_and_survive_region_partition() {
    let dir = TempDir::new().unwrap();
    let mut command = tokio::process::Command::new(BINARY);
    let arguments = "jepsen compare --regions --before 2s --cut-time 8s --after 1s --rate 60 --dir";
    command
        .args(arguments.split(' '))
        .arg(dir.path())
        .kill_on_drop(true);
    let result = tokio::time::timeout(RUN_TIMEOUT, command.output()).await;
    let result = result.expect("the run timed out").unwrap();
    assert!(result.status.success(), "{result:?}");
    let results = results(dir.path());
    let phase = |call: &str, region: &str, phase: usize| {
        let mut rows = results["rows"].as_array().unwrap().iter();
        let row = rows.find(|row| row["call"] == call && row["region"] == region);
        row.unwrap()["phases"][phase].clone()
    };
    let remote_p50_ms = phase("put linearizable", "asia", 1)["p50_ms"].as_f64();
    assert!(remote_p50_ms > Some(80.0), "{results}");
    assert_eq!(phase("put linearizable", "eu", 2)["served"], 0);
    assert_ne!(phase("put eventual:local_quorum", "eu", 2)["served"], 0);
    assert!(dir.path().join("regions.svg").exists());
}
