//! Backups, restores and salvage: what comes back, what does not go back in time, and what is refused.

mod commands;
mod moments;
mod round_trip;
mod s3;
mod salvage;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_client::WriteOptions;

use crate::harness::{Cluster, Ran};

/// Runs a command whose arguments have no blanks.
async fn run(cluster: &Cluster, code: i32, line: &str) -> Ran {
    cluster
        .expect(code, &line.split_whitespace().collect::<Vec<_>>())
        .await
}

/// The same, and looks for words among its remarks.
async fn says(cluster: &Cluster, code: i32, line: &str, words: &str) {
    let ran = run(cluster, code, line).await;
    assert!(ran.stderr.contains(words), "{line}: {ran:?}");
}

/// A new cluster without any key.
async fn empty(nodes: u64) -> Cluster {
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

/// All files below a folder, with their bytes.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = walkdir::WalkDir::new(dir)
        .into_iter()
        .map(|entry| entry.unwrap().into_path());
    paths
        .filter(|path| path.is_file())
        .map(|path| (path.clone(), std::fs::read(path).unwrap()))
        .collect()
}
