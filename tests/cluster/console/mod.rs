//! Opens every console page in a browser, for a healthy cluster, one without a majority, and one with 2,000
//! ranges. User data must be rendered as text. Screenshots are saved in `target/tmp/console`.
//!
//! Each submodule tests one rule of the console, with the command line as the reference.

mod access;
mod actions;
mod configuration;
mod freshness;
mod lists;
mod values;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use quorate_client::{Client, WriteOptions};

use crate::browser::{Browser, PHONE_WIDTH};
use crate::chromium::chromium;
use crate::cli::{BINARY, Cli, CommandOutput, run_to_completion};
use crate::harness::{Cluster, wait_until, write_at};
use crate::http::expect;

/// Used as key and value. It leaves a trace if the browser interprets it as HTML.
const MARKUP: &str = "<img src=x onerror=window.wasRun=1>";

const FIRST_PAINT_MAX_MS: f64 = 300.0;
/// Alternative limit for a busy machine, as a multiple of the time to paint a one-word page.
const FIRST_PAINT_MAX_FACTOR: f64 = 3.0;

/// Starts a browser in a desktop window, and opens `#/PAGE` of a node's console.
fn open_console(node: impl std::fmt::Display, page: &str) -> Browser {
    let mut browser = Browser::start(&chromium());
    browser.widen();
    browser.open(&format!("http://{node}/#/{page}"));
    browser.wait_for_text("Cluster");
    browser
}

/// Runs a command line as a user who has pasted it into a shell. The user's editor writes `merged`.
async fn paste(cli: &Cli, line: &str, stdin: &[u8]) -> CommandOutput {
    let (dir, path) = (Path::new(BINARY).parent().unwrap(), std::env::var("PATH").unwrap());
    let mut shell = cli.program("bash");
    shell.env("PATH", format!("{}:{path}", dir.display())).env("VISUAL", "echo merged >");
    shell.args(["-c", line]);
    run_to_completion(shell, stdin).await
}

/// Runs the commands that the page suggests, of which there must be one at least, and returns the last one's output.
pub async fn run_suggested(browser: &mut Browser, cli: &Cli) -> CommandOutput {
    browser.wait_until("command", |browser| !browser.texts(".command code").is_empty());
    let mut last = None;
    for line in browser.texts(".command code") {
        let output = paste(cli, &line, b"").await;
        assert_eq!(output.code, 0, "{line}: {output:?}");
        last = Some(output);
    }
    last.unwrap()
}

/// Gives a key two siblings, the first written through the log.
async fn put_siblings(client: &Client, key: &'static str, second_level: &str) {
    client.put(key, "first").await.unwrap();
    let blind = WriteOptions { context: Some("".into()), ..write_at(second_level) };
    client.put_with(key, "second", blind).await.unwrap();
}

/// Applies settings to a prefix as one step.
async fn apply(client: &Client, prefix: &str, settings: &[(&str, &[u8])]) {
    let config = client.config(prefix).unwrap();
    let bundle =
        settings.iter().map(|(key, value)| ((*key).to_owned().into(), value.to_vec().into()));
    let plan = config.plan(bundle.collect(), false).await.unwrap();
    config.apply(&plan, "ann", "").await.unwrap();
}

/// Opens each page and waits for its expected text.
fn visit(browser: &mut Browser, console: &str, state: &str, pages: &[(&str, &str)]) {
    for (page, expected) in pages {
        browser.open(&format!("{console}{page}"));
        browser.wait_for_text(expected);
        browser.screenshot(&format!("{state}-{}", page.split('/').nth(1).unwrap_or("cluster")));
        let width = browser.evaluate("document.documentElement.scrollWidth");
        assert!(width.as_u64() <= Some(PHONE_WIDTH), "{page} is {width} wide");
        let injected_count = "document.querySelectorAll('main img').length + (window.wasRun ?? 0)";
        assert_eq!(browser.evaluate(injected_count), 0, "{page} rendered a value as HTML");
    }
    assert_fast_first_paint(browser, console);
}

/// Returns the time to first paint in milliseconds, or `None` if the browser has not reported it yet.
fn first_paint(browser: &mut Browser, address: &str, expected: &str) -> Option<f64> {
    browser.open("about:blank");
    browser.open(address);
    browser.wait_for_text(expected);
    // Taking a screenshot waits for the paint.
    browser.screenshot("first-paint");
    let time =
        browser.evaluate("performance.getEntriesByName('first-contentful-paint')[0]?.startTime");
    time.as_f64()
}

/// Asserts that one of several loads is fast. The others may have waited for a CPU.
fn assert_fast_first_paint(browser: &mut Browser, console: &str) {
    let mut times = Vec::new();
    for _ in 0..30 {
        let plain = first_paint(browser, "data:text/html,plain", "plain");
        let max = FIRST_PAINT_MAX_MS.max(plain.unwrap_or(0.0) * FIRST_PAINT_MAX_FACTOR);
        let time = first_paint(browser, console, "Zone");
        times.push((time, plain));
        if time.is_some_and(|ms| ms < max) {
            return eprintln!("first paints of the console and of one word, in ms: {times:?}");
        }
    }
    panic!("first paints of the console and of one word, in ms: {times:?}");
}

/// Creates two configuration steps, a flag, and a key with two siblings.
async fn populate(cluster: &Cluster) {
    let config = cluster.client().config("app").unwrap();
    for value in ["first", MARKUP] {
        let plan = config.plan([("k".into(), value.into())].into(), false).await.unwrap();
        config.apply(&plan, MARKUP, MARKUP).await.unwrap();
    }
    cluster.expect(0, "flag set dark true").await;
    cluster.expect(0, "keyspace create docs --conflict siblings").await;
    let docs = cluster.client().keyspace("docs").unwrap();
    for value in ["one", "two"] {
        let blind = WriteOptions { context: Some("".into()), ..write_at("eventual:all") };
        docs.put_with("title", value, blind).await.unwrap();
    }
}

