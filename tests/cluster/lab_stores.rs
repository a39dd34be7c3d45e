//! `quorate jepsen` with third-party stores: evidence, counterexamples, replay, and Redis with Sentinel.

use std::process::Command;

use serde_json::Value;

use crate::cli::BINARY;
use crate::lab_run::LabRun;
use crate::tools::{python, require};

/// A store that acknowledges every write and returns none, except for the lab's marker in key -2.
const FORGETFUL: &str = r#"--client=sh -c 'while read -r call; do case $call in
    *leader*) value=2;; *-2,*) value=1;; *) value=null;; esac
    echo "{\"type\":\"ok\",\"value\":$value}"; done'"#;

#[tokio::test]
async fn store_that_acknowledges_no_write_is_inconclusive() {
    let lab = LabRun::new();
    let client = FORGETFUL
        .replace("*leader*)", r#"*add*) echo "{\"type\":\"info\"}"; continue;; *leader*)"#);
    let arguments = "run --hosts=proxy --nodes=1 --time=1s --workload=counter --served-min=0";
    let results = lab.expect(2, arguments, &["--node=cat", &client]).await;
    assert!(results["doubts"].to_string().contains("0 acknowledged writes"), "{results}");
}

#[tokio::test]
async fn failed_run_shows_its_counterexample_and_replays() {
    let lab = LabRun::new();
    let arguments = "run --hosts=proxy --nodes=3 --time=4s --workload=set --nemesis=kill-leader,pause --failover-timeout=1s";
    let mut first = lab.expect(1, arguments, &["--node=cat", FORGETFUL]).await;
    let [add, read] = &first["counterexample"]["operations"].as_array().unwrap()[..] else {
        panic!("expected two operations: {first}");
    };
    assert!(add["call"].as_str().unwrap().starts_with("add") && add["node"].is_u64(), "{add}");
    assert!(read["call"] == "read [], ok" && read["exposes_anomaly"] == true, "{read}");
    let page = lab.read("report.html");
    assert!(
        page.contains(&format!("set: {} writes lost", first["check"]["anomalies"]["lost"])),
        "{page}"
    );
    assert_eq!(page.matches("class=\"marker\"").count(), 2);

    // Replay only the last pause, at once, with the printed command.
    let schedule = first["schedule"].as_array().unwrap();
    let mut pause = schedule.iter().rfind(|fault| fault["nemesis"] == 1).unwrap().clone();
    pause["at_ms"] = 0.into();
    first["schedule"] = vec![pause.clone()].into();
    std::fs::write(lab.dir.join("results.json"), format!("\u{feff}{first}")).unwrap();
    let replay = |seed| {
        let command = first["replay"].as_str().unwrap().replacen("quorate", "\"$0\"", 1);
        let command = command.replace("--seed 1", seed).replace("--time 4s", "--time 2s");
        Command::new("sh").args(["-c", &command, BINARY]).output().unwrap()
    };
    let replayed = replay("--seed 1");
    assert_eq!(replayed.status.code(), Some(1), "{replayed:?}");
    let second: Value = serde_json::from_str(&lab.read("replay/results.json")).unwrap();
    let faults = first["faults"].as_array().unwrap();
    let original = faults.iter().rfind(|fault| fault["nemesis"] == "pause").unwrap();
    assert_eq!(second["faults"].as_array().unwrap().len(), 1, "{second}");
    assert_eq!(second["faults"][0]["what"], original["what"]);
    assert_eq!(second["schedule"][0]["draws"], pause["draws"]);
    assert!(String::from_utf8_lossy(&replay("--seed 2").stderr).contains("needs --seed 1"));
}

async fn redis(arguments: &str, exit_code: i32) -> Value {
    require("redis-server", &["--version"], "redis-server in PATH");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/jepsen/lab/examples/redis_sentinel.py");
    let [node, client] =
        ["node", "client"].map(|role| format!("--{role}={} {script} {role}", python("sys")));
    let lab = LabRun::new();
    lab.expect(exit_code, arguments, &[&node, &client, "--hosts=netns"]).await
}

#[tokio::test]
#[ignore = "slow; needs root, python and redis"]
async fn single_redis_passes_every_workload_through_kills() {
    for workload in ["register", "set", "counter", "append", "bank"] {
        redis(
            &format!(
                "run --nodes=1 --time=6s --clients=3 --served-min=0 --nemesis=kill-leader --workload={workload}"
            ),
            0,
        ).await;
    }
}

#[tokio::test]
#[ignore = "slow; needs root, python and redis"]
async fn redis_loses_acknowledged_writes_at_a_failover() {
    let results =
        redis("run --nodes=3 --time=20s --workload=set --nemesis=isolate-leader", 1).await;
    assert_eq!(results["counterexample"]["anomaly"], "lost", "{results}");
}

#[tokio::test]
#[ignore = "slow; needs root, python and redis"]
async fn comparison_counts_the_writes_that_redis_loses() {
    let results = redis(
        "compare --target=adapter --nodes=3 --before=2s --cut-time=12s --after=3s --rate=80",
        1,
    )
    .await;
    assert!(results["ledger"]["lost"].as_u64() > Some(0), "{}", results["breaches"]);
}
