//! Encrypted backups to a real S3 server (rclone) on loopback, behind a fault-injecting proxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use quorate_lab::process::Process;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use super::start_empty_cluster;
use crate::cli::run_to_completion;
use crate::files::read_tree;
use crate::harness::{free_address, wait_for_port};

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    Error,
    TruncatedUpload,
    LostResponse,
    TruncatedResponse,
    Slow,
}

/// Faults injected into uploads, in round-robin order.
const UPLOAD_FAULTS: [Fault; 6] = [
    Fault::Error,
    Fault::TruncatedUpload,
    Fault::Slow,
    Fault::TruncatedUpload,
    Fault::LostResponse,
    Fault::None,
];
const OTHER_FAULTS: [Fault; 5] =
    [Fault::None, Fault::Error, Fault::None, Fault::TruncatedResponse, Fault::Slow];

/// Forwards one request. The counters hold the number of other requests and of uploads so far.
async fn relay(
    client: TcpStream,
    server: SocketAddr,
    request_counts: Arc<[AtomicUsize; 2]>,
) -> std::io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body).await?;
    let is_upload = head.starts_with("PUT");
    let faults: &[Fault] = if is_upload { &UPLOAD_FAULTS } else { &OTHER_FAULTS };
    let fault = faults
        [request_counts[usize::from(is_upload)].fetch_add(1, Ordering::Relaxed) % faults.len()];
    if fault == Fault::Error {
        return client
            .write_all(b"HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            .await;
    }
    let mut server = TcpStream::connect(server).await?;
    server
        .write_all(format!("{}\r\nconnection: close\r\n\r\n", head.trim_end()).as_bytes())
        .await?;
    if fault == Fault::TruncatedUpload {
        server.write_all(&body[..body.len() / 2]).await?;
        server.shutdown().await?;
    } else {
        server.write_all(&body).await?;
    }
    let mut response = Vec::new();
    server.read_to_end(&mut response).await?;
    match fault {
        Fault::TruncatedUpload | Fault::LostResponse => response.clear(),
        Fault::TruncatedResponse => response.truncate(response.len() / 2),
        Fault::Slow => tokio::time::sleep(Duration::from_millis(300)).await,
        Fault::None | Fault::Error => {}
    }
    client.write_all(&response).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs rclone"]
async fn backups_survive_errors_slow_responses_and_truncated_uploads() {
    let rclone = std::env::var("QUORATE_RCLONE").unwrap_or("rclone".to_owned());
    let requirement = "rclone 1.65 or newer (in PATH, or QUORATE_RCLONE)";
    let help = ["serve", "s3", "--help", "--config="];
    let help = crate::tools::require(&rclone, &help, requirement);
    assert!(help.contains("--auth-key"), "this test needs {requirement}");
    let cluster = start_empty_cluster(1).await;
    let (root, key, address) =
        (cluster.dir().join("s3"), cluster.dir().join("key"), free_address());
    std::fs::create_dir_all(root.join("bucket")).unwrap();
    std::fs::write(&key, "k".repeat(32)).unwrap();
    let mut server = Command::new(rclone);
    server
        .args(["serve", "s3", "--config=", "--auth-key=name,secret", &format!("--addr={address}")])
        .arg(&root);
    let _server = Process::start(&mut server, &cluster.dir().join("rclone.log")).unwrap();
    wait_for_port(address).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let request_counts = Arc::<[AtomicUsize; 2]>::default();
    let counted = request_counts.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, address, counted.clone()));
        }
    });
    let backup = async |code, secret: &str, line: &str| {
        let mut command = cluster.command("backup");
        command
            .env_clear()
            .env("QUORATE_ENDPOINTS", cluster.endpoints().join(","))
            .env("QUORATE_BACKUP_KEY_FILE", &key);
        command.envs([
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_ACCESS_KEY_ID", "name"),
            ("AWS_SECRET_ACCESS_KEY", secret),
            ("AWS_ALLOW_HTTP", "true"),
        ]);
        command.args(line.split(' ')).arg("s3://bucket/some/path");
        let output = run_to_completion(command, b"").await;
        assert_eq!(output.code, code, "{line}: {output:?}");
    };
    for (key, line) in [("a", "create"), ("b", "create --full"), ("c", "create")] {
        cluster.client().put(key, "private".repeat(20_000)).await.unwrap();
        backup(0, "secret", line).await;
    }
    backup(1, "wrong", "list").await;
    for line in ["expire --older-than 0s", "verify", "restore --keyspace default=copy"] {
        backup(0, "secret", line).await;
    }
    assert!(
        cluster.expect(0, "scan --keyspace copy").await.stdout
            == cluster.expect(0, "scan").await.stdout
    );
    assert!(request_counts[1].load(Ordering::Relaxed) > UPLOAD_FAULTS.len());
    let stored = read_tree(&root);
    assert_eq!(stored.len(), 4, "{:?}", stored.keys());
    assert!(stored.values().all(|bytes| bytes.windows(7).all(|part| part != b"private")));
}
