//! Partitions of `quorate dev`, from the command line and from the console.

use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Child;

use crate::browser::{Browser, PHONE_WIDTH};
use crate::chromium::chromium;
use crate::console::http_request;
use crate::harness::{
    Cluster, CommandOutput, READY_TIMEOUT, quorate_command, run_to_completion, signal, wait_until,
};

/// A running `quorate dev` on free ports, in a temporary directory.
pub struct Dev {
    process: Child,
    pub ready: Value,
    pub dir: TempDir,
}

impl Dev {
    pub async fn start(arguments: &[&str]) -> Self {
        let dir = TempDir::new().unwrap();
        let mut command = quorate_command();
        command
            .current_dir(dir.path())
            .args(["dev", "--port=0", "--ready-file=ready"])
            .args(arguments);
        let process = command
            .stdout(std::process::Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let file = dir.path().join("ready");
        wait_until("the cluster", READY_TIMEOUT, async || file.exists()).await;
        Self {
            process,
            ready: serde_json::from_slice(&std::fs::read(file).unwrap()).unwrap(),
            dir,
        }
    }

    async fn run(&self, node: usize, line: &str) -> CommandOutput {
        let mut command = quorate_command();
        command.current_dir(self.dir.path()).args(line.split(' '));
        command.env(
            "QUORATE_ENDPOINTS",
            self.ready["endpoints"][node - 1].as_str().unwrap(),
        );
        command.envs(
            self.ready["certs"]
                .as_str()
                .map(|dir| ("QUORATE_CERTS_DIR", dir)),
        );
        run_to_completion(command, b"").await
    }

    async fn expect(&self, code: i32, line: &str) -> String {
        let output = self.run(1, line).await;
        assert_eq!(output.code, code, "{line}: {output:?}");
        output.text()
    }

    pub async fn stop(&mut self) {
        signal(self.process.id().unwrap(), "TERM");
        self.process.wait().await.unwrap();
    }
}

#[tokio::test]
async fn commands_partition_delay_and_heal() {
    let mut dev = Dev::start(&["--secure"]).await;
    for invalid in [
        "partition 4",
        "partition 1 1,2",
        "partition 1,2,3",
        "delay 6s",
    ] {
        dev.expect(2, &format!("dev {invalid}")).await;
    }
    assert_eq!(
        dev.expect(0, "dev partition 1").await,
        "link 1-2: blocked\nlink 1-3: blocked"
    );
    assert_ne!(dev.run(1, "put other x --timeout=1s").await.code, 0);
    dev.expect(0, "put door open --level=eventual:one").await;
    wait_until("the majority", READY_TIMEOUT, async || {
        dev.run(2, "put other y").await.code == 0
    })
    .await;
    assert_eq!(dev.run(2, "get door").await.text(), "");

    assert_eq!(dev.expect(0, "dev heal").await, "all links are healthy");
    wait_until("the repair", READY_TIMEOUT, async || {
        dev.run(2, "get door").await.text() == "open"
    })
    .await;

    dev.expect(0, "dev delay 400ms 1").await;
    let begin = Instant::now();
    let write = "put slow x --level=eventual:all,strict";
    wait_until("a delayed write", READY_TIMEOUT, async || {
        dev.run(1, write).await.code == 0
    })
    .await;
    assert!(begin.elapsed() >= Duration::from_millis(800));
    dev.expect(0, "dev heal").await;
    dev.stop().await;
    dev.expect(1, "dev heal").await;
}

#[tokio::test]
async fn other_nodes_have_no_partition_page() {
    let mut cluster = Cluster::start(1).await;
    for (request, expected) in [
        ("GET /console/partitions.js", "devPages = {};"),
        ("GET /console/data/dev/links", "404 Not Found"),
        ("POST /console/data/dev/relay", "404 Not Found"),
    ] {
        let response = http_request(
            cluster.node(1).http,
            &format!("{request} HTTP/1.1\r\nhost: localhost"),
        )
        .await;
        assert!(response.contains(expected), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn page_leads_from_a_partition_to_resolved_siblings() {
    let mut dev = Dev::start(&[]).await;
    let http = dev.ready["nodes"][0]["http"].as_str().unwrap().to_owned();
    for headers in [
        "host: localhost",
        "host: other.example\r\nquorate-console: 1",
    ] {
        let request = format!("POST /console/data/dev/links HTTP/1.1\r\n{headers}");
        let response = http_request(http.parse().unwrap(), &request).await;
        assert!(response.contains("421 Misdirected"), "{response}");
    }
    dev.expect(0, "put door closed").await;
    let row = |label: &str, cells: [&str; 3]| format!("{label}\t {}\n", cells.join("\t "));
    let mut browser = Browser::start(&chromium());
    browser.open(&format!("http://{http}/"));
    browser.press("Partitions");
    browser.wait_for_text(&row("stale", ["closed"; 3]));
    assert!(
        browser
            .evaluate("document.documentElement.scrollWidth")
            .as_u64()
            <= Some(PHONE_WIDTH)
    );
    browser.widen();

    browser.click("Block the link between nodes 1 and 2");
    browser.click("Block the link between nodes 1 and 3");
    browser.wait_for_text(&row("linearizable", ["no majority", "closed", "closed"]));
    for node in [2, 1] {
        browser.click(&format!("Write at eventual:one on node {node}"));
        browser.wait_for_text(&format!("Node {node} acknowledged"));
    }
    browser.wait_for_text(&row(
        "eventual:one",
        ["from node 1", "from node 2", "from node 2"],
    ));
    browser.wait_for_text(&row(
        "linearizable",
        ["no majority", "from node 2", "from node 2"],
    ));
    browser.screenshot("partitioned");

    browser.press("Heal all");
    browser.wait_for_text(&row("linearizable", ["from node 1 | from node 2"; 3]));
    browser.wait_for_text("Hints waiting\t0 B\t0 B\t0 B");
    browser.screenshot("siblings");
    browser.press("Keep from node 2");
    for level in ["linearizable", "eventual:one"] {
        browser.wait_for_text(&row(level, ["from node 2"; 3]));
    }
    assert_eq!(browser.errors(), [] as [Value; 0]);
    drop(browser);
    dev.stop().await;
}
