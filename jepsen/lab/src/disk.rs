//! Controls a node's disk faults through two files next to its data directory: one with commands for a
//! server started with `--disk-fault-file`, and one with the counters that it reports. Such a server
//! loses its unsynced writes when it is killed.

use std::fs;
use std::path::{Path, PathBuf};

use crate::error::LabError;

/// The control files of one node's disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskFiles {
    orders: PathBuf,
}

/// A disk's fault counters since its process started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    /// Bytes currently written but not synced, which a kill would lose.
    pub(crate) held_bytes: u64,
    /// Syncs that were delayed.
    pub(crate) slowed: u64,
    /// Writes rejected because the disk was full.
    pub(crate) refused: u64,
    /// Syncs that failed.
    pub(crate) failed: u64,
}

impl DiskFiles {
    pub(crate) fn of(node: usize, data: &Path) -> Self {
        Self {
            orders: data.join(format!("disk-{node}")),
        }
    }

    /// The path to pass to the server.
    pub(crate) fn path(&self) -> &Path {
        &self.orders
    }

    /// Sets the disk's faults. An empty text clears them.
    pub(crate) fn order(&self, text: &str) -> Result<(), LabError> {
        // Replace the file atomically, because a partial command could mean something else.
        let unfinished = self.orders.with_extension("new");
        fs::write(&unfinished, text)
            .and_then(|()| fs::rename(&unfinished, &self.orders))
            .map_err(|error| LabError::file(&self.orders, error))
    }

    /// Reads the counters of the current or most recent process.
    pub(crate) fn tally(&self) -> Tally {
        let mut path = self.orders.clone().into_os_string();
        path.push(".tally");
        // If the process has not written the file yet, all counters are zero.
        let text = fs::read_to_string(path).unwrap_or_default();
        Tally::read(&text)
    }
}

impl Tally {
    fn read(text: &str) -> Self {
        let number = |name: &str| {
            let mut lines = text.lines().filter_map(|line| line.split_once(' '));
            let found = lines.find(|(word, _)| *word == name);
            found
                .and_then(|(_, number)| number.parse().ok())
                .unwrap_or(0)
        };
        Self {
            held_bytes: number("held"),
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
    fn tallies_are_words_and_numbers() {
        let tally = Tally::read("held 512\nslowed 3\nrefused 0\nfailed 2\n\n\n");
        let wanted = Tally {
            held_bytes: 512,
            slowed: 3,
            refused: 0,
            failed: 2,
        };
        assert_eq!(tally, wanted);
        assert_eq!(Tally::read(""), Tally::default());
    }
}
