//! Backup, restore and salvage: what is restored, what must stay monotonic, and what is rejected.

mod commands;
mod point_in_time;
mod round_trip;
mod s3;
mod salvage;
mod whole;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_client::WriteOptions;

use crate::harness::{Cluster, CommandOutput};

/// Runs a command given as one whitespace-separated line, and asserts its exit code.
async fn run(cluster: &Cluster, code: i32, line: &str) -> CommandOutput {
    cluster
        .expect(code, &line.split_whitespace().collect::<Vec<_>>())
        .await
}

/// Like `run`, and asserts that standard error contains the given text.
async fn expect_stderr(cluster: &Cluster, code: i32, line: &str, expected: &str) {
    let output = run(cluster, code, line).await;
    assert!(output.stderr.contains(expected), "{line}: {output:?}");
}

/// Starts a cluster with no keys.
async fn start_empty_cluster(nodes: u64) -> Cluster {
    let cluster = Cluster::start(nodes).await;
    run(&cluster, 0, "delete ready").await;
    run(&cluster, 0, "upgrade finish").await;
    cluster
}

fn at_level(level: &str) -> WriteOptions {
    WriteOptions {
        ladder: Some(level.parse().unwrap()),
        ..WriteOptions::default()
    }
}

/// Returns all files under a directory, with their contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = walkdir::WalkDir::new(dir)
        .into_iter()
        .map(|entry| entry.unwrap().into_path());
    paths
        .filter(|path| path.is_file())
        .map(|path| (path.clone(), std::fs::read(path).unwrap()))
        .collect()
}
