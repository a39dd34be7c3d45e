//! Startup with unusable directories or ports: the node names the problem, exits, and changes nothing.

use std::path::Path;

use crate::harness::{
    BINARY, Cluster, CommandOutput, READY_TIMEOUT, free_address, quorate_command,
    run_to_completion, wait_until,
};

/// Runs a server with these arguments and asserts that it refuses to start.
async fn expect_startup_failure(arguments: &[String]) -> CommandOutput {
    let mut command = quorate_command();
    command.arg("server").args(arguments);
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
            let length = if metadata.is_file() {
                metadata.len()
            } else {
                0
            };
            (entry.path().display().to_string(), length)
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_dir_or_busy_port_is_rejected() {
    let mut cluster = Cluster::start(1).await;
    cluster.expect(0, &["put", "k", "v"]).await;
    let dir = cluster.node(1).dir.clone();
    let in_use = expect_startup_failure(&arguments(1, &dir, "test")).await;
    assert!(in_use.stderr.contains("in use"), "{in_use:?}");

    let mut port = arguments(9, &cluster.dir().join("other"), "test");
    port[2] = format!("--listen={}", cluster.node(1).listen);
    let port = expect_startup_failure(&port).await;
    let listen = cluster.node(1).listen.to_string();
    assert!(port.stderr.contains(&listen), "{port:?}");
    assert!(
        !cluster.dir().join("other").exists(),
        "a directory was created"
    );

    assert!(cluster.node(1).terminate().await.success());
    let before = listing(&dir);
    let node = expect_startup_failure(&arguments(2, &dir, "test")).await;
    assert!(node.stderr.contains("node"), "{node:?}");
    let other = expect_startup_failure(&arguments(1, &dir, "elsewhere")).await;
    assert!(other.stderr.contains("cluster"), "{other:?}");
    assert_eq!(listing(&dir), before);

    cluster.node(1).start();
    cluster.ready().await;
    assert_eq!(cluster.expect(0, &["get", "k"]).await.text(), "v");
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
    let mut command = quorate_command();
    command.arg("server").args(arguments(1, &dir, "test"));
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
    let dir = tempfile::tempdir().unwrap();
    let ready = dir.path().join("ready.json");
    let mut revision = String::new();
    for round in 0..2 {
        let mut dev = tokio::process::Command::new(BINARY);
        dev.args(["dev", "--port", "0", "--dir"])
            .arg(dir.path().join("data"))
            .arg("--ready-file")
            .arg(&ready)
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null())
            .kill_on_drop(true);
        let started = std::time::Instant::now();
        let mut child = dev.spawn().unwrap();
        wait_until("the ready file", READY_TIMEOUT, async || ready.exists()).await;
        eprintln!("dev is ready after {:.0?}", started.elapsed());
        let file = std::fs::read(&ready).unwrap();
        let file: serde_json::Value = serde_json::from_slice(&file).unwrap();
        assert_eq!(file["nodes"].as_array().unwrap().len(), 3);
        let endpoints: Vec<_> = file["endpoints"].as_array().unwrap().iter().collect();
        let endpoints: Vec<_> = endpoints.iter().map(|e| e.as_str().unwrap()).collect();
        let mut command = quorate_command();
        command.env("QUORATE_ENDPOINTS", endpoints.join(","));
        if round == 0 {
            let put = run_to_completion(with_args(command, &["put", "k", "v"]), b"").await;
            assert_eq!(put.code, 0, "{put:?}");
            revision = put.text();
        } else {
            let got = run_to_completion(with_args(command, &["get", "k", "-o", "json"]), b"").await;
            assert_eq!(got.json()["revision"].to_string(), revision);
        }
        crate::harness::signal(child.id().unwrap(), "TERM");
        let status = child.wait().await.unwrap();
        assert!(status.success(), "{status}");
        for node in file["nodes"].as_array().unwrap() {
            let pid = node["pid"].as_u64().unwrap();
            assert!(
                !Path::new(&format!("/proc/{pid}")).exists(),
                "{pid} is still running"
            );
        }
        assert!(!ready.exists(), "the ready file was not removed");
    }
}

/// Typical use: restart on the same ports after Ctrl-C, and after a crash while the orphaned nodes are
/// still shutting down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_local_cluster_starts_again_on_the_same_ports() {
    let dir = tempfile::tempdir().unwrap();
    let ready = dir.path().join("ready.json");
    let port = quorate_lab::ports::free_block(11).unwrap();
    let etcd = port + 6;
    for (round, end) in ["INT", "KILL", "TERM"].into_iter().enumerate() {
        let mut dev = quorate_command();
        dev.args(["dev", "--port", &port.to_string()])
            .args(["--etcd-port", &etcd.to_string(), "--dir"])
            .arg(dir.path().join("data"))
            .arg("--ready-file")
            .arg(&ready)
            .stdout(std::process::Stdio::null());
        let mut child = dev.spawn().unwrap();
        wait_until("the ready file", READY_TIMEOUT, async || {
            assert_eq!(
                child.try_wait().unwrap(),
                None,
                "round {round}: dev exited early"
            );
            ready.exists()
        })
        .await;
        let file: serde_json::Value =
            serde_json::from_slice(&std::fs::read(&ready).unwrap()).unwrap();
        assert_eq!(file["endpoints"][0], format!("127.0.0.1:{port}"));
        assert_eq!(file["etcd"].as_array().unwrap().len(), 3, "{file}");
        let mut command = quorate_command();
        command.env("QUORATE_ENDPOINTS", format!("127.0.0.1:{port}"));
        let put = run_to_completion(with_args(command, &["put", "k", "v"]), b"").await;
        assert_eq!(put.code, 0, "{put:?}");
        crate::harness::signal(child.id().unwrap(), end);
        child.wait().await.unwrap();
        if end == "KILL" {
            std::fs::remove_file(&ready).unwrap();
        }
    }
}

fn with_args(mut command: tokio::process::Command, arguments: &[&str]) -> tokio::process::Command {
    command.args(arguments);
    command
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
