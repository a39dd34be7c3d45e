//! `quorate jepsen run`: short runs through proxies, which do not need root.

use std::path::Path;
use std::process::Output;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{BINARY, signal, wait_until};

/// Timeout for a run of a few seconds, including setup and checking.
const RUN_MAX: Duration = Duration::from_secs(120);

async fn run(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(BINARY);
    command
        .args(["jepsen", "run", "--hosts", "proxy", "--output", "json"])
        .arg("--dir")
        .arg(dir)
        .args(arguments)
        .kill_on_drop(true);
    let result = tokio::time::timeout(RUN_MAX, command.output()).await;
    result.expect("the run timed out").unwrap()
}

fn results(dir: &Path) -> Value {
    let text = std::fs::read(dir.join("results.json")).unwrap();
    serde_json::from_slice(&text).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_records_history_verifies_faults_and_checks() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let arguments = |time| ["--nemesis=kill,minority", "--nodes=3", "--seed=3", time];
    let mut output = run(&dir, &arguments("--time=6s")).await;
    // On a busy machine, a short run may be inconclusive.
    if output.status.code() == Some(2) {
        let longer = [&arguments("--time=30s")[..], &["--served-min=0"]].concat();
        output = run(&dir, &longer).await;
    }
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(0), "{stderr} {}", results(&dir));
    let results = results(&dir);
    assert_eq!(results["check"]["verdict"], "valid", "{results}");
    assert!(
        results["receipts"]["staleness_checked"].as_u64() > Some(0),
        "{results}"
    );
    let proofs = results["faults"].as_array().unwrap().iter();
    assert!(
        proofs.filter(|fault| fault["proof"].is_string()).count() >= 2,
        "{results}"
    );
    let report = std::fs::read_to_string(dir.join("report.html")).unwrap();
    assert!(
        report.contains("<svg") && report.contains("held"),
        "{report}"
    );
    // The recorded history can be checked again on its own.
    let recheck = tokio::process::Command::new(BINARY)
        .args([
            "jepsen",
            "check",
            "--model",
            "cas-register",
            "--independent",
        ])
        .arg(dir.join("history.jsonl"))
        .output()
        .await
        .unwrap();
    assert_eq!(recheck.status.code(), Some(0), "{recheck:?}");
    assert!(
        !dir.join("data").exists(),
        "a successful run must remove its data"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn unfenced_reads_are_detected() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let output = run(
        &dir,
        &["--workload=fence-control", "--nodes=3", "--time=4s"],
    )
    .await;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert_eq!(results(&dir)["check"]["verdict"], "invalid");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watchers_that_lose_their_position_are_detected() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let output = run(
        &dir,
        &["--workload=watch-control", "--nodes=3", "--time=3s"],
    )
    .await;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let results = results(&dir);
    assert_eq!(results["check"]["verdict"], "invalid");
    // Lost events are the only anomaly.
    let counts = results["check"]["anomalies"].as_object().unwrap();
    assert_eq!(counts.keys().collect::<Vec<_>>(), ["lost"], "{results}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_options_are_rejected_before_startup() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    for (arguments, expected) in [
        (
            &["--workload=register", "--level=eventual:one"][..],
            "register does not support level eventual",
        ),
        (&["--nemesis=gremlin"], "unknown nemesis `gremlin`"),
        (&["--workload=set,gremlin"], "invalid value 'gremlin'"),
        (
            &["--nemesis=majority-ring", "--nodes=3"],
            "needs at least 4 nodes",
        ),
        (
            &["--workload=mixed", "--mode=strong"],
            "does not support mode strong",
        ),
        (&["--nodes=0"], "--nodes 0"),
        (&["--nemesis=loss"], "loss is not supported on proxy"),
        (
            &["--workload=siblings", "--nemesis=bit-flip"],
            "may exist only on the disk that bit-flip corrupts",
        ),
        (
            &["--node=x", "--client=x", "--nemesis=split"],
            "split is not supported with a store that is not Quorate",
        ),
        (
            &["--node=x", "--client=x", "--workload=watch"],
            "watch is not supported with a store that is not Quorate",
        ),
    ] {
        let output = run(&dir, arguments).await;
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {stderr}");
        assert!(stderr.contains(expected), "{arguments:?}: {stderr}");
        assert!(!dir.exists(), "{arguments:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn interrupted_run_keeps_its_history() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let mut child = tokio::process::Command::new(BINARY)
        .args([
            "jepsen",
            "run",
            "--hosts=proxy",
            "--nodes=3",
            "--time=10m",
            "--dir",
        ])
        .arg(&dir)
        .kill_on_drop(true)
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let history = dir.join("history.jsonl");
    let recorded = async || std::fs::metadata(&history).is_ok_and(|file| file.len() > 10_000);
    wait_until("a recorded history", RUN_MAX, recorded).await;
    let id = child.id().unwrap();
    signal(id, "INT");
    let result = tokio::time::timeout(RUN_MAX, child.wait()).await;
    assert_eq!(
        result.expect("the run did not exit").unwrap().code(),
        Some(2)
    );
    let results = results(&dir);
    assert_eq!(results["outcome"], "open", "{results}");
    assert_eq!(results["check"]["verdict"], "valid", "{results}");
}

/// All nodes lose power at once while they have unsynced writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_power_loss_on_all_nodes() {
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let arguments = ["--nemesis=power-cut-all", "--nodes=3", "--time=8s"];
    let output = run(&dir, &arguments).await;
    assert_eq!(
        output.status.code(),
        Some(0),
        "{output:?} {}",
        results(&dir)
    );
    let results = results(&dir);
    let faults = results["faults"].as_array().unwrap();
    let proofs = faults.iter().filter_map(|fault| fault["proof"].as_str());
    let dropped = proofs.filter(|proof| proof.contains("unsynced bytes"));
    assert!(dropped.count() > 0, "{results}");
}

/// A third-party store that acknowledges writes before replicating them fails the check. Its clients use no
/// Quorate code.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs python"]
async fn store_that_replicates_late_fails_the_check() {
    let python = crate::tools::python("sys");
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/jepsen/lab/examples/late_register.py"
    );
    let node = format!("--node={python} {script} node");
    let client = format!("--client={python} {script} client");
    let arguments = [
        &*node,
        &*client,
        "--nodes=3",
        "--nemesis=halves",
        "--time=6s",
    ];
    let output = run(&dir, &arguments).await;
    assert_eq!(
        output.status.code(),
        Some(1),
        "{output:?} {}",
        results(&dir)
    );
    let results = results(&dir);
    assert_eq!(results["check"]["verdict"], "invalid", "{results}");
    assert!(results["calls"]["ok"].as_u64().unwrap() > 100, "{results}");
}

