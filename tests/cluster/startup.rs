//! Startup with unusable directories or ports: the node names the problem, exits, and changes nothing.

use std::path::Path;
use std::sync::Arc;

use rustix::process::Signal;

use crate::cli::{Cli, CommandOutput, run_to_completion};
use crate::dev::Dev;
use crate::harness::{Cluster, free_address};

/// Runs a server with these arguments and asserts that it refuses to start.
async fn expect_startup_failure(arguments: &[String]) -> CommandOutput {
    let mut command = Cli::default().command("server");
    command.args(arguments);
    let output = run_to_completion(command, b"").await;
    assert!([1, 2].contains(&output.code), "{arguments:?}: {output:?}");
    output
}

fn arguments(id: u64, dir: &Path, cluster: &str) -> Vec<String> {
    vec![
        format!("--id={id}"),
        format!("--dir={}", dir.display()),
        format!("--listen={}", free_address()),
        format!("--http-listen={}", free_address()),
        format!("--cluster={cluster}"),
    ]
}

/// Names and sizes of all files.
fn listing(dir: &Path) -> Vec<(String, u64)> {
    let files = walkdir::WalkDir::new(dir).sort_by_file_name().into_iter();
    files
        .map(|entry| {
            let entry = entry.unwrap();
            let metadata = entry.metadata().unwrap();
            let length = if metadata.is_file() { metadata.len() } else { 0 };
            (entry.path().display().to_string(), length)
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_dir_or_busy_port_is_rejected() {
    let mut cluster = Cluster::start(1).await;
    cluster.expect(0, "put k v").await;
    let dir = cluster.node(1).dir.clone();
    let in_use = expect_startup_failure(&arguments(1, &dir, "test")).await;
    assert!(in_use.stderr.contains("in use"), "{in_use:?}");

    let mut port = arguments(9, &cluster.dir().join("other"), "test");
    port[2] = format!("--listen={}", cluster.node(1).listen);
    let port = expect_startup_failure(&port).await;
    let listen = cluster.node(1).listen.to_string();
    assert!(port.stderr.contains(&listen), "{port:?}");
    assert!(!cluster.dir().join("other").exists(), "a directory was created");

    assert!(cluster.node(1).terminate().await.success());
    let before = listing(&dir);
    let node = expect_startup_failure(&arguments(2, &dir, "test")).await;
    assert!(node.stderr.contains("node"), "{node:?}");
    let other = expect_startup_failure(&arguments(1, &dir, "elsewhere")).await;
    assert!(other.stderr.contains("cluster"), "{other:?}");
    assert_eq!(listing(&dir), before);

    cluster.restart(&[1]).await;
    assert_eq!(cluster.expect(0, "get k").await.text(), "v");
}

/// Regression test: the exit code was 1, indistinguishable from a port that is in use.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_log_exits_with_code_7() {
    let mut cluster = Cluster::start(1).await;
    for number in 0..20 {
        let key = format!("k/{number}");
        cluster.expect(0, &["put", &key, "damaged-below"]).await;
    }
    let dir = cluster.node(1).dir.clone();
    assert!(cluster.node(1).terminate().await.success());
    let segments = std::fs::read_dir(dir.join("log")).unwrap();
    let mut segments = segments.map(|file| file.unwrap().path());
    let is_segment = |path: &std::path::PathBuf| path.to_string_lossy().contains("/segment-");
    let segment = segments.find(is_segment).unwrap();
    let mut bytes = std::fs::read(&segment).unwrap();
    let value = b"damaged-below";
    let offset = bytes.windows(value.len()).position(|bytes| bytes == value);
    bytes[offset.unwrap()] ^= 1;
    std::fs::write(&segment, bytes).unwrap();
    let mut command = Cli::default().command("server");
    command.args(arguments(1, &dir, "test"));
    let output = run_to_completion(command, b"").await;
    assert_eq!(output.code, 7, "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unwritable_dir_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let output = expect_startup_failure(&arguments(1, &file, "test")).await;
    assert!(output.stderr.contains("file"), "{output:?}");
    // A file system that not even root can write to.
    let output = expect_startup_failure(&arguments(1, Path::new("/proc/quorate"), "test")).await;
    assert!(output.stderr.contains("/proc/quorate"), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cluster_starts_stops_and_keeps_its_data() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let mut revision = String::new();
    for round in 0..2 {
        let started = std::time::Instant::now();
        let mut dev = Dev::start_in(dir.clone(), "--port 0 --dir data").await;
        eprintln!("dev is ready after {:.0?}", started.elapsed());
        assert_eq!(dev.ready["nodes"].as_array().unwrap().len(), 3);
        if round == 0 {
            revision = dev.expect(0, "put k v").await.text();
        } else {
            let got = dev.expect(0, "get k -o json").await;
            assert_eq!(got.json()["revision"].to_string(), revision);
        }

        dev.stop().await;
        for node in dev.ready["nodes"].as_array().unwrap() {
            let pid = node["pid"].as_u64().unwrap();
            assert!(!Path::new(&format!("/proc/{pid}")).exists(), "{pid} is still running");
        }
        let ready = dir.path().join("ready.json");
        assert!(!ready.exists(), "the ready file was not removed");
    }
}

/// Typical use: restart on the same ports after Ctrl-C, and after a crash while the orphaned nodes are
/// still shutting down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cluster_starts_again_on_the_same_ports() {
    let dir = Arc::new(tempfile::tempdir().unwrap());
    let port = quorate_lab::ports::free_block(11).unwrap();
    let options = format!("--port {port} --etcd-port {} --dir data", port + 6);
    for end in [Signal::INT, Signal::KILL, Signal::TERM] {
        let mut dev = Dev::start_in(dir.clone(), &options).await;
        assert_eq!(dev.endpoints[0], format!("127.0.0.1:{port}"));
        assert_eq!(dev.etcd.len(), 3, "{}", dev.ready);
        dev.at(1).expect(0, "put k v").await;
        dev.end(end).await;
        if end == Signal::KILL {
            std::fs::remove_file(dir.path().join("ready.json")).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_dir_from_newer_version_is_rejected() {
    let mut cluster = Cluster::start(1).await;
    cluster.node(1).terminate().await;
    let dir = cluster.node(1).dir.clone();
    // Append an entry to the catalog's settings (field 6). For duplicate names, the last entry wins.
    let copy = [
        std::fs::read(dir.join("catalog.copy")).unwrap(),
        b"\x32\x15\x0a\x0fcluster-version\x12\x0299".to_vec(),
    ];
    std::fs::write(dir.join("catalog.copy"), copy.concat()).unwrap();
    let output = expect_startup_failure(&arguments(1, &dir, "test")).await;
    assert!(output.stderr.contains("cluster version 99"), "{output:?}");
}
