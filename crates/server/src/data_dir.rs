//! The permissions and the file system of a node's data directory. New files are created private; earlier releases
//! created them with the process's umask.

use std::path::Path;

use quorate_client::private_files;
use quorate_platform::platform;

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

/// Warns if the engine's file system keeps the space of deleted data.
pub(crate) fn check_file_system(engine_dir: &Path) {
    if platform().is_on_btrfs(engine_dir) {
        let dir = engine_dir.display();
        tracing::warn!(
            "{dir} is on btrfs, which may not return the space of deleted data; prefer ext4 or XFS"
        );
    }
}
