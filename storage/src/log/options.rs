//! Configuration of a log: its identity and limits.

use std::time::Duration;

use super::format::{BATCH_HEADER_BYTES, RECORD_HEADER_BYTES, SECTOR_BYTES, SEGMENT_HEADER_BYTES};

/// The cluster and node that own a log. Stored in every segment header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogIdentity {
    /// The cluster's id.
    pub cluster: [u8; 16],
    /// The node's id.
    pub node: u64,
}

/// Tuning parameters of a log. They may change between restarts.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// Size of a segment file. Small segments are recycled sooner. Until one is recycled, every
    /// byte of log costs an extra byte of zero-fill.
    pub segment_bytes: u64,
    /// Maximum size of a segment that is enlarged to hold one large entry.
    pub large_segment_bytes: u64,
    /// Size of the first segment of a new log. It is small because startup waits for it to be
    /// zero-filled.
    pub first_segment_bytes: u64,
    /// A batch accepts no further request that would take it over this size.
    pub batch_bytes_max: u64,
    /// Memory budget for the most recent entries, across all groups.
    pub cache_bytes_max: u64,
    /// Backpressure threshold: [`NodeLog::ready`](super::NodeLog::ready) waits while more bytes
    /// than this are queued.
    pub queue_bytes_max: u64,
    /// Bytes of zeros written to the next segment in one step, between two commits.
    pub fill_step_bytes: u64,
    /// After a batch of this size, the next segment is allocated without zeros. They would save each
    /// sync a metadata update, which costs less than writing this much twice.
    pub large_batch_bytes: u64,
    /// Bytes of live records moved out of an old segment per batch.
    pub move_bytes_max: u64,
    /// With more segments than this, live records are moved out of the oldest one, provided that at
    /// least half of the log is dead.
    pub segments_kept_target: usize,
    /// Maximum number of free segments kept for reuse.
    pub spare_segments_max: usize,
    /// The number of those that are kept indefinitely.
    pub spare_segments_kept: usize,
    /// How long the others are kept if they are not reused.
    pub spare_retention: Duration,
    /// How long a write that needs no sync of its own waits to share another batch.
    pub lazy_delay: Duration,
}

const MIB: u64 = 1 << 20;

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 8 * MIB,
            large_segment_bytes: 32 * MIB,
            first_segment_bytes: 4 * MIB,
            batch_bytes_max: 4 * MIB,
            cache_bytes_max: 64 * MIB,
            queue_bytes_max: 64 * MIB,
            fill_step_bytes: MIB / 2,
            large_batch_bytes: MIB / 8,
            move_bytes_max: MIB / 4,
            segments_kept_target: 4,
            spare_segments_max: 64,
            spare_segments_kept: 8,
            spare_retention: Duration::from_secs(300),
            lazy_delay: Duration::from_millis(500),
        }
    }
}

impl LogOptions {
    /// Options with small segments, for tests.
    pub fn small(segment_bytes: u64) -> Self {
        Self {
            segment_bytes,
            large_segment_bytes: segment_bytes,
            first_segment_bytes: segment_bytes / 2,
            batch_bytes_max: segment_bytes / 4,
            fill_step_bytes: segment_bytes / 8,
            large_batch_bytes: segment_bytes / 4,
            move_bytes_max: segment_bytes / 16,
            ..Self::default()
        }
    }

    /// The maximum payload size of an entry in bytes. An entry must fit in one segment.
    pub fn entry_bytes_max(&self) -> u64 {
        let overhead = SEGMENT_HEADER_BYTES
            + (BATCH_HEADER_BYTES + RECORD_HEADER_BYTES) as u64
            // The padding of its batch, and the seal.
            + 2 * SECTOR_BYTES;
        self.large_segment_bytes.saturating_sub(overhead).min(u64::from(u32::MAX / 4))
    }

    /// Clamps the options to their valid ranges.
    pub(super) fn clamped(mut self) -> Self {
        /// Offsets are 32 bits wide, and a segment must hold several batches.
        const SEGMENT_BYTES: std::ops::RangeInclusive<u64> = 16 << 10..=1 << 30;
        let round = |bytes: u64| {
            bytes.clamp(*SEGMENT_BYTES.start(), *SEGMENT_BYTES.end()) / SECTOR_BYTES * SECTOR_BYTES
        };
        self.segment_bytes = round(self.segment_bytes);
        self.large_segment_bytes = round(self.large_segment_bytes).max(self.segment_bytes);
        self.first_segment_bytes = round(self.first_segment_bytes).min(self.segment_bytes);
        self.batch_bytes_max = self.batch_bytes_max.clamp(1, self.segment_bytes / 2);
        self.fill_step_bytes = self.fill_step_bytes.max(SECTOR_BYTES);
        self.move_bytes_max = self.move_bytes_max.clamp(1, self.segment_bytes / 4);
        self.segments_kept_target = self.segments_kept_target.max(2);
        self
    }
}
