//! Keeps the engine's writes within the free space. Work that does not fit waits; its data is safe in the WAL.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::error::EngineError;
use super::file::EngineFile;
use super::memtable::MemTable;
use super::pages::BLOCK_BYTES;
use super::table::RangeTable;
use crate::disk::{Disk, Space};

/// Interval at which waiting work checks the free space again.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// A row takes at most this many times its size in a file, because pages can be half empty.
pub const SPACE_FACTOR: u64 = 2;
/// A transaction may take the usable space divided by this for copies of existing data.
pub(super) const COPY_DIVISOR: u64 = 8;
/// Upper bound on the bytes that a file stores with a key and its value.
const ROW_OVERHEAD_BYTES: usize = 64;

/// The free space of the engine's directory.
#[derive(Debug)]
pub(super) struct FreeSpace {
    pub(super) disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// The sum of all claims.
    claimed_bytes: AtomicU64,
}

impl FreeSpace {
    pub(super) fn new(disk: Arc<dyn Disk>, dir: PathBuf) -> Self {
        Self { disk, dir, claimed_bytes: AtomicU64::new(0) }
    }

    pub(super) fn sample(&self) -> Option<Space> {
        self.disk.space(&self.dir)
    }

    /// See [`Space::usable_bytes`]. Unlimited if the disk does not report its space.
    pub(super) fn usable_bytes(&self) -> u64 {
        self.sample().map_or(u64::MAX, Space::usable_bytes)
    }

    /// The space that one transaction may take for copies of existing data. The originals are freed only after
    /// it has committed.
    pub(super) fn copy_bytes_max(&self) -> u64 {
        let claimed = self.claimed_bytes.load(Ordering::Relaxed);
        self.usable_bytes().saturating_sub(claimed) / COPY_DIVISOR
    }

    /// Whether work that can wait, such as an index build, may take space.
    pub(super) fn allows_background_work(&self) -> bool {
        self.sample().is_none_or(|space| space.free_bytes >= space.reserve_bytes / 2)
    }

    /// Starts an empty claim.
    pub(super) fn claim(&self) -> Claim<'_> {
        Claim { space: self, usable_bytes: self.usable_bytes(), bytes: 0 }
    }
}

/// Space that the writers of other files do not count on until this is dropped.
pub(super) struct Claim<'a> {
    space: &'a FreeSpace,
    usable_bytes: u64,
    bytes: u64,
}

impl Claim<'_> {
    /// Leaves a margin for the pages that commits replace, if a reader keeps them from being reused.
    pub(super) fn allow_for_readers(&mut self, file: &EngineFile) {
        if file.oldest_pinned_view().is_some()
            && let Some(space) = self.space.sample()
        {
            self.usable_bytes = self.usable_bytes.saturating_sub(space.ballast_bytes_max() / 4);
        }
    }

    /// Adds `bytes` if they fit, and returns whether they do.
    pub(super) fn try_add(&mut self, bytes: u64) -> bool {
        let add = |claimed: u64| Some(claimed + bytes).filter(|sum| *sum < self.usable_bytes);
        let claimed = &self.space.claimed_bytes;
        let fits = claimed.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        self.bytes += if fits { bytes } else { 0 };
        fits
    }

    /// As [`Claim::try_add`], for a flush of `tables`.
    pub(super) fn try_add_flush(&mut self, tables: &[Arc<MemTable>]) -> bool {
        let rough = tables.iter().map(|table| table.bytes() as u64).sum::<u64>() * SPACE_FACTOR;
        if rough < self.usable_bytes / COPY_DIVISOR {
            return self.try_add(rough);
        }
        self.try_add(tables.iter().map(|table| flushed_bytes(table)).sum())
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.space.claimed_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// The space that a memtable's rows take in a file. For deletes, this is far less than their memory.
fn flushed_bytes(table: &MemTable) -> u64 {
    let mut total = 0;
    for (key, slots) in table.iter() {
        let overhead = ROW_OVERHEAD_BYTES + key.len();
        for slot in slots.as_slice() {
            total += match slot.version().map(|version| overhead + version.bytes()) {
                None => overhead as u64,
                Some(bytes) if bytes > BLOCK_BYTES => bytes.next_power_of_two() as u64,
                Some(bytes) => bytes as u64 * SPACE_FACTOR,
            };
        }
    }
    total
}

impl RangeTable {
    /// Whether the disk has space for the unflushed data of all ranges. If not, a flush may wait indefinitely.
    pub fn has_space_to_flush(&self) -> bool {
        self.backlog_bytes() as u64 * SPACE_FACTOR < self.engine.common.space.usable_bytes()
    }

    /// Waits until the disk has space for this range's frozen data.
    pub(super) async fn claim_for_flush(&self) -> Result<Claim<'_>, EngineError> {
        let common = &self.engine.common;
        loop {
            common.check()?;
            let mut claim = common.space.claim();
            if self.range.frozen_data().is_none_or(|frozen| claim.try_add_flush(&frozen.tables)) {
                return Ok(claim);
            }
            if common.is_closed() {
                return Err(EngineError::Closed);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}
