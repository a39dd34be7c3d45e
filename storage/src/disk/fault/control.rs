//! The control file of a faulty disk, which is read before each write and sync, and the tally file
//! next to it. The tally is kept in a file because the process may be killed at any time.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tracing_mutex::parkinglot::Mutex;

use crate::disk::sim::SeededRng;

/// Every tally is padded to this size, so that it completely overwrites the previous one.
const STATS_BYTES: usize = 128;

/// The faults currently in effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FaultConfig {
    /// Extra latency of each sync.
    pub(super) sync_delay: Duration,
    /// Whether the disk is out of space.
    pub(super) full: bool,
    /// Whether syncs fail.
    pub(super) sync_error: bool,
    /// Percentage of written sectors that reach the disk before any sync.
    pub(super) write_back_percent: u64,
}

impl FaultConfig {
    /// Parses a control file. Unknown orders are ignored; the test checks the tally to see whether
    /// a fault took effect.
    fn parse(text: &str) -> Self {
        let mut faults = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            let word = words.next().unwrap_or_default();
            let number = words.next().and_then(|word| word.parse().ok());
            match word {
                "sync-ms" => faults.sync_delay = Duration::from_millis(number.unwrap_or(0)),
                "write-back" => faults.write_back_percent = number.unwrap_or(0),
                "full" => faults.full = true,
                "sync-error" => faults.sync_error = true,
                _ => {}
            }
        }
        faults
    }
}

/// The control file, and the tally file with its counters.
#[derive(Debug)]
pub(super) struct FaultControl {
    path: PathBuf,
    stats_file: File,
    rng: Mutex<SeededRng>,
    pub(super) buffered_bytes: AtomicU64,
    pub(super) slowed: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) failed: AtomicU64,
}

impl FaultControl {
    pub(super) fn open(path: &Path, seed: u64) -> io::Result<Self> {
        let control = Self {
            stats_file: File::create(super::stats_path(path))?,
            path: path.to_owned(),
            rng: Mutex::new(SeededRng::new(seed)),
            buffered_bytes: AtomicU64::new(0),
            slowed: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        };
        control.write_stats();
        Ok(control)
    }

    /// Reads the current orders. A missing file means no faults.
    pub(super) fn faults(&self) -> FaultConfig {
        FaultConfig::parse(&std::fs::read_to_string(&self.path).unwrap_or_default())
    }

    /// Returns true with a probability of `percent` percent.
    pub(super) fn percent(&self, percent: u64) -> bool {
        self.rng.lock().percent(percent)
    }

    pub(super) fn count(&self, counter: &AtomicU64) {
        counter.fetch_add(1, Ordering::Relaxed);
        self.write_stats();
    }

    /// Records that a file's buffered bytes changed from `before` to `now`.
    pub(super) fn update_buffered_bytes(&self, before: u64, now: u64) {
        if before == now {
            return;
        }
        self.buffered_bytes.fetch_add(now, Ordering::Relaxed);
        self.buffered_bytes.fetch_sub(before, Ordering::Relaxed);
        self.write_stats();
    }

    /// Writes the tally. Only the test reads it, so a failure is not a disk error.
    fn write_stats(&self) {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let mut text = format!(
            "held {}\nslowed {}\nrefused {}\nfailed {}\n",
            get(&self.buffered_bytes),
            get(&self.slowed),
            get(&self.refused),
            get(&self.failed)
        );
        while text.len() < STATS_BYTES {
            text.push('\n');
        }
        drop(self.stats_file.write_all_at(text.as_bytes(), 0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_one_fault_per_line() {
        let faults = FaultConfig::parse("sync-ms 40\nwrite-back 30\nfull\n");
        let expected = FaultConfig {
            sync_delay: Duration::from_millis(40),
            full: true,
            sync_error: false,
            write_back_percent: 30,
        };
        assert_eq!(faults, expected);
        assert_eq!(FaultConfig::parse(""), FaultConfig::default());
        assert!(FaultConfig::parse("sync-error").sync_error);
    }
}
