//! `quorate feed` across kills and restarts, range splits and merges, log rotation, and endpoint
//! failures and credentials.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::Child;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::CryptoProvider;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

use crate::harness::{Cluster, READY_TIMEOUT, wait_until};

fn start(cluster: &Cluster, arguments: &[&str]) -> Child {
    let mut command = cluster.command("feed --resolved 200ms");
    command.env("HOME", cluster.dir()).args(arguments).spawn().unwrap()
}

/// Parses the complete lines of a file.
fn lines(file: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().flat_map(serde_json::from_str).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn file_feed_has_each_change_once_across_kills_splits_and_merges() {
    let cluster = Cluster::start(1).await;
    cluster.expect(0, "keyspace create s --mode strong").await;
    let client = cluster.client().keyspace("s").unwrap();
    let file = cluster.dir().join("feed.jsonl");
    let arguments = ["k/", "--keyspace", "s", "--to", file.to_str().unwrap()];
    let resolved = async |revision: u64| {
        let is_resolved = |line: &Value| {
            line["type"] == "resolved" && line["revision"].as_u64() >= Some(revision)
        };
        wait_until("a resolved marker", READY_TIMEOUT, async || {
            lines(&file).iter().any(is_resolved)
        })
        .await;
    };
    let mut written = Vec::new();
    for change in ["split", "merge", "split"] {
        let mut feed = start(&cluster, &arguments);
        resolved(written.last().map_or(0, |(_, revision)| *revision)).await;
        for number in 0..60 {
            if number == 40 {
                feed.kill().await.unwrap();
                cluster.expect(0, &["range", change, "k/3", "--keyspace", "s"]).await;
            }
            let key = format!("k/{}", number % 6);
            written.push((key.clone(), client.put(key, "v").await.unwrap().revision.0));
        }
        // Simulate a power failure: a change without its resolved marker, then a partial line.
        let torn = std::fs::read_to_string(&file).unwrap()
            + "{\"key\":\"k/0\",\"revision\":1}\n{\"type\":\"resolved\",";
        std::fs::write(&file, torn).unwrap();
    }
    let mut feed = start(&cluster, &arguments);
    resolved(written.last().unwrap().1).await;
    cluster.expect_stderr(1, &[&["feed"], &arguments[..]].concat(), "another feed").await;
    feed.kill().await.unwrap();
    let other = cluster.expect(2, &[&["feed"], &arguments[1..]].concat()).await;
    assert!(other.stderr.contains("other keys: `k/`"), "{other:?}");

    let (mut emitted, mut resolved_revision) = (Vec::new(), 0);
    for line in lines(&file) {
        let revision = line["revision"].as_u64().unwrap();
        assert!(
            revision >= resolved_revision + u64::from(line["type"] != "resolved"),
            "{line} follows resolved revision {resolved_revision}"
        );
        match line["key"].as_str() {
            Some(key) => emitted.push((key.to_owned(), revision)),
            None => resolved_revision = revision,
        }
    }
    // The sort is stable, so each key's changes stay in feed order.
    emitted.sort_by(|one, other| one.0.cmp(&other.0));
    written.sort();
    assert_eq!(emitted, written);

    std::fs::write(&file, "notes\n").unwrap();
    cluster.expect(1, &[&["feed"], &arguments[..]].concat()).await;
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "notes\n");
}

