//! Adapters: failovers, recovery, declared levels, `check-adapter`, interruptions, and MongoDB.

use std::path::Path;

use quorate_lab::process::Process;
use serde_json::Value;
use tempfile::TempDir;

use crate::cli::{Cli, CommandOutput};
use crate::harness::{READY_TIMEOUT, signal, wait_until};
use crate::lab_run::LabRun;
use crate::tools::require;

/// The client of a correct counter and of registers without `cas`, stored in files. Its argument is a shell
/// command that runs before each call, and can change `leader` or respond by itself.
const CLIENT: &str = r#"cd "$(dirname "$0")"; leader=1
while read -r call; do
    key=${call#*key\":}; key=key${key%%,*}; value=${call##*:}; value=${value%?}
    eval "$1"
    case $call in
        *leader*) value=$leader;;
        *add*) echo "$value" >>"$key";;
        *write*) echo "$value" >"$$" && mv "$$" "$key";;
        *read*) value=null; [ ! -s "$key" ] || while read -r n; do value=$((${value#null} + n)); done <"$key";;
    esac
    echo "{\"type\":\"ok\",\"value\":$value}"
done"#;
const RUN: &str = "run --hosts=proxy --nodes=3 --clients=3 --rate=60 --time=2s --workload=counter";

/// Writes an adapter with [`CLIENT`] into `dir`, and returns the flag that selects it.
fn adapter(dir: &Path, name: &str, hook: &str, levels: &str) -> String {
    std::fs::write(dir.join("client"), CLIENT).unwrap();
    let (file, client) = (dir.join("adapter.toml"), format!("sh {{dir}}/client '{hook}'"));
    std::fs::write(&file, format!("name = {name:?}\nnode = 'cat'\nclient = {client:?}\n{levels}"))
        .unwrap();
    format!("--adapter={}", file.display())
}

async fn run(arguments: &str, hook: &str, exit_code: i32) -> Value {
    let lab = LabRun::new();
    let store = adapter(lab.root.path(), "files", hook, "");
    lab.expect(exit_code, &format!("{RUN} {arguments}"), &[&store]).await
}

fn assert_prints(output: &CommandOutput, expected: &str) {
    assert_ne!(output.code, 0, "{output:?}");
    assert!(format!("{output:?}").contains(expected), "{output:?}");
}

#[tokio::test]
async fn leader_fault_lasts_until_the_failover() {
    // The lab polls at most four times a second. Node 2 is elected after 10 polls, and rejects the next 10 writes.
    let hook = r#"case $call in
        *leader*) asked=$((asked + 1)); [ $asked -lt 10 ] || leader=2;;
        *write*) tried=$((tried + 1)); [ $tried -gt 10 ] || { echo "{\"type\":\"fail\"}"; continue; };; esac"#;
    let results = run("--nemesis=kill-leader", hook, 0).await;
    assert_eq!(results["faults"][0]["successor"], 2, "{results}");
    assert!(results["faults"][0]["failover_ms"].as_u64() > Some(4_000), "{results}");
}

#[tokio::test]
async fn run_without_a_failover_is_inconclusive() {
    for limit in ["--failover-timeout", "--fault-time"] {
        let results =
            run(&format!("--nemesis=kill-leader --fault-interval=100ms {limit}=500ms"), "", 2)
                .await;
        assert!(results["doubts"].to_string().contains(limit), "{results}");
    }
}

#[tokio::test]
async fn leader_faults_wait_for_each_others_failover() {
    let faults =
        "--nemesis=kill-leader,isolate-leader --fault-interval=100ms --failover-timeout=500ms";
    let results = run(faults, "", 2).await;
    let faults = results["faults"].as_array().unwrap().iter();
    let mut starts: Vec<u64> = faults.map(|it| it["begin_ms"].as_u64().unwrap()).collect();
    starts.sort_unstable();
    assert!(starts.len() > 1 && starts.is_sorted_by(|a, b| a + 500 <= *b), "{results}");
}

#[tokio::test]
async fn partition_without_a_failover_is_inconclusive() {
    let results =
        run("--nemesis=halves --fault-interval=100ms --failover-timeout=500ms", "", 2).await;
    assert!(results["doubts"].to_string().contains("caused a failover"), "{results}");
}

#[tokio::test]
async fn node_that_exits_by_itself_fails_the_run() {
    let lab = LabRun::new();
    let store = adapter(lab.root.path(), "files", r#"case $call in *add*) touch added;; esac"#, "");
    let file = lab.root.path().join("adapter.toml");
    let script = r#"cd "$(dirname "$0")"; [ ! -e added ] || exec cat
        until [ -e added ]; do sleep 0.1; done; exit 9"#;
    std::fs::write(lab.root.path().join("node"), script).unwrap();
    let node = "'sh {dir}/node'";
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace("'cat'", node)).unwrap();
    let results = lab.expect(1, &format!("{RUN} --nemesis=none"), &[&store]).await;
    assert!(results.to_string().contains("exit status: 9"), "{results}");
}

#[tokio::test]
#[ignore = "slow"]
async fn store_that_accepts_no_write_at_the_end_fails() {
    let results = run(
        "--nemesis=kill",
        r#"case $call in *write*) echo "{\"type\":\"fail\"}"; continue;; esac"#,
        1,
    )
    .await;
    assert_eq!(results["headline"], "the store did not recover");
}

#[tokio::test]
async fn final_reads_cover_retired_keys() {
    let lab = LabRun::new();
    // Only the final reads come from a process that has never written. For them, the first key is gone.
    let hook = r#"case $call in *write*) wrote=1;; *cas*) echo "{\"type\":\"fail\"}"; continue;; esac
        [ -n "$wrote" ] || [ $key != key0 ] || key=missing"#;
    let store = adapter(lab.root.path(), "files", hook, "");
    let line = "run --hosts=proxy --nodes=1 --clients=1 --rate=5000 --time=4s";
    let results = lab.expect(1, line, &[&store]).await;
    assert_eq!(results["headline"], "1 key not linearizable");
}

#[tokio::test]
async fn writes_that_the_final_reads_do_not_find_are_counted() {
    for (kind, exit_code, expected) in [("ok", 1, " lost, "), ("info", 2, "had no final read")] {
        let lab = LabRun::new();
        let hook = r#"case $call in *cas*) echo "{\"type\":\"fail\"}"; continue;;
            *read*:10000?????,*) echo "{\"type\":\"KIND\"}"; continue;; esac"#;
        let store = adapter(lab.root.path(), "files", &hook.replace("KIND", kind), "");

        let arguments = "run --hosts=proxy --nodes=1 --clients=1 --rate=5000 --time=2s";
        let output = lab.run(arguments, &[&store]).await;
        assert_eq!(output.code, exit_code, "{output:?}");
        lab.results();
        assert_prints(&output, expected);
    }
}

