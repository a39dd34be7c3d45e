//! Faults of `quorate dev`, from the command line and from the console.

use std::time::{Duration, Instant};

use quorate_storage::disk::RealDisk;
use serde_json::Value;

use crate::browser::{Browser, PHONE_WIDTH};
use crate::chromium::chromium;
use crate::dev::Dev;
use crate::harness::{Cluster, READY_TIMEOUT, wait_until};
use crate::http::{expect, fetch};

#[tokio::test]
async fn commands_partition_delay_and_heal() {
    let mut dev = Dev::start("--secure").await;
    let [one, two] = [1, 2].map(|node| dev.at(node));
    for invalid in ["partition 4", "partition 1 1,2", "partition 1,2,3", "delay 6s"] {
        one.expect(2, &format!("dev {invalid}")).await;
    }
    assert_eq!(
        one.expect(0, "dev partition 1").await.text(),
        "link 1-2: blocked\nlink 1-3: blocked"
    );
    assert_ne!(one.run("put other x --timeout=1s").await.code, 0);
    one.expect(0, "put door open --level=eventual:one").await;
    wait_until("the majority", READY_TIMEOUT, async || two.run("put other y").await.code == 0)
        .await;
    assert_eq!(two.run("get door").await.text(), "");

    assert_eq!(one.expect(0, "dev heal").await.text(), "all links are healthy");
    wait_until("the repair", READY_TIMEOUT, async || two.run("get door").await.text() == "open")
        .await;

    one.expect(0, "dev delay 400ms 1").await;
    let begin = Instant::now();
    let write = "put slow x --level=eventual:all,strict";
    wait_until("a delayed write", READY_TIMEOUT, async || one.run(write).await.code == 0).await;
    assert!(begin.elapsed() >= Duration::from_millis(800));
    one.expect(0, "dev heal").await;
    dev.stop().await;
    one.expect(1, "dev heal").await;
}

#[tokio::test]
async fn commands_send_the_token_of_their_caller() {
    let mut dev = Dev::start("").await;
    dev.expect(0, "user add boss --role root").await;
    let token = dev.expect(0, "token create boss").await.text();
    let boss = dev.at(1).with_token(&token);
    boss.expect(0, "auth enable").await;
    dev.expect_failure("dev partition 1", "QUORATE_ACCESS_TOKEN").await;
    assert_eq!(boss.expect(0, "dev resume 1").await.text(), "all links are healthy");
    boss.expect(0, "dev partition 1").await;
    // Only a command that has `--level` advises it.
    let advises = async |line: &str| {
        let output = boss.run(&format!("{line} --timeout=1s")).await;
        assert_ne!(output.code, 0, "{output:?}");
        format!("{output:?}").contains("--level stale")
    };
    wait_until("the advice", READY_TIMEOUT, async || advises("get k").await).await;
    assert!(!advises("lease list").await);
    boss.expect(0, "dev heal").await;
    dev.stop().await;
}

