//! Opens every console page in a browser, for a healthy cluster, one without a majority, and one with 2,000
//! ranges. User data must be rendered as text. Screenshots are saved in `target/tmp/console`.

use std::net::SocketAddr;
use std::time::Duration;

use quorate_client::WriteOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::browser::{Browser, PHONE_WIDTH};
use crate::chromium::chromium;
use crate::harness::{Cluster, wait_until};

/// Used as key and value. It leaves a trace if the browser interprets it as HTML.
const MARKUP: &str = "<img src=x onerror=window.wasRun=1>";

const FIRST_PAINT_MAX_MS: f64 = 300.0;
/// Alternative limit for a busy machine, as a multiple of the time to paint a one-word page.
const FIRST_PAINT_MAX_TIMES: f64 = 3.0;

/// Opens each page and waits for its expected text.
fn visit(browser: &mut Browser, console: &str, state: &str, pages: &[(&str, &str)]) {
    for (page, words) in pages {
        browser.open(&format!("{console}{page}"));
        browser.shows(words);
        browser.photograph(&format!(
            "{state}-{}",
            page.split('/').nth(1).unwrap_or("cluster")
        ));
        let width = browser.tell("document.documentElement.scrollWidth");
        assert!(
            width.as_u64() <= Some(PHONE_WIDTH),
            "{page} is {width} wide"
        );
        let made = "document.querySelectorAll('main img').length + (window.wasRun ?? 0)";
        assert_eq!(browser.tell(made), 0, "{page} rendered a value as HTML");
    }
    paints_soon(browser, console);
}

/// Returns the time to first paint in milliseconds, or `None` if the browser has not reported it yet.
fn first_paint(browser: &mut Browser, address: &str, words: &str) -> Option<f64> {
    browser.open("about:blank");
    browser.open(address);
    browser.shows(words);
    // Taking a screenshot waits for the paint.
    browser.photograph("first-paint");
    let time = browser.tell("performance.getEntriesByName('first-contentful-paint')[0]?.startTime");
    time.as_f64()
}

/// Asserts that one of several loads is fast. The others may have waited for a CPU.
fn paints_soon(browser: &mut Browser, console: &str) {
    let mut times = Vec::new();
    for _ in 0..30 {
        let plain = first_paint(browser, "data:text/html,plain", "plain");
        let max = FIRST_PAINT_MAX_MS.max(plain.unwrap_or(0.0) * FIRST_PAINT_MAX_TIMES);
        let time = first_paint(browser, console, "Zone");
        times.push((time, plain));
        if time.is_some_and(|ms| ms < max) {
            return eprintln!("first paints of the console and of one word, in ms: {times:?}");
        }
    }
    panic!("first paints of the console and of one word, in ms: {times:?}");
}

/// Creates two configuration steps, a flag, and a key with two siblings.
async fn fill(cluster: &Cluster) {
    let config = cluster.client().config("app").unwrap();
    for value in ["first", MARKUP] {
        let plan = config
            .plan([("k".into(), value.into())].into(), false)
            .await
            .unwrap();
        config.apply(&plan, MARKUP, MARKUP).await.unwrap();
    }
    cluster.expect(0, &["flag", "set", "dark", "true"]).await;
    cluster
        .expect(0, &["keyspace", "create", "docs", "--conflict", "siblings"])
        .await;
    let docs = cluster.client().keyspace("docs").unwrap();
    for value in ["one", "two"] {
        let blind = WriteOptions {
            ladder: "eventual:all".parse().ok(),
            context: Some("".into()),
            ..WriteOptions::default()
        };
        docs.put_with("title", value, blind).await.unwrap();
    }
}

async fn changes_by_keyboard(browser: &mut Browser, console: &str, cluster: &Cluster) {
    for (page, presses, outcome) in [
        (
            "config/default/app/1",
            &["Preview rollback", "Roll back", "Roll back"][..],
            "Changes in step 3",
        ),
        (
            "flags",
            &["Disable", "Cancel", "Disable", "Disable"],
            "Enable",
        ),
        (
            "key/docs/title",
            &["Keep this one", "Keep this one"],
            "The other values were discarded",
        ),
    ] {
        browser.open(&format!("{console}#/{page}"));
        presses.iter().for_each(|words| browser.press(words));
        browser.shows(outcome);
    }
    assert_eq!(
        cluster.expect(0, &["get", "app/k"]).await.stdout,
        b"first\n"
    );
    let docs = cluster.client().keyspace("docs").unwrap();
    let is_one = async || {
        docs.get("title")
            .await
            .is_ok_and(|got| got.entry.is_some() && got.siblings.is_empty())
    };
    wait_until(
        "the siblings to be resolved",
        Duration::from_secs(30),
        is_one,
    )
    .await;
    docs.put("title", "while it is watched").await.unwrap();
    browser.shows("while it is watched");
}