#[tokio::test]
async fn check_names_the_failed_step_and_shows_standard_error() {
    for (hook, levels, expected) in [
        ("", "", "FAILED  register: cas"),
        ("leader=0", "", "from 1 to 3, got 0"),
        ("case $call in *write*) echo no such table >&2; exit;; esac", "", "| no such table"),
        ("", "reads = []", "1 to 8 distinct levels"),
        ("", "reads = [{level = 'a', promise = 'fresh'}]", "bounded:AGE"),
    ] {
        let lab = LabRun::new();
        let store = adapter(lab.root.path(), "files", hook, levels);
        let output = lab.run("check-adapter --hosts=proxy", &[&store]).await;
        assert_prints(&output, expected);
    }
}

#[tokio::test]
async fn store_without_compare_and_set_gets_a_verdict() {
    let hook = r#"case $call in *cas*) echo "{\"type\":\"fail\",\"error\":\"unsupported\"}"; continue;; esac"#;
    let lab = LabRun::new();
    let store = adapter(lab.root.path(), "files", hook, "");
    let output = lab.run(&RUN.replace("counter", "register"), &[&store]).await;
    assert!(output.text().starts_with("passed: register"), "{output:?}");
    assert!(output.text().contains("not tested: `cas`"), "{output:?}");
    assert_eq!(lab.results()["outcome"], "held");
    let output = LabRun::new().run("check-adapter --hosts=proxy", &[&store]).await;
    assert_eq!(output.code, 0, "{output:?}");
}

