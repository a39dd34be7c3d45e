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

/// The subdirectories that become outdated when a data directory is rolled back.
const STORES: [&str; 2] = ["log", "engine"];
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
    let parents = [dir.clone()].into_iter().chain(STORES.map(|it| dir.join(it)));
    let mut copies = Vec::from_iter(parents.flat_map(|parent| {
        old_copy_numbers(&parent).into_iter().map(move |number| (number, parent.clone()))
    }));
    copies.sort_by_key(|(number, _)| *number);
    let dirs = copies.into_iter().map(|(number, it)| it.join(format!("{OLD_COPY_PREFIX}{number}")));
    dirs.map(|dir| OldCopy { bytes: disk_usage_bytes(&dir), dir }).collect()
}

/// Moves outdated data into new subdirectories, without deleting anything. Returns those directories.
///
/// A store that has a disk of its own stays there, with its old files. The first directory then links to those.
pub(crate) fn set_aside(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let stores = STORES.map(|it| dir.join(it));
    let numbers = stores.iter().map(PathBuf::as_path).chain([dir]).flat_map(old_copy_numbers);
    let name = format!("{OLD_COPY_PREFIX}{}", numbers.max().unwrap_or(0) + 1);
    let mut created = vec![dir.join(&name)];
    private_files::create_dir_all(&created[0])?;
    for part in STORES.into_iter().filter(|part| dir.join(part).exists()) {
        let (store, target) = (dir.join(part), dir.join(&name).join(part));
        // A mount point cannot be renamed.
        if !store.is_symlink() && std::fs::rename(&store, &target).is_ok() {
            continue;
        }
        let aside = store.join(&name);
        private_files::create_dir_all(&aside)?;
        std::os::unix::fs::symlink(Path::new("..").join(part).join(&name), target)?;
        for entry in std::fs::read_dir(&store)?.collect::<io::Result<Vec<_>>>()? {
            if !entry.file_type()?.is_dir() {
                std::fs::rename(entry.path(), aside.join(entry.file_name()))?;
            }
        }
        created.push(aside);
    }
    Ok(created)
}

/// The number of files of a new engine: one for every two CPUs, from 2 to 8. Each has one writer, and a part of the cache.
pub(crate) fn engine_files() -> u32 {
    std::thread::available_parallelism().map_or(2, |cpus| (cpus.get() / 2).clamp(2, 8) as u32)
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::fs;

    use super::*;

    #[test]
    fn store_behind_a_link_stays_on_its_disk() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let dir = dir.path();
        std::os::unix::fs::symlink(disk.path(), dir.join("engine")).unwrap();
        for number in 1..=2 {
            fs::create_dir(dir.join("log")).unwrap();
            for file in ["log/a", "engine/b"] {
                fs::write(dir.join(file), [number]).unwrap();
            }
            set_aside(dir).unwrap();
            assert!(dir.join("engine").is_symlink());
            assert!(!dir.join("engine/b").exists() && !dir.join("log").exists());
            assert_eq!(fs::read(dir.join(format!("old-copy-{number}/log/a"))).unwrap(), [number]);
            assert_eq!(
                fs::read(disk.path().join(format!("old-copy-{number}/b"))).unwrap(),
                [number]
            );
            assert_eq!(
                fs::read(dir.join(format!("old-copy-{number}/engine/b"))).unwrap(),
                [number]
            );
        }
        let listed = Vec::from_iter(old_copies(dir).into_iter().map(|it| it.dir));
        let expected = ["old-copy-1", "engine/old-copy-1", "old-copy-2", "engine/old-copy-2"];
        assert_eq!(listed, expected.map(|it| dir.join(it)));
    }
}