/// Returns the output of `ip`, or `None` if it cannot be run or fails.
fn ip(arguments: &[&str]) -> Option<String> {
    let output = std::process::Command::new("ip")
        .args(arguments)
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    output.status.success().then_some(text)
}

fn namespaces_and_links() -> Option<String> {
    Some(ip(&["netns", "list"])? + &ip(&["-o", "link", "show"])?)
}

/// Ctrl-C removes the run's own network namespaces and links and keeps unrelated ones. Leftovers of a killed
/// run are removed at startup.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn an_interrupted_run_leaves_no_namespaces_and_touches_no_others() {
    let requirement = "root, nft and ip (Debian: nftables, iproute2)";
    let unrelated_namespace = format!("other-lab-{}", std::process::id());
    crate::tools::require("nft", &["list", "ruleset"], requirement);
    crate::tools::require("ip", &["netns", "add", &unrelated_namespace], requirement);
    // The number is higher than any process ID, so this looks like the leftover of a dead run.
    let leftover_namespace = "quorate-lab-4194999-1";
    ip(&["netns", "add", leftover_namespace]);
    let dir = TempDir::new().unwrap();
    let dir = dir.path().join("run");
    let mut child = tokio::process::Command::new(BINARY)
        .args(["jepsen", "run", "--hosts=netns", "--nodes=3", "--time=10m"])
        .args(["--nemesis=halves", "--dir"])
        .arg(&dir)
        .kill_on_drop(true)
        .stdout(std::process::Stdio::null())
        .spawn()
        .unwrap();
    let id = child.id().unwrap();
    let history = dir.join("history.jsonl");
    let recorded = async || std::fs::metadata(&history).is_ok_and(|file| file.len() > 10_000);
    wait_until("a recorded history", RUN_MAX, recorded).await;
    let during = namespaces_and_links().unwrap();
    assert!(during.contains(&format!("quorate-lab-{id}a-3")), "{during}");
    assert!(!during.contains(leftover_namespace), "{during}");
    signal(id, "INT");
    let result = tokio::time::timeout(RUN_MAX, child.wait()).await;
    assert_eq!(
        result.expect("the run did not exit").unwrap().code(),
        Some(2)
    );
    let after = namespaces_and_links().unwrap();
    ip(&["netns", "del", &unrelated_namespace]);
    assert!(!after.contains(&format!("quorate-lab-{id}")), "{after}");
    assert!(!after.contains(&format!("qlab{id}")), "{after}");
    assert!(
        after.contains(&unrelated_namespace),
        "unrelated netns removed: {after}"
    );
    let results = results(&dir);
    assert_eq!(results["check"]["verdict"], "valid", "{results}");
}