#[tokio::test]
async fn unsupported_consistency_is_rejected_before_the_run() {
    let lab = LabRun::new();
    let line = "run --hosts=proxy --workload=append --consistency=snapshot";
    assert_prints(&lab.run(line, &[]).await, "snapshot-isolation");
}

#[tokio::test]
async fn atlas_holds_each_adapter_to_its_own_promises() {
    let dirs = [(); 2].map(|()| TempDir::new().unwrap());
    let hook = "[ $QUORATE_LAB_WRITE_LEVEL = safe ] || key=discarded";
    let [first, second] = [(0, "durable"), (1, "none")].map(|(index, promise)| {
        let levels = format!("failover = '{index}s'\nwrites = [{{level = 'safe', promise = 'durable'}}, {{level = 'fast', promise = '{promise}'}}]");
        adapter(dirs[index].path(), promise, hook, &levels)
    });
    let arguments = "compare --all-partitions --hosts=proxy --target=adapter --cells=links/none --before=1s --grace=500ms --cut-time=3500ms";
    let lab = LabRun::new();
    let output = lab.run(arguments, &[&first, &second]).await;
    assert_prints(&output, "writes lost at fast, as that level permits");
    assert_eq!(output.code, 1, "{output:?}");
    let results = lab.results();
    for (index, violations, grace_ms) in [(0, 1, 500), (1, 0, 1_000)] {
        let measurement = &results["measurements"][index];
        assert_eq!(measurement["violations"].as_array().unwrap().len(), violations, "{output:?}");
        assert_eq!(measurement["grace_ms"], grace_ms);
    }
}

#[tokio::test]
async fn signal_during_the_start_leaves_no_process() {
    for (arguments, name) in [
        ("run", "HUP"),
        ("check-adapter", "INT"),
        ("compare --target=adapter", "INT"),
        ("compare --target=adapter --all-partitions --cells=links/none", "HUP"),
    ] {
        let dir = TempDir::new().unwrap();
        let roles = ["node", "client"];
        let cli = Cli::default().in_dir(dir.path());
        let mut command = cli.command(&format!("jepsen {arguments} --hosts=proxy"));
        command
            .args(roles.map(|role| format!("--{role}=sh -c 'sleep 120 & echo $! >>{role}; wait'")));
        // Under `nohup`, the lab inherits an ignored SIGHUP. A handler is not inherited.
        let _hangup =
            tokio::signal::unix::signal(tokio::signal::unix::SignalKind::hangup()).unwrap();
        let mut lab = Process::start(&mut command, &dir.path().join("output")).unwrap();
        let pids =
            || roles.map(|role| std::fs::read_to_string(dir.path().join(role)).unwrap_or_default());
        wait_until("the adapter to start", READY_TIMEOUT, async || {
            !pids().contains(&String::new())
        })
        .await;
        signal(lab.id().unwrap(), name);
        let status = lab.wait(READY_TIMEOUT / 4).await.expect(arguments);
        assert_eq!(status.code(), Some(2), "{arguments}");
        let is_gone = |pid: &str| !Path::new(&format!("/proc/{pid}/exe")).exists();
        wait_until(arguments, READY_TIMEOUT, async || pids().concat().lines().all(is_gone)).await;
    }
}

#[tokio::test]
#[ignore = "slow; needs root, python and mongodb"]
async fn mongodb_loses_writes_only_at_its_unsafe_level() {
    require("mongod", &["--version"], "mongod in PATH");
    let store =
        concat!("--adapter=", env!("CARGO_MANIFEST_DIR"), "/jepsen/lab/examples/mongodb.toml");
    let lab = LabRun::new();
    let check = LabRun::new().run("check-adapter --workload=set,counter", &[store]).await;
    assert_eq!(check.code, 0, "{check:?}");
    for (level, exit_code) in [("w:1", 1), ("majority", 0)] {
        let arguments = format!(
            "run --nodes=3 --time=25s --rate=40 --workload=set --nemesis=isolate-leader --write-level={level}"
        );
        let results = lab.expect(exit_code, &arguments, &[store]).await;
        assert_eq!(results["check"]["anomalies"]["lost"].is_u64(), level == "w:1", "{results}");
    }
}
