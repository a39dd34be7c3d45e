//! Controls a node's disk faults through two files next to its data directory: one with commands for a
//! server started with `--disk-fault-file`, and one with the counters that it reports. Such a server
//! loses its unsynced writes when it is killed.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::LabError;

/// The control files of one node's disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskFiles {
    control_path: PathBuf,
}

/// A disk's fault counters since its process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct FaultCounters {
    /// Bytes currently written but not synced, which a kill would lose.
    pub(crate) unsynced_bytes: u64,
    /// Syncs that were delayed.
    pub(crate) slowed: u64,
    /// Writes rejected because the disk was full.
    pub(crate) refused: u64,
    /// Syncs that failed.
    pub(crate) failed: u64,
}

impl DiskFiles {
    pub(crate) fn new(node: usize, data: &Path) -> Self {
        Self { control_path: data.join(format!("disk-{node}")) }
    }

    /// The path to pass to the server.
    pub(crate) fn path(&self) -> &Path {
        &self.control_path
    }

    /// Sets the disk's faults. An empty text clears them.
    pub(crate) fn set_faults(&self, text: &str) -> Result<(), LabError> {
        // Replace the file atomically, because a partial command could mean something else.
        let temp_path = self.control_path.with_extension("new");
        fs::write(&temp_path, text)
            .and_then(|()| fs::rename(&temp_path, &self.control_path))
            .map_err(|error| LabError::file(&self.control_path, error))
    }

    /// Reads the counters of the current or most recent process.
    pub(crate) fn counters(&self) -> FaultCounters {
        let mut path = self.control_path.clone().into_os_string();
        path.push(".tally");
        // If the process has not written the file yet, all counters are zero.
        let text = fs::read_to_string(path).unwrap_or_default();
        FaultCounters::parse(&text)
    }
}

impl FaultCounters {
    fn parse(text: &str) -> Self {
        let number = |name: &str| {
            let mut lines = text.lines().filter_map(|line| line.split_once(' '));
            let found = lines.find(|(word, _)| *word == name);
            found.and_then(|(_, number)| number.parse().ok()).unwrap_or(0)
        };
        Self {
            unsynced_bytes: number("held"),
            slowed: number("slowed"),
            refused: number("refused"),
            failed: number("failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_fault_counters() {
        let counters = FaultCounters::parse("held 512\nslowed 3\nrefused 0\nfailed 2\n\n\n");
        let expected = FaultCounters { unsynced_bytes: 512, slowed: 3, refused: 0, failed: 2 };
        assert_eq!(counters, expected);
        assert_eq!(FaultCounters::parse(""), FaultCounters::default());
    }
}