/// Accepts POSTs until a body contains `text`. Responds to that one with `status` and returns its body.
async fn respond_until(listener: &TcpListener, text: &str, status: u16) -> String {
    let serving = async {
        loop {
            let mut socket = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while socket.read_line(&mut head).await.unwrap() > 2 {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            let mut body = vec![0; length.unwrap().parse().unwrap()];
            socket.read_exact(&mut body).await.unwrap();
            let body = String::from_utf8(body).unwrap();
            let status = if body.contains(text) { status } else { 200 };
            let response =
                format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            socket.write_all(response.as_bytes()).await.unwrap();
            if body.contains(text) {
                return body;
            }
        }
    };
    tokio::time::timeout(READY_TIMEOUT, serving).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_feed_resends_unacknowledged_changes() {
    let cluster = Cluster::start(1).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (to, cursor) =
        (format!("http://{}/in", listener.local_addr().unwrap()), cluster.dir().join("cursor"));
    let arguments = ["k/", "--to", &to, "--cursor", cursor.to_str().unwrap()];
    let mut feed = start(&cluster, &arguments);
    respond_until(&listener, "resolved", 200).await;
    cluster.expect(0, "put k/1 v").await;
    let refused = respond_until(&listener, "k/1", 503).await;
    assert_eq!(respond_until(&listener, "", 200).await, refused);
    cluster.expect(0, "put k/2 v").await;
    respond_until(&listener, "k/2", 404).await;
    assert_eq!(feed.wait().await.unwrap().code(), Some(1));

    // Add a BOM and CRLF, as a Windows editor would.
    let saved = std::fs::read_to_string(&cursor).unwrap();
    std::fs::write(&cursor, format!("\u{feff}{}\r\n", saved.trim())).unwrap();
    let mut feed = start(&cluster, &arguments);
    let again = respond_until(&listener, "k/", 200).await;
    assert!(again.contains("k/2") && !again.contains("k/1"), "{again}");
    feed.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_feed_starts_with_the_values_and_resumes_without_options() {
    let cluster = Cluster::start(1).await;
    let (client, value) = (cluster.client(), "v".repeat(200 << 10));
    for key in ["k/1", "k/2", "k/3", "k/4", "other"] {
        client.put(key, value.clone()).await.unwrap();
    }
    let watched = cluster.expect(0, "watch --key k/2 --initial --limit 1 --output json").await;
    let watched: Value = serde_json::from_str(&watched.text()).unwrap();
    assert_eq!((&watched["key"], &watched["initial"]), (&"k/2".into(), &true.into()));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = format!("http://{}/in", listener.local_addr().unwrap());
    let arguments = ["k/", "--initial", "--to", &to];
    let next_changes = async |status| {
        let body = respond_until(&listener, "\"k/", status).await;
        let lines = Vec::from_iter(body.lines().map(|line| line.parse::<Value>().unwrap()));
        let (marker, changes) = lines.split_last().unwrap();
        assert_eq!(marker["type"], "resolved");
        let name = |it: &Value| {
            format!("{} {}", it["type"].as_str().unwrap(), it["key"].as_str().unwrap())
        };
        Vec::from_iter(changes.iter().map(name)).join(", ")
    };
    let mut feed = start(&cluster, &arguments);
    assert_eq!(next_changes(413).await, "put k/1, put k/2");
    assert_eq!(next_changes(200).await, "put k/1");
    assert_eq!(next_changes(200).await, "put k/2");
    assert_eq!(next_changes(404).await, "put k/3");
    assert_eq!(feed.wait().await.unwrap().code(), Some(1));

    cluster.expect(0, "delete k/3").await;
    let mut feed = start(&cluster, &arguments);
    let mut received = Vec::new();
    while received.last().is_none_or(|last| last != "delete k/3") {
        received.push(next_changes(200).await);
    }
    assert_eq!(received.join(", "), "put k/3, put k/4, delete k/3");
    let mut second = start(&cluster, &arguments);
    assert_eq!(second.wait().await.unwrap().code(), Some(2), "the cursor is in use");
    feed.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn file_feed_continues_after_rotation_while_running_or_stopped() {
    let cluster = Cluster::start(1).await;
    let (file, old) = (cluster.dir().join("feed"), cluster.dir().join("old"));
    let arguments = ["--to", file.to_str().unwrap()];
    let has_line = async |field: &str, value: &str| {
        let is_found = async || lines(&file).iter().any(|line| line[field] == value);
        wait_until(value, READY_TIMEOUT, is_found).await;
    };
    let mut feed = start(&cluster, &arguments);
    has_line("type", "resolved").await;
    std::fs::rename(&file, &old).unwrap();
    cluster.expect(0, "put running v").await;
    has_line("key", "running").await;
    feed.kill().await.unwrap();
    std::fs::rename(&file, &old).unwrap();
    cluster.expect(0, "put stopped v").await;
    let mut feed = start(&cluster, &arguments);
    has_line("key", "stopped").await;
    feed.kill().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn https_feed_sends_credentials_and_never_prints_them() {
    let cluster = Cluster::start(1).await;
    let issued = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let stranger = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(issued.signing_key.serialize_der());
    quorate_tls::install_crypto_provider();
    let provider = CryptoProvider::get_default().unwrap().clone();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![issued.cert.der().clone()], key.into());
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let to = format!("https://shop:secret%2F1@{address}/secret?key=secret");
    let (ca, headers) = (cluster.dir().join("ca"), cluster.dir().join("headers"));
    let start = || {
        let mut command = cluster.command(&["feed", "--to", &to, "--to-ca-file"]);
        command.env("HOME", cluster.dir()).arg(&ca).arg("--to-header-file").arg(&headers);
        command.stderr(Stdio::piped()).spawn().unwrap()
    };
    let error_of = async |feed: Child| {
        let output = feed.wait_with_output().await.unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && !error.contains("secret"), "{error}");
        error
    };
    let test = async {
        std::fs::write(&ca, stranger.cert.pem()).unwrap();
        std::fs::write(&headers, "Bearer secret\n").unwrap();
        assert!(error_of(start()).await.contains("line 1"));

        std::fs::write(&headers, "X-Token: secret-503\n").unwrap();
        let feed = start();
        let socket = listener.accept().await.unwrap().0;
        assert!(acceptor.accept(socket).await.is_err());
        assert!(error_of(feed).await.contains("--to-ca-file"));

        let saved = format!("\u{feff}{}", issued.cert.pem().replace('\n', "\r\n"));
        std::fs::write(&ca, saved).unwrap();
        let feed = start();
        for status in [503, 401] {
            let socket = listener.accept().await.unwrap().0;
            let mut socket = BufReader::new(acceptor.accept(socket).await.unwrap());
            let mut request = String::new();
            while !request.contains("resolved") {
                assert_ne!(socket.read_line(&mut request).await.unwrap(), 0);
            }
            // `shop:secret/1`
            assert!(request.contains("authorization: Basic c2hvcDpzZWNyZXQvMQ=="));
            assert!(request.contains(&format!("x-token: secret-{status}")));
            std::fs::write(&headers, "X-Token: secret-401\n").unwrap();
            let response =
                format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            socket.write_all(response.as_bytes()).await.unwrap();
            socket.flush().await.unwrap();
        }
        let error = error_of(feed).await;
        assert!(error.contains("503") && error.contains("401"), "{error}");
    };
    tokio::time::timeout(READY_TIMEOUT, test).await.unwrap();
}
