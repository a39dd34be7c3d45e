//! `quorate jepsen run`: short runs through proxies, which do not need root.

use crate::cli::Cli;
use crate::lab_run::LabRun;

/// The command, without the options of a test.
const RUN: &str = "run --hosts proxy --output json";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_records_history_verifies_faults_and_checks() {
    let lab = LabRun::new();
    let line = format!("{RUN} --nemesis=kill,minority --nodes=3 --seed=3 --served-min=0");
    let results = lab.expect_conclusive(&line, 6).await;
    assert_eq!(results["check"]["verdict"], "valid", "{results}");
    assert!(results["receipts"]["staleness_checked"].as_u64() > Some(0), "{results}");
    let proofs = results["faults"].as_array().unwrap().iter();
    assert!(proofs.filter(|fault| fault["proof"].is_string()).count() >= 2, "{results}");
    let report = lab.read("report.html");
    assert!(report.contains("<svg") && report.contains(">passed<"), "{report}");
    // The recorded history can be checked again on its own.
    let recheck = "jepsen check --model cas-register --independent history.jsonl";
    Cli::default().in_dir(&lab.dir).expect(0, recheck).await;
    assert!(!lab.dir.join("data").exists(), "a successful run must remove its data");
}

/// Runs a negative control, asserts that the checker rejects its history, and returns the results.
async fn detect(workload: &str) -> serde_json::Value {
    let lab = LabRun::new();
    let line = format!("{RUN} --workload={workload} --nodes=3");
    let results = lab.expect_conclusive(&line, 4).await;
    assert_eq!(results["check"]["verdict"], "invalid");
    results
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn unfenced_reads_are_detected() {
    detect("fence-control").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn watchers_that_lose_their_position_are_detected() {
    let results = detect("watch-control").await;
    // Lost events are the only anomaly.
    let counts = results["check"]["anomalies"].as_object().unwrap();
    assert_eq!(counts.keys().collect::<Vec<_>>(), ["lost"], "{results}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unsupported_options_are_rejected_before_startup() {
    let lab = LabRun::new();
    for (arguments, expected) in [
        ("--workload=append --level=eventual:one", "append does not support level eventual"),
        ("--nemesis=gremlin", "unknown nemesis `gremlin`"),
        ("--workload=set,gremlin", "invalid value 'gremlin'"),
        ("--nemesis=majority-ring --nodes=3", "needs at least 4 nodes"),
        ("--workload=mixed --mode=strong", "does not support mode strong"),
        ("--nodes=0", "--nodes 0"),
        ("--nemesis=loss", "loss is not supported on proxy"),
        (
            "--workload=siblings --nemesis=bit-flip",
            "may exist only on the disk that bit-flip corrupts",
        ),
        (
            "--node=x --client=x --nemesis=split",
            "split is not supported with a store that is not Quorate",
        ),
        (
            "--node=x --client=x --workload=watch",
            "watch is not supported with a store that is not Quorate",
        ),
    ] {
        lab.expect_rejection(&format!("{RUN} {arguments}"), expected).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn interrupted_run_keeps_its_history() {
    let lab = LabRun::new();
    let line = "run --hosts=proxy --nodes=3 --time=10m";
    let process = lab.start(line, "history.jsonl", 10_000).await;
    let results = lab.interrupt(process).await;
    assert_eq!(results["outcome"], "open", "{results}");
    assert_eq!(results["check"]["verdict"], "valid", "{results}");
}

/// All nodes lose power at once while they have unsynced writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn acknowledged_writes_survive_power_loss_on_all_nodes() {
    let lab = LabRun::new();
    let line = format!("{RUN} --nemesis=power-cut-all --nodes=3 --time=8s");
    let results = lab.expect(0, &line, &[]).await;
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
    let lab = LabRun::new();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/jepsen/lab/examples/late_register.py");
    let node = format!("--node={python} {script} node");
    let client = format!("--client={python} {script} client");
    let line = format!("{RUN} --nodes=3 --nemesis=halves --time=6s");
    let results = lab.expect(1, &line, &[&node, &client]).await;
    assert_eq!(results["check"]["verdict"], "invalid", "{results}");
    assert!(results["calls"]["ok"].as_u64().unwrap() > 100, "{results}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs python"]
async fn quorum_register_needs_read_repair() {
    let python = crate::tools::python("sys");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/jepsen/lab/examples/quorum_register.py");
    let client = format!("--client={python} -B {script} client");
    let line = format!("{RUN} --nodes=3 --nemesis=halves --time=40s");
    for (flag, code) in [("", 0), ("--no-read-repair", 1)] {
        let node = format!("--node={python} -B {script} node {flag}");
        let results = LabRun::new().expect(code, &line, &[&node, &client]).await;
        assert_eq!(results["check"]["verdict"] == "valid", code == 0, "{results}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn register_at_a_sloppy_quorum_shows_its_anomaly() {
    let line = format!("{RUN} --level=eventual:quorum --nemesis=halves --time=20s");
    let results = LabRun::new().expect(1, &line, &[]).await;
    let headline = results["headline"].as_str().unwrap();
    assert!(headline.ends_with("not linearizable, which eventual:quorum permits"), "{results}");
}

/// Returns the output of `ip`, or `None` if it cannot be run or fails.
fn ip(arguments: &[&str]) -> Option<String> {
    let output = std::process::Command::new("ip").args(arguments).output().ok()?;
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
    let lab = LabRun::new();
    let line = "run --hosts=netns --nodes=3 --time=10m --nemesis=halves";
    let process = lab.start(line, "history.jsonl", 10_000).await;
    let id = process.id().unwrap();
    let during = namespaces_and_links().unwrap();
    assert!(during.contains(&format!("quorate-lab-{id}a-3")), "{during}");
    assert!(!during.contains(leftover_namespace), "{during}");
    let results = lab.interrupt(process).await;
    let after = namespaces_and_links().unwrap();
    ip(&["netns", "del", &unrelated_namespace]);
    assert!(!after.contains(&format!("quorate-lab-{id}")), "{after}");
    assert!(!after.contains(&format!("qlab{id}")), "{after}");
    assert!(after.contains(&unrelated_namespace), "unrelated netns removed: {after}");
    assert_eq!(results["check"]["verdict"], "valid", "{results}");
}
