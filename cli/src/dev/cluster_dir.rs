//! The directory of a local cluster: its exclusive lock, and a record of its node count.
//!
//! The nodes manage the contents of their own subdirectories.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::{atomic_file, private_files};
use quorate_server::dev_network::NETWORK_FILE;
use quorate_storage::disk::RealDisk;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::error::DevError;
use super::processes::PROCESSES_FILE;

const LOCK_NAME: &str = "dev.lock";
const DESCRIPTION_NAME: &str = "dev.json";
const DESCRIPTION_VERSION: u32 = 1;
/// How long nodes of an earlier run may take to stop.
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Nodes normally stop within this time, so a shorter wait is not reported.
const NODE_STOP_WARN_AFTER: Duration = Duration::from_secs(1);
const NODE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The contents of `dev.json`.
#[derive(Debug, Deserialize, PartialEq, Eq, Serialize)]
struct Description {
    version: u32,
    nodes: u16,
    /// The ports of the last run, reused if no specific ports are requested.
    ports: Vec<u16>,
}

/// A cluster directory, locked until dropped.
#[derive(Debug)]
pub(super) struct ClusterDir {
    dir: PathBuf,
    nodes: u16,
    last_ports: Vec<u16>,
    _lock: File,
}

impl ClusterDir {
    /// Locks the directory for a cluster of `nodes` nodes, creating it if necessary.
    ///
    /// # Errors
    ///
    /// [`DevError::DirInUse`], [`DevError::NodeCountMismatch`], [`DevError::BadDescription`],
    /// [`DevError::File`].
    pub(super) fn open(dir: &Path, nodes: u16) -> Result<Self, DevError> {
        private_files::create_dir_all(dir).map_err(|error| DevError::file("create", dir, error))?;
        let is_own = |name: &str| {
            let is_node = name.strip_prefix("node-").is_some_and(|id| id.parse::<u64>().is_ok());
            is_node
                || [LOCK_NAME, DESCRIPTION_NAME, NETWORK_FILE, PROCESSES_FILE, super::secure::DIR]
                    .contains(&name)
        };
        // Best effort: each node logs a warning if it cannot make its own data private.
        let _ = private_files::restrict_entries(dir, is_own);
        let lock_path = dir.join(LOCK_NAME);
        let lock = File::create(&lock_path)
            .map_err(|error| DevError::file("create", &lock_path, error))?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(DevError::DirInUse { dir: dir.to_owned() });
            }
            Err(TryLockError::Error(error)) => {
                return Err(DevError::file("lock", lock_path, error));
            }
        }
        let last = read_description(dir)?;
        if let Some(existing) = last.as_ref().filter(|existing| existing.nodes != nodes) {
            return Err(DevError::NodeCountMismatch {
                dir: dir.to_owned(),
                existing: existing.nodes,
                requested: nodes,
            });
        }
        Ok(Self {
            dir: dir.to_owned(),
            nodes,
            last_ports: last.map(|existing| existing.ports).unwrap_or_default(),
            _lock: lock,
        })
    }

    /// The ports of the last run, or empty if there was none.
    pub(super) fn last_ports(&self) -> &[u16] {
        &self.last_ports
    }

    /// Saves the ports of this run for the next one.
    ///
    /// # Errors
    ///
    /// [`DevError::File`].
    pub(super) fn save_ports(&self, ports: Vec<u16>) -> Result<(), DevError> {
        let description = Description { version: DESCRIPTION_VERSION, nodes: self.nodes, ports };
        let text = serde_json::to_vec(&description).expect("numbers always serialize to JSON");
        write_atomically(&self.dir.join(DESCRIPTION_NAME), &text)
    }

    /// Waits until no node of an earlier run holds its data directory. After a crash of `quorate dev`, its
    /// nodes take a moment to shut down. The callback receives a message if they take longer than usual.
    ///
    /// # Errors
    ///
    /// [`DevError::NodeStillRunning`] after [`NODE_STOP_TIMEOUT`]; [`DevError::File`].
    pub(super) async fn wait_for_nodes(&self, warn: impl Fn(&str)) -> Result<(), DevError> {
        let started = Instant::now();
        let mut warned = false;
        for id in 1..=u64::from(self.nodes) {
            let dir = node_dir(&self.dir, id);
            while is_in_use(&dir)? {
                if started.elapsed() > NODE_STOP_TIMEOUT {
                    return Err(DevError::NodeStillRunning { id, dir });
                }
                if !warned && started.elapsed() > NODE_STOP_WARN_AFTER {
                    warned = true;
                    warn("waiting for the nodes of the last run to stop");
                }
                tokio::time::sleep(NODE_POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}

/// Whether a `quorate dev` is running in this directory.
pub fn is_running(dir: &Path) -> bool {
    File::open(dir.join(LOCK_NAME))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The data directory of a node.
pub(super) fn node_dir(dir: &Path, id: u64) -> PathBuf {
    dir.join(format!("node-{id}"))
}

/// Whether a process has locked a node's data directory.
pub(super) fn is_in_use(dir: &Path) -> Result<bool, DevError> {
    if !dir.exists() {
        return Ok(false);
    }
    match RealDisk::shared().lock_dir(dir) {
        Ok(_free_again) => Ok(false),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(true),
        Err(error) => Err(DevError::file("lock", dir, error)),
    }
}

fn read_description(dir: &Path) -> Result<Option<Description>, DevError> {
    let path = dir.join(DESCRIPTION_NAME);
    let text = match fs::read(&path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DevError::file("read", path, error)),
    };
    let bad = |problem: String| DevError::BadDescription { path: path.clone(), problem };
    let description: Description =
        serde_json::from_slice(&text).map_err(|error| bad(error.to_string()))?;
    if description.version != DESCRIPTION_VERSION {
        return Err(bad(format!(
            "unsupported version {}, expected {DESCRIPTION_VERSION}",
            description.version
        )));
    }
    Ok(Some(description))
}

/// Replaces a file atomically.
pub(super) fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), DevError> {
    let written = atomic_file::replace(path, bytes, None);
    written.map_err(|error| DevError::file("write", path, error))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_dir_keeps_its_number_of_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("cluster");
        let first = ClusterDir::open(&dir, 3).unwrap();
        assert!(first.last_ports().is_empty());
        first.save_ports(vec![1, 2]).unwrap();
        drop(first);
        assert_eq!(ClusterDir::open(&dir, 3).unwrap().last_ports(), [1, 2]);
        match ClusterDir::open(&dir, 5) {
            Err(DevError::NodeCountMismatch { existing: held, requested: wanted, .. }) => {
                assert_eq!((held, wanted), (3, 5));
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn directory_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let held = ClusterDir::open(dir.path(), 3).unwrap();
        let refused = ClusterDir::open(dir.path(), 3);
        assert!(matches!(refused, Err(DevError::DirInUse { .. })));
        drop(held);
        ClusterDir::open(dir.path(), 3).unwrap();
    }

    #[test]
    fn a_description_of_another_kind_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(DESCRIPTION_NAME), b"{}").unwrap();
        let refused = ClusterDir::open(dir.path(), 3);
        assert!(matches!(refused, Err(DevError::BadDescription { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn running_node_is_awaited_then_reported() {
        let parent = tempfile::tempdir().unwrap();
        let dir = ClusterDir::open(parent.path(), 3).unwrap();
        dir.wait_for_nodes(|text| panic!("{text}")).await.unwrap();
        let second = node_dir(parent.path(), 2);
        fs::create_dir_all(&second).unwrap();
        let held = RealDisk::shared().lock_dir(&second).unwrap();
        let stopping = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(3)).await;
            drop(held);
        });
        dir.wait_for_nodes(|_| {}).await.unwrap();
        stopping.await.unwrap();
        let _held = RealDisk::shared().lock_dir(&second).unwrap();
        match dir.wait_for_nodes(|_| {}).await {
            Err(DevError::NodeStillRunning { id, dir }) => assert_eq!((id, dir), (2, second)),
            other => panic!("{other:?}"),
        }
    }
}