#[tokio::test]
async fn commands_stop_nodes_and_fail_their_clients() {
    let mut dev = Dev::start("").await;
    let [one, two] = [1, 2].map(|node| dev.at(node));
    let http = dev.ready["nodes"][0]["http"].as_str().unwrap().to_owned();
    one.expect(2, "dev kill 4").await;

    one.expect(0, "dev unreachable 1").await;
    assert_ne!(one.run("put refused x --timeout=300ms").await.code, 0);
    expect(503, &http, "GET /v1/kv/refused", &["host: localhost"]).await;
    two.expect(3, "get refused").await;

    one.expect(0, "dev lose-responses 1").await;
    one.expect(6, "put applied x --timeout=1s").await;
    expect(504, &http, "GET /v1/kv/applied", &["host: localhost"]).await;
    wait_until("the write", READY_TIMEOUT, async || two.run("get applied").await.text() == "x")
        .await;

    one.expect(0, "dev pause 2").await;
    assert_ne!(two.run("get applied --level=stale --timeout=300ms").await.code, 0);
    let faults = one.expect(0, "dev kill 1,3").await.text();
    assert!(
        faults.ends_with("node 1: killed\nnode 2: paused\nnode 3: killed\nnode 1: loses responses"),
        "{faults}"
    );
    one.expect(0, "dev kill 2").await;
    one.expect(0, "dev restart 2").await;
    one.expect(0, "dev pause 2").await;
    assert_eq!(one.expect(0, "dev heal").await.text(), "all links are healthy");
    wait_until("a majority", READY_TIMEOUT, async || one.run("get applied").await.text() == "x")
        .await;

    // A process that holds the node's directory stands for a node that was started manually.
    one.expect(0, "dev kill 3").await;
    let node_dir = std::path::Path::new(dev.ready["nodes"][2]["dir"].as_str().unwrap());
    let lock = RealDisk::shared().lock_dir(node_dir).unwrap();
    let refused = one.expect(2, "dev pause 3").await;
    assert!(format!("{refused:?}").contains("was not started by"), "{refused:?}");
    drop(lock);
    one.expect(0, "dev restart 3").await;
    one.expect(0, "dev pause 3").await;
    dev.stop().await;
}

#[tokio::test]
async fn other_nodes_have_no_partition_page() {
    let mut cluster = Cluster::start(1).await;
    for (request, expected) in [
        ("GET /console/partitions.js", "devPages = {};"),
        ("GET /console/data/dev/links", "404 Not Found"),
        ("POST /console/data/dev/relay", "404 Not Found"),
    ] {
        let response = fetch(cluster.node(1).http, request, &["host: localhost"]).await;
        assert!(response.contains(expected), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn page_leads_from_a_partition_to_resolved_siblings() {
    let mut dev = Dev::start("").await;
    let http = dev.ready["nodes"][0]["http"].as_str().unwrap().to_owned();
    for headers in [&["host: localhost"][..], &["host: other.example", "quorate-console: 1"]] {
        expect(421, &http, "POST /console/data/dev/links", headers).await;
    }
    dev.expect(0, "put door closed").await;
    let row = |label: &str, cells: [&str; 3]| format!("{label}\t {}\n", cells.join("\t "));
    let mut browser = Browser::start(&chromium());
    browser.open(&format!("http://{http}/"));
    browser.press("Partitions");
    browser.wait_for_text(&row("stale", ["closed"; 3]));
    assert!(browser.evaluate("document.documentElement.scrollWidth").as_u64() <= Some(PHONE_WIDTH));
    browser.widen();

    browser.click("Block the link between nodes 1 and 2");
    browser.click("Block the link between nodes 1 and 3");
    browser.wait_for_text(&row("linearizable", ["no majority", "closed", "closed"]));
    for node in [2, 1] {
        browser.click(&format!("Write at eventual:one on node {node}"));
        browser.wait_for_text(&format!("Node {node} acknowledged"));
    }
    browser.wait_for_text(&row("eventual:one", ["open", "locked", "locked"]));
    browser.wait_for_text(&row("linearizable", ["no majority", "locked", "locked"]));
    let tints = "new Set([...document.querySelectorAll('.tint')].map((it) => getComputedStyle(it).backgroundColor)).size";
    assert_eq!(browser.evaluate(tints), 3, "closed, open and locked");
    browser.screenshot("partitioned");

    browser.press("Heal all");
    browser.wait_for_text(&row("linearizable", ["open | locked"; 3]));
    browser.wait_for_text("Hints waiting\t0 B\t0 B\t0 B");
    browser.screenshot("siblings");
    browser.double_click("Keep locked");
    browser.wait_for_text("and drop 1 other value?");
    browser.double_click("Keep locked");
    browser.wait_for_text("of door. The other values were discarded.");
    for level in ["linearizable", "eventual:one"] {
        browser.wait_for_text(&row(level, ["locked"; 3]));
    }
    assert_eq!(browser.errors(), [] as [Value; 0]);
    drop(browser);
    dev.stop().await;
}