/// Sends a raw HTTP request and returns the whole response.
pub async fn ask(node: SocketAddr, request: &str) -> String {
    let mut socket = TcpStream::connect(node).await.unwrap();
    let request = format!("{request}\r\nconnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    socket.read_to_string(&mut answer).await.unwrap();
    answer
}

/// Asserts that pages from other origins can neither read nor change anything.
async fn is_for_its_own_page_alone(node: SocketAddr) {
    let check = async |request: &str, status: &str| {
        let answer = ask(node, request).await;
        let begins = format!("HTTP/1.1 {status} ");
        assert!(answer.starts_with(&begins), "{request}: {answer}");
        let head = answer.split("\r\n\r\n").next().unwrap().to_lowercase();
        assert!(!head.contains("access-control-"), "{head}");
        head
    };
    let data = "GET /console/data/cluster HTTP/1.1\r\nhost: ";
    let head = check(&format!("{data}{node}"), "200").await;
    for guard in [
        "default-src 'none'",
        "frame-ancestors 'none'",
        "nosniff",
        "no-store",
    ] {
        assert!(head.contains(guard), "{guard}: {head}");
    }
    check(&format!("{data}rebound.example"), "421").await;
    check(
        &format!("{data}{node}\r\nsec-fetch-site: cross-site"),
        "421",
    )
    .await;
    let changing = data.replace("GET", "POST");
    check(&format!("{changing}{node}\r\ncontent-length: 0"), "405").await;
    let by_form = changing.replace("cluster", "do/switch");
    check(&format!("{by_form}{node}\r\ncontent-length: 0"), "421").await;
    check(&format!("GET / HTTP/1.1\r\nhost: {node}"), "200").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_rejects_requests_from_other_origins() {
    let mut cluster = Cluster::start(1).await;
    is_for_its_own_page_alone(cluster.node(1).http).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromium"]
async fn a_browser_shows_a_cluster_and_what_is_left_of_it() {
    let mut cluster = Cluster::start(3).await;
    let node = cluster.node(1).http;
    let chromium = chromium();
    cluster.expect(0, &["put", MARKUP, MARKUP]).await;
    cluster
        .expect(0, &["put", "note", "{\"is\":\"json\"}"])
        .await;
    fill(&cluster).await;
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
    changes_by_keyboard(&mut browser, &console, &cluster).await;
    cluster.node(2).kill();
    cluster.node(3).kill();
    let alone = [
        ("", "Linearizable requests are refused"),
        ("", "quorate node replace 3"),
        ("#/keys", "A stronger level was refused"),
        (key, "Available levels"),
        (key, "Read at eventual:one"),
        ("#/ranges", "All ranges"),
        ("#/ranges", "can be reached"),
        ("#/traffic", "Served at"),
        ("#/config/default/app", "Key prefix"),
        ("#/flags", "Enable"),
    ];
    visit(&mut browser, &console, "alone", &alone);
    assert_eq!(browser.complaints(), [] as [serde_json::Value; 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; needs chromium"]
async fn a_browser_shows_thousands_of_ranges() {
    let chromium = chromium();
    let mut cluster = Cluster::start(1).await;
    for name in ["a", "b", "c", "d"] {
        let options = [
            "--mode=strong",
            "--replication=1",
            "--partitioning=hash(500)",
            "--timeout=50s",
        ];
        cluster
            .expect(0, &[&["keyspace", "create", name][..], &options].concat())
            .await;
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
    assert_eq!(browser.complaints(), [] as [serde_json::Value; 0]);
}

/// Control: the errors that the tests above check for are detectable.
#[test]
#[ignore = "needs chromium"]
fn an_error_in_a_page_is_noticed() {
    let chromium = chromium();
    let mut browser = Browser::start(&chromium);
    // The script comes first, because content before a script may be rendered before the script runs.
    browser.open("data:text/html,<script>noSuchFunction()</script><p>shown");
    browser.shows("shown");
    assert_eq!(browser.complaints().len(), 1, "{:?}", browser.complaints());
}
