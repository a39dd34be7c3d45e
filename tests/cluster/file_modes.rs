//! Files with stored data are private to their owner, including those that an earlier release left readable.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use walkdir::{DirEntry, WalkDir};

use crate::harness::Cluster;

fn is_shared(entry: &DirEntry) -> bool {
    entry.metadata().is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0)
}

/// Returns the files under `dir` that the group or other users can reach and read.
fn exposed_files(dir: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(dir).into_iter().filter_entry(is_shared).flatten();
    entries.map(DirEntry::into_path).filter(|path| path.is_file()).collect()
}

/// Gives everything under `dir` the modes that result from the umask 022.
fn expose(dir: &Path) {
    for entry in WalkDir::new(dir).into_iter().flatten() {
        let mode = if entry.path().is_dir() { 0o755 } else { 0o644 };
        fs::set_permissions(entry.path(), Permissions::from_mode(mode)).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_data_is_private_to_its_owner() {
    let mut cluster = Cluster::start_with(1, &["--audit=writes".to_owned()]).await;
    cluster.expect(0, "upgrade finish").await;
    cluster.expect(0, "put app/a secret").await;
    let dir = cluster.dir().join("node-1");
    for part in ["log", "engine", "audit", "catalog.copy"] {
        let mut entries = WalkDir::new(dir.join(part)).into_iter().map(Result::unwrap);
        assert_eq!(entries.find(is_shared).map(DirEntry::into_path), None);
    }

    // A directory that holds other files keeps its mode, and so do they.
    cluster.node(1).terminate().await;
    fs::write(dir.join("notes"), "").unwrap();
    expose(&dir);
    cluster.restart(&[1]).await;
    assert_eq!(exposed_files(&dir), [dir.join("notes")]);

    let out = cluster.dir().join("out");
    fs::create_dir(&out).unwrap();
    fs::write(out.join("notes"), "").unwrap();
    let to = out.display();
    cluster.expect(0, &format!("backup create {to}")).await;
    expose(&out);
    for line in [
        format!("backup create {to}"),
        format!("export --to {to}/keys.jsonl"),
        format!("export app/ --to {to}/keys"),
        format!("config export app {to}/app.json"),
    ] {
        cluster.expect(0, &line).await;
        assert_eq!(exposed_files(&out), [out.join("notes")], "{line}");
    }
}
