//! Spares: free segment files that are kept for reuse, because a new one must be filled with zeros first.
//!
//! A busy log grows for minutes and then frees dozens of segments at once. It needs them again soon, so
//! they are deleted only after they have stayed unused for a while.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::segment::LogDir;
use super::{LogError, LogOptions};

struct Spare {
    number: u64,
    bytes: u64,
    expiry: Instant,
}

/// The spare files of a log.
pub(super) struct Spares {
    dir: LogDir,
    /// Oldest first.
    files: VecDeque<Spare>,
    count_kept: usize,
    count_max: usize,
    retention: Duration,
}

impl Spares {
    /// Takes over the spares that a directory had at startup.
    pub(super) fn new(dir: LogDir, numbers: Vec<u64>, options: &LogOptions) -> Self {
        let spare =
            |number| Spare { number, bytes: dir.spare_bytes(number), expiry: Instant::now() };
        Self {
            files: numbers.into_iter().map(spare).collect(),
            dir,
            count_kept: options.spare_segments_kept,
            count_max: options.spare_segments_max,
            retention: options.spare_retention,
        }
    }

    /// Takes the newest spare, so that surplus ones expire.
    pub(super) fn take(&mut self) -> Option<u64> {
        self.files.pop_back().map(|spare| spare.number)
    }

    /// The total size of the spares.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|spare| spare.bytes).sum()
    }

    /// Deletes a spare, unless it is the last one. Returns whether it did.
    pub(super) fn remove_surplus(&mut self) -> Result<bool, LogError> {
        let has_surplus = self.files.len() > 1;
        if has_surplus && let Some(spare) = self.files.pop_front() {
            self.dir.remove_spare(spare.number)?;
        }
        Ok(has_surplus)
    }

    /// Turns a free segment into a spare, or deletes it if there are enough. Call this for the oldest
    /// segment first.
    pub(super) fn retire(&mut self, number: u64, bytes: u64) -> Result<(), LogError> {
        let keep = self.files.len() < self.count_max;
        self.dir.retire(number, keep)?;
        if keep {
            let expiry = Instant::now() + self.retention;
            self.files.push_back(Spare { number, bytes, expiry });
        }
        Ok(())
    }

    /// The time until the next spare expires, or `None` if all of them are kept.
    pub(super) fn time_until_expiry(&self) -> Option<Duration> {
        let expiry = self.files.front()?.expiry;
        (self.files.len() > self.count_kept)
            .then(|| expiry.saturating_duration_since(Instant::now()))
    }

    /// Deletes one expired spare, if there is any. Deleting takes time, and a commit may be waiting.
    pub(super) fn remove_expired(&mut self) -> Result<(), LogError> {
        if self.time_until_expiry() == Some(Duration::ZERO)
            && let Some(Spare { number, .. }) = self.files.pop_front()
        {
            self.dir.remove_spare(number)?;
        }
        Ok(())
    }
}
