//! Data directories and backups written by past releases return the same answers today.
//!
//! `stopped.tar.gz` is the directory of a three-node `quorate dev` cluster after SIGTERM, and
//! `killed.tar.gz` after SIGKILL. `backup.tar.gz` is a backup of the same cluster.

use std::process::Command;

use tempfile::TempDir;

use super::{connect, fixture, run_script};
use crate::etcd::servers::{Server, start_in, start_quorate};
use crate::harness::{READY_TIMEOUT, quorate_command, run_to_completion, wait_until};

fn unpack(release: &str, archive: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let output = Command::new("tar")
        .args(["--no-same-owner", "-xzf"])
        .arg(fixture(&format!("{release}/{archive}.tar.gz")))
        .current_dir(directory.path())
        .output()
        .expect("failed to run tar");
    assert!(output.status.success(), "{output:?}");
    directory
}

async fn check_answers(release: &str, cluster: &Server) {
    let ran = run_script(&format!("{release}/ask"), cluster).await;
    let expected = std::fs::read_to_string(fixture(&format!("{release}/expected.txt"))).unwrap();
    assert_eq!(ran.text(), expected.trim_end(), "{}", ran.stderr);
}

async fn check_data(release: &str, archive: &str) {
    let cluster = start_in(unpack(release, archive), 3);
    // The catalog has the ports of the original cluster until each node registers its new one.
    wait_until(
        "the new addresses in the catalog",
        READY_TIMEOUT,
        async || {
            let mut command = quorate_command();
            connect(command.args(["status", "-o", "json"]), &cluster);
            let status = run_to_completion(command, b"").await.text();
            cluster
                .native_endpoints
                .iter()
                .all(|address| status.contains(address))
        },
    )
    .await;
    check_answers(release, &cluster).await;
}

#[tokio::test]
async fn a_stopped_cluster_of_release_1_opens() {
    check_data("release-1", "stopped").await;
}

#[tokio::test]
async fn a_killed_cluster_of_release_1_opens() {
    check_data("release-1", "killed").await;
}

#[tokio::test]
async fn a_stopped_cluster_of_release_2_opens() {
    check_data("release-2", "stopped").await;
}

#[tokio::test]
async fn a_killed_cluster_of_release_2_opens() {
    check_data("release-2", "killed").await;
}

#[tokio::test]
async fn a_backup_of_release_2_is_restored() {
    let (backup, cluster) = (unpack("release-2", "backup"), start_quorate());
    let mut command = quorate_command();
    command.args(["backup", "restore"]);
    connect(command.arg(backup.path().join("backup")), &cluster);
    let ran = run_to_completion(command, b"").await;
    assert_eq!(ran.code, 0, "{ran:?}");
    check_answers("release-2", &cluster).await;
}
