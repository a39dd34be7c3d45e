//! Data directories and backups written by past releases return the same answers today.
//!
//! `stopped.tar.gz` is the directory of a three-node `quorate dev` cluster after SIGTERM, and
//! `killed.tar.gz` after SIGKILL. `backup.tar.gz` is a backup of the same cluster. The larger
//! archives from release 3 on use xz, and `print-key` prints the key of their secrets. From release 4 on,
//! the cluster stopped during a partition; `ask-partitioned` reads the writes that were not yet committed.
//!
//! `backup-conflicts.tar.gz` is a backup with two passes of another cluster, made by release 2 after:
//!
//! ```text
//! link create l ENDPOINT --keyspace carts
//! keyspace create orders --mode strong                  # gets the incarnation of the link's state
//! keyspace create events --mode strong --split auto --together /
//! keyspace alter events --quota 1GB
//! keyspace create users --mode strong
//! index create mail --on value --unique --prefix user/ --keyspace users
//! keyspace alter users --history 0
//! keyspace create cache --mode eventual --quota 1kB
//! ```

use std::process::Command;

use tempfile::{NamedTempFile, TempDir};

use super::{fixture, run_script};
use crate::dev::Dev;
use crate::etcd::servers::{start_in, start_quorate};
use crate::harness::{READY_TIMEOUT, wait_until};

fn unpack(release: &str, archive: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();
    let mut path = fixture(&format!("{release}/{archive}.tar.gz"));
    // A minimal system has gzip, but no xz.
    let mut decompressed = NamedTempFile::new().unwrap();
    if let Ok(compressed) = std::fs::read(path.with_extension("xz")) {
        std::io::copy(&mut lzma_rust2::XzReader::new(&compressed[..], false), &mut decompressed)
            .unwrap();
        path = decompressed.path().to_owned();
    }
    let output = Command::new("tar")
        .args(["--no-same-owner", "-xf"])
        .arg(path)
        .current_dir(directory.path())
        .output()
        .expect("failed to run tar");
    assert!(output.status.success(), "{output:?}");
    let print_key = fixture(&format!("{release}/print-key"));
    if print_key.exists() {
        let key = Command::new("sh").arg(print_key).output().unwrap().stdout;
        // A temporary file is private to its owner.
        let file = NamedTempFile::new_in(&directory).unwrap();
        std::fs::write(&file, key).unwrap();
        file.persist(directory.path().join("secret-keys")).unwrap();
    }
    directory
}

async fn check_answers(release: &str, cluster: &Dev) {
    let ran = run_script(&format!("{release}/ask"), cluster).await;
    let expected = std::fs::read_to_string(fixture(&format!("{release}/expected.txt"))).unwrap();
    assert_eq!(ran.text(), expected.trim_end(), "{}", ran.stderr);
}

async fn check_data(release: &str, archive: &str) -> Dev {
    let cluster = start_in(unpack(release, archive), 3).await;
    // The catalog has the ports of the original cluster until each node registers its new one.
    wait_until("the new addresses in the catalog", READY_TIMEOUT, async || {
        let status = cluster.run("status -o json").await.text();
        cluster.endpoints.iter().all(|address| status.contains(address))
    })
    .await;
    check_answers(release, &cluster).await;
    cluster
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
#[ignore = "extended: real time"]
async fn a_stopped_cluster_of_release_3_opens() {
    check_data("release-3", "stopped").await;
}

#[tokio::test]
#[ignore = "extended: real time"]
async fn a_killed_cluster_of_release_3_opens() {
    check_data("release-3", "killed").await;
}

async fn check_partitioned_data(release: &str, archive: &str) {
    let cluster = check_data(release, archive).await;
    let expected = fixture(&format!("{release}/expected-partitioned.txt"));
    let expected = std::fs::read_to_string(expected).unwrap();
    wait_until("the writes of both sides of the partition", READY_TIMEOUT, async || {
        let ran = run_script(&format!("{release}/ask-partitioned"), &cluster).await;
        eprintln!("{}", ran.text());
        ran.text() == expected.trim_end()
    })
    .await;
}

#[tokio::test]
#[ignore = "extended: real time"]
async fn a_stopped_cluster_of_release_4_opens() {
    check_partitioned_data("release-4", "stopped").await;
}

#[tokio::test]
#[ignore = "extended: real time"]
async fn a_killed_cluster_of_release_4_opens() {
    check_partitioned_data("release-4", "killed").await;
}

#[tokio::test]
async fn a_stopped_cluster_of_release_5_opens() {
    check_partitioned_data("release-5", "stopped").await;
}

#[tokio::test]
async fn a_killed_cluster_of_release_5_opens() {
    check_partitioned_data("release-5", "killed").await;
}

async fn check_backup(release: &str) {
    let cluster = start_in(unpack(release, "backup"), 3).await;
    cluster.expect(0, "backup restore backup").await;
    check_answers(release, &cluster).await;
}

#[tokio::test]
async fn a_backup_of_release_2_is_restored() {
    check_backup("release-2").await;
}

#[tokio::test]
#[ignore = "extended: real time"]
async fn a_backup_of_release_3_is_restored() {
    check_backup("release-3").await;
}

#[tokio::test]
#[ignore = "extended: real time"]
async fn a_backup_of_release_4_is_restored() {
    check_backup("release-4").await;
}

#[tokio::test]
async fn a_backup_of_release_5_is_restored() {
    check_backup("release-5").await;
}

#[tokio::test]
async fn a_backup_of_release_2_with_conflicting_options_and_incarnations_is_restored() {
    let (backup, cluster) = (unpack("release-2", "backup-conflicts"), start_quorate(3).await);
    let cli = cluster.in_dir(backup.path());
    for (code, line) in [(7, "backup verify backup"), (0, "backup restore backup")] {
        let said = cli.expect(code, line).await.stderr;
        assert!(said.contains("mixed") && said.contains("orders"), "{said}");
    }
    for (keyspace, expected) in [
        ("orders", "key/1\tpaid\norder/2\tpaid\norder/3\tpaid"),
        ("carts", "cart/1\tpen"),
        ("events", "e\t1"),
        ("users", "user/ada\tmail"),
        ("cache", "c\t1"),
    ] {
        let scanned = cli.expect(0, &format!("scan --keyspace {keyspace}")).await;
        assert_eq!(scanned.text(), expected);
    }
    let events = cli.expect(0, "keyspace show events -o json").await.json();
    assert_eq!(events["split"], "auto");
    assert_eq!(events["together"], "/");
    assert_eq!(events["quota_bytes"], 1_000_000_000);
    cli.expect(4, "put user/eve mail --keyspace users").await;
    let indexes = cli.expect(0, "index list --keyspace users").await.text();
    assert!(indexes.contains("ready"), "{indexes}");
}
