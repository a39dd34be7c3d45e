//! The audit log, from an operator's point of view.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, finish, program, wait_until};

fn lines(dir: &Path) -> Vec<Value> {
    let files = fs::read_dir(dir).unwrap();
    let mut files: Vec<_> = files.map(|file| file.unwrap().path()).collect();
    files.sort();
    let text = files.iter().map(|file| fs::read_to_string(file).unwrap());
    let text: String = text.collect();
    let whole = text.lines().map(serde_json::from_str);
    whole.map(Result::unwrap).collect()
}

async fn verify(dir: &Path) -> (i32, String) {
    let mut command = program();
    command.args(["audit", "verify"]).arg(dir);
    let ran = finish(command, b"").await;
    (ran.code, format!("{}{}", ran.text(), ran.stderr))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_did_what_is_written_down_and_cannot_be_taken_back() {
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
    let told = || {
        let told = lines(&dir).into_iter();
        // Skip the put with which the harness checks readiness.
        let told = told.filter(|line| {
            let needs = line["needs"].as_array();
            needs.is_some_and(|needs| !format!("{needs:?}").contains("ready"))
        });
        told.map(|line| json!([line["needs"][0], line["result"]]))
            .collect::<Vec<Value>>()
    };
    wait_until("all lines", Duration::from_secs(10), async || {
        told().len() >= 4
    })
    .await;
    let expected = [
        json!(["write default: key `a`", "OK"]),
        json!(["read default: key `pay/1`", "OK"]),
        json!(["read default: all keys", "OK"]),
        json!(["admin orders: all keys", "OK"]),
    ];
    assert_eq!(told(), expected);
    assert!(!format!("{:?}", lines(&dir)).contains("secret value"));
    let (code, said) = verify(&dir).await;
    assert_eq!(code, 0, "{said}");
    assert!(said.contains("all intact"), "{said}");

    let file = fs::read_dir(&dir).unwrap().next().unwrap().unwrap().path();
    let text = fs::read_to_string(&file).unwrap();
    fs::write(&file, text.replace("pay/1", "pay/2")).unwrap();
    let (code, said) = verify(&dir).await;
    assert_eq!(code, 7, "{said}");
    assert!(said.contains("the line was changed"), "{said}");
}
