//! The permissions, the lock, the old copies and the file system of a node's data directory. New files are created
//! private; earlier releases created them with the process's umask.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_client::private_files;
use quorate_platform::platform;
use quorate_raft::OldCopy;
use tokio::time::{Instant, sleep};

use crate::node_load::disk_usage_bytes;

/// How long a starting node waits for its previous process to exit.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The name of a directory with outdated data. A number follows.
const OLD_COPY_PREFIX: &str = "old-copy-";

/// The subdirectories of a data directory. Each may be a symbolic link to another disk.
const SUBDIRECTORIES: [&str; 3] = ["log", "engine", "audit"];
/// The prefixes of the names of its other entries.
const OTHER_ENTRIES: [&str; 8] = [
    "LOCK",
    quorate_storage::disk::BALLAST_FILE,
    "catalog.copy",
    "disks.met",
    "splits.skipped",
    "snapshot-",
    "old-copy",
    "server.log",
];

/// Makes a node's data private to its owner. A failure is logged but does not stop the node, because some file
/// systems have no permissions.
pub(crate) fn restrict(dir: &Path) {
    let is_own = |name: &str| {
        SUBDIRECTORIES.contains(&name)
            || OTHER_ENTRIES.iter().any(|prefix| name.starts_with(prefix))
    };
    let mut result = private_files::restrict_entries(dir, is_own);
    for name in SUBDIRECTORIES {
        result = result.and(private_files::restrict(&dir.join(name)));
    }
    if let Err(error) = result {
        let dir = dir.display();
        tracing::warn!(%error, "failed to make the data in {dir} private; run `chmod -R go= {dir}` as its owner");
    }
}

/// Waits briefly while another process has locked the directory. Opening its ports or the directory reports any problem.
pub(crate) async fn await_unlocked(dir: &Path) {
    let deadline = Instant::now() + LOCK_WAIT_MAX;
    let Ok(lock) = File::open(dir.join("LOCK")) else { return };
    while matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock))
        && Instant::now() < deadline
    {
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

/// The numbers of the old copies, in ascending order.
fn old_copy_numbers(dir: &Path) -> Vec<u64> {
    let names = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.file_name());
    let numbers =
        names.filter_map(|it| it.to_str()?.strip_prefix(OLD_COPY_PREFIX)?.parse::<u32>().ok());
    let mut numbers = Vec::from_iter(numbers.map(u64::from));
    numbers.sort_unstable();
    numbers
}

/// The outdated data that [`set_aside`] has moved, oldest first.
pub(crate) fn old_copies(dir: &Path) -> Vec<OldCopy> {
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let dirs =
        old_copy_numbers(&dir).into_iter().map(|it| dir.join(format!("{OLD_COPY_PREFIX}{it}")));
    dirs.map(|dir| OldCopy { bytes: disk_usage_bytes(&dir), dir }).collect()
}

/// Moves outdated data into a new subdirectory, without deleting anything. Returns that directory.
pub(crate) fn set_aside(dir: &Path) -> io::Result<PathBuf> {
    let number = old_copy_numbers(dir).last().map_or(1, |last| last + 1);
    let aside = dir.join(format!("{OLD_COPY_PREFIX}{number}"));
    private_files::create_dir_all(&aside)?;
    let mut existing = ["log", "engine"].into_iter().filter(|part| dir.join(part).exists());
    existing.try_for_each(|part| std::fs::rename(dir.join(part), aside.join(part)))?;
    Ok(aside)
}

/// Warns if the engine's file system keeps the space of deleted data.
pub(crate) fn check_file_system(engine_dir: &Path) {
    if platform().is_on_btrfs(engine_dir) {
        let dir = engine_dir.display();
        tracing::warn!(
            "{dir} is on btrfs, which may not return the space of deleted data; prefer ext4 or XFS"
        );
    }
}
