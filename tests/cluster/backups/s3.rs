//! Encrypted backups to a real S3 server (rclone) on loopback, behind a fault-injecting proxy.

use std::net::SocketAddr;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use super::{empty, files, run};
use crate::harness::{READY_MAX, finish, free_address, wait_until};

#[derive(Clone, Copy, PartialEq)]
enum Trouble {
    None,
    Error,
    HalfUpload,
    LostAnswer,
    HalfAnswer,
    Slow,
}

/// Faults injected into uploads, in round-robin order.
const OF_UPLOADS: [Trouble; 6] = [
    Trouble::Error,
    Trouble::HalfUpload,
    Trouble::Slow,
    Trouble::HalfUpload,
    Trouble::LostAnswer,
    Trouble::None,
];
const OF_OTHERS: [Trouble; 5] = [
    Trouble::None,
    Trouble::Error,
    Trouble::None,
    Trouble::HalfAnswer,
    Trouble::Slow,
];

/// Forwards one request. The counters hold the number of other requests and of uploads so far.
async fn relay(
    client: TcpStream,
    server: SocketAddr,
    turns: Arc<[AtomicUsize; 2]>,
) -> std::io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    client.read_exact(&mut body).await?;
    let uploads = head.starts_with("PUT");
    let troubles: &[Trouble] = if uploads { &OF_UPLOADS } else { &OF_OTHERS };
    let trouble =
        troubles[turns[usize::from(uploads)].fetch_add(1, Ordering::Relaxed) % troubles.len()];
    if trouble == Trouble::Error {
        return client
            .write_all(b"HTTP/1.1 503 Slow Down\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            .await;
    }
    let mut server = TcpStream::connect(server).await?;
    server
        .write_all(format!("{}\r\nconnection: close\r\n\r\n", head.trim_end()).as_bytes())
        .await?;
    if trouble == Trouble::HalfUpload {
        server.write_all(&body[..body.len() / 2]).await?;
        server.shutdown().await?;
    } else {
        server.write_all(&body).await?;
    }
    let mut answer = Vec::new();
    server.read_to_end(&mut answer).await?;
    match trouble {
        Trouble::HalfUpload | Trouble::LostAnswer => answer.clear(),
        Trouble::HalfAnswer => answer.truncate(answer.len() / 2),
        Trouble::Slow => tokio::time::sleep(Duration::from_millis(300)).await,
        Trouble::None | Trouble::Error => {}
    }
    client.write_all(&answer).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs rclone"]
async fn backups_outlast_errors_slow_answers_and_half_uploads() {
    let rclone = std::env::var("QUORATE_RCLONE").unwrap_or("rclone".to_owned());
    let requirement = "rclone 1.65 or newer (in PATH, or QUORATE_RCLONE)";
    let help = ["serve", "s3", "--help", "--config="];
    let help = crate::tools::require(&rclone, &help, requirement);
    assert!(help.contains("--auth-key"), "this test needs {requirement}");
    let cluster = empty(1).await;
    let (root, key, address) = (
        cluster.dir().join("s3"),
        cluster.dir().join("key"),
        free_address(),
    );
    std::fs::create_dir_all(root.join("bucket")).unwrap();
    std::fs::write(&key, "k".repeat(32)).unwrap();
    let mut server = Command::new(rclone);
    server
        .args([
            "serve",
            "s3",
            "--config=",
            "--auth-key=name,secret",
            &format!("--addr={address}"),
        ])
        .arg(&root);
    let _server = server
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    wait_until("the S3 server", READY_MAX, async || {
        TcpStream::connect(address).await.is_ok()
    })
    .await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let turns = Arc::<[AtomicUsize; 2]>::default();
    let counted = turns.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, address, counted.clone()));
        }
    });
    let backup = async |code, secret: &str, line: &str| {
        let mut command = cluster.command();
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
        command
            .arg("backup")
            .args(line.split(' '))
            .arg("s3://bucket/some/path");
        let ran = finish(command, b"").await;
        assert_eq!(ran.code, code, "{line}: {ran:?}");
    };
    for (key, line) in [("a", "create"), ("b", "create --full"), ("c", "create")] {
        cluster
            .client()
            .put(key, "private".repeat(20_000))
            .await
            .unwrap();
        backup(0, "secret", line).await;
    }
    backup(1, "wrong", "list").await;
    for line in [
        "expire --older-than 0s",
        "verify",
        "restore --keyspace default=copy",
    ] {
        backup(0, "secret", line).await;
    }
    assert!(
        run(&cluster, 0, "scan --keyspace copy").await.stdout
            == run(&cluster, 0, "scan").await.stdout
    );
    assert!(turns[1].load(Ordering::Relaxed) > OF_UPLOADS.len());
    let stored = files(&root);
    assert_eq!(stored.len(), 4, "{:?}", stored.keys());
    assert!(
        stored
            .values()
            .all(|bytes| bytes.windows(7).all(|part| part != b"private"))
    );
}