async fn check_keyboard_actions(browser: &mut Browser, console: &str, cluster: &Cluster) {
    for (page, presses, outcome) in [
        (
            "config/default/app/1",
            &["Preview rollback", "Roll back", "Roll back"][..],
            "Changes in step 3",
        ),
        ("flags", &["Disable", "Cancel", "Disable", "Disable"], "Enable"),
        ("key/docs/title", &["Keep this one", "Keep this one"], "The other values were discarded"),
    ] {
        browser.open(&format!("{console}#/{page}"));
        presses.iter().for_each(|expected| browser.press(expected));
        browser.wait_for_text(outcome);
    }
    assert_eq!(cluster.expect(0, "get app/k").await.stdout, b"first\n");
    let docs = cluster.client().keyspace("docs").unwrap();
    let has_one_value = async || {
        docs.get("title").await.is_ok_and(|got| got.entry.is_some() && got.siblings.is_empty())
    };
    wait_until("the siblings to be resolved", Duration::from_secs(30), has_one_value).await;
    docs.put("title", "while it is watched").await.unwrap();
    browser.wait_for_text("while it is watched");
}

/// Asserts that pages from other origins can neither read nor change anything.
async fn assert_same_origin_only(node: SocketAddr) {
    let check = async |status: u16, line: &str, headers: &[&str]| {
        let head = expect(status, node, line, headers).await.head;
        assert!(!head.contains("access-control-"), "{head}");
        head
    };
    let data = "GET /console/data/cluster";
    let head = check(200, data, &[]).await;
    for guard in ["default-src 'none'", "frame-ancestors 'none'", "nosniff", "no-store"] {
        assert!(head.contains(guard), "{guard}: {head}");
    }
    check(421, data, &["host: rebound.example"]).await;
    check(421, data, &["sec-fetch-site: cross-site"]).await;
    let empty = ["content-length: 0"];
    check(405, "POST /console/data/cluster", &empty).await;
    check(421, "POST /console/data/do/switch", &empty).await;
    check(200, "GET /", &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_rejects_requests_from_other_origins() {
    let mut cluster = Cluster::start(1).await;
    assert_same_origin_only(cluster.node(1).http).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn console_renders_healthy_and_minority_cluster() {
    let mut cluster = Cluster::start(3).await;
    let node = cluster.node(1).http;
    let chromium = chromium();
    cluster.expect(0, &["put", MARKUP, MARKUP]).await;
    cluster.expect(0, &["put", "note", "{\"is\":\"json\"}"]).await;
    populate(&cluster).await;
    let console = format!("http://{node}/");
    let mut browser = Browser::start(&chromium);
    let key = "#/key/default/%3Cimg%20src%3Dx%20onerror%3Dwindow.wasRun%3D1%3E";
    let healthy = [
        ("", "Any one node may fail."),
        ("#/keys", MARKUP),
        (key, "Available levels"),
        (key, "Read at linearizable"),
        ("#/key/default/note", "\"is\": \"json\""),
        ("#/ranges", "All ranges"),
        ("#/traffic", "Last minute"),
        ("#/config", "app/"),
        ("#/config/default/app", &format!("+ {MARKUP}")),
        ("#/flags", "Disable"),
    ];
    visit(&mut browser, &console, "healthy", &healthy);
    check_keyboard_actions(&mut browser, &console, &cluster).await;
    cluster.wait_for_replicas("app/k").await;
    cluster.node(2).kill();
    cluster.node(3).kill();
    let minority = [
        ("", "Linearizable requests are refused"),
        ("", "network partition"),
        ("#/keys", "A stronger level was refused"),
        (key, "Available levels"),
        (key, "Read at eventual:one"),
        ("#/ranges", "All ranges"),
        ("#/ranges", "can be reached"),
        ("#/traffic", "Served at"),
        ("#/config", "app/"),
        ("#/config/default/app", "Changes in step 3"),
        ("#/config/default/app", "Read at stale through node 1, which reaches no majority"),
        ("#/flags", "Enable"),
    ];
    visit(&mut browser, &console, "alone", &minority);
    assert_eq!(browser.errors(), [] as [serde_json::Value; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; needs chromium"]
async fn a_browser_shows_thousands_of_ranges() {
    let chromium = chromium();
    let mut cluster = Cluster::start(1).await;
    for name in ["a", "b", "c", "d"] {
        let options = ["--mode=strong", "--replication=1", "--partitioning=hash(500)"];
        cluster.expect(0, &[&["keyspace", "create", name][..], &options].concat()).await;
    }
    let console = format!("http://{}/", cluster.node(1).http);
    let mut browser = Browser::start(&chromium);
    let pages = [
        ("", "Zone"),
        ("#/keys", "Read at"),
        ("#/key/d/k", "Key not found"),
        ("#/ranges", "1 to 100 of 200"),
        ("#/traffic", "Last minute"),
        ("#/config", "No configuration has been applied"),
        ("#/flags", "No flags here"),
    ];
    visit(&mut browser, &console, "many", &pages);
    assert_eq!(browser.errors(), [] as [serde_json::Value; 0]);
}

/// Control: the errors that the tests above check for are detectable.
#[tokio::test]
#[ignore = "needs chromium"]
async fn browser_reports_script_errors() {
    let chromium = chromium();
    let mut browser = Browser::start(&chromium);
    // The script comes first, because content before a script may be rendered before the script runs.
    browser.open("data:text/html,<script>noSuchFunction()</script><p>shown");
    browser.wait_for_text("shown");
    assert_eq!(browser.errors().len(), 1, "{:?}", browser.errors());
}
