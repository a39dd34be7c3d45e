//! The audit log, from an operator's point of view.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::Cli;
use crate::harness::{Cluster, wait_until};

fn lines(dir: &Path) -> Vec<Value> {
    let files = fs::read_dir(dir).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    let text = files.iter().map(|file| fs::read_to_string(file).unwrap());
    let text: String = text.collect();
    let parsed = text.lines().map(serde_json::from_str);
    parsed.map(Result::unwrap).collect()
}

async fn verify(dir: &Path, code: i32, expected: &str) {
    let arguments = ["audit", "verify", dir.to_str().unwrap()];
    let output = Cli::default().expect(code, &arguments).await;
    assert!((output.text() + &output.stderr).contains(expected), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn audit_log_records_requests_and_detects_tampering() {
    let audit = "admin,default=writes,default/pay/=all";
    let cluster = Cluster::start_with(1, &[format!("--audit={audit}")]).await;
    let dir = cluster.dir().join("node-1/audit");
    for arguments in [
        &["put", "a", "secret value"][..],
        &["get", "a"],
        &["get", "pay/1"],
        &["scan"],
        &["keyspace", "create", "orders"],
        &["--keyspace", "orders", "put", "a", "b"],
    ] {
        cluster.run(arguments).await;
    }
    let entries = || {
        let entries = lines(&dir).into_iter();
        // Skip the put with which the harness checks readiness.
        let entries = entries.filter(|line| {
            let needs = line["needs"].as_array();
            needs.is_some_and(|needs| !format!("{needs:?}").contains("ready"))
        });
        entries.map(|line| json!([line["needs"][0], line["result"]])).collect::<Vec<Value>>()
    };
    wait_until("all lines", Duration::from_secs(10), async || entries().len() >= 4).await;
    let expected = [
        json!(["write default: key `a`", "OK"]),
        json!(["read default: key `pay/1`", "OK"]),
        json!(["read default: all keys", "OK"]),
        json!(["admin orders: all keys", "OK"]),
    ];
    assert_eq!(entries(), expected);
    assert!(!format!("{:?}", lines(&dir)).contains("secret value"));
    verify(&dir, 0, "all intact").await;

    let file = fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("pay/1", "pay/2")).unwrap();
    verify(&dir, 7, "the line was changed").await;
}
