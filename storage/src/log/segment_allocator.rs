//! Segment allocation: tracks the active segment, prepares the next one, and reclaims old ones.

use super::format::SEGMENT_HEADER_BYTES;
use super::live_records::LiveRecords;
use super::segment::{LogDir, NEW_SPARE, Preallocation, Segment, Segments};
use super::spares::Spares;
use super::{LogError, LogIdentity, LogOptions};

/// The commit worker's segment allocator.
pub(super) struct SegmentAllocator {
    dir: LogDir,
    identity: LogIdentity,
    options: LogOptions,
    segments: Segments,
    active: Segment,
    preallocation: Option<Preallocation>,
    spares: Spares,
    /// Set when background preallocation fails. It is not retried until the segment is needed.
    preallocation_failed: bool,
}

impl SegmentAllocator {
    /// Creates an allocator over the open `segments`. The next batch goes to `active`.
    pub(super) fn new(
        dir: LogDir,
        identity: LogIdentity,
        options: LogOptions,
        segments: Segments,
        active: Segment,
        spares: Vec<u64>,
    ) -> Self {
        let (preallocation, preallocation_failed) = (None, false);
        let spares = Spares::new(dir.clone(), spares, &options);
        Self {
            dir,
            identity,
            options,
            segments,
            active,
            preallocation,
            spares,
            preallocation_failed,
        }
    }

    /// Prepares the first segment of a new log.
    pub(super) fn create_first_segment(
        dir: &LogDir,
        identity: &LogIdentity,
        options: &LogOptions,
    ) -> Result<Segment, LogError> {
        let mut preallocation = Preallocation::start(dir, NEW_SPARE, options.first_segment_bytes)?;
        preallocation.step(options.first_segment_bytes)?;
        preallocation.finish(dir, identity, 1)
    }

    /// The segment that receives new batches.
    pub(super) fn active(&self) -> &Segment {
        &self.active
    }

    /// The oldest segment with live records, or else the active segment.
    pub(super) fn first_needed(&self, live: &LiveRecords) -> u64 {
        let segments = self.segments.read();
        let mut old = segments.range(..self.active.number).map(|(number, _)| *number);
        old.find(|number| !live.is_free(*number)).unwrap_or(self.active.number)
    }

    /// How many segments there are.
    pub(super) fn count(&self) -> usize {
        self.segments.read().len()
    }

    /// The size of the files that are not segments: the spares, and the one that is being prepared.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.bytes() + self.preallocation.as_ref().map_or(0, Preallocation::bytes)
    }

    /// Advances to the next segment that has `bytes` of space after its header.
    pub(super) fn advance(&mut self, bytes: u64) -> Result<(), LogError> {
        loop {
            let next = self.segments.read().get(&(self.active.number + 1)).cloned();
            self.active = match next {
                Some(next) => next,
                None => self.prepare_next(bytes)?,
            };
            // A segment prepared before a restart may be too small.
            if SEGMENT_HEADER_BYTES + bytes <= self.active.bytes {
                return Ok(());
            }
        }
    }

    /// Prepares the next segment immediately. A commit is waiting, so the file is not filled
    /// further if it is already large enough.
    fn prepare_next(&mut self, bytes: u64) -> Result<Segment, LogError> {
        let mut preallocation = match self.preallocation.take() {
            Some(preallocation) => preallocation,
            None => self.start_preallocation()?,
        };
        let min_bytes = self.options.first_segment_bytes;
        let needed = SEGMENT_HEADER_BYTES + bytes;
        let target = needed.max(min_bytes).min(self.options.segment_bytes.max(needed));
        while preallocation.bytes() < target {
            preallocation.step(target)?;
        }
        self.finish(preallocation)
    }

    fn start_preallocation(&mut self) -> Result<Preallocation, LogError> {
        let spare = self.spares.take().unwrap_or(NEW_SPARE);
        Preallocation::start(&self.dir, spare, self.options.fill_step_bytes)
    }

    fn finish(&mut self, preallocation: Preallocation) -> Result<Segment, LogError> {
        let segment = preallocation.finish(&self.dir, &self.identity, self.active.number + 1)?;
        self.segments.write().insert(segment.number, segment.clone());
        self.preallocation_failed = false;
        Ok(segment)
    }

    /// Whether to start preparing the next segment, given that the active one is used up to
    /// `offset`.
    pub(super) fn should_preallocate(&self, offset: u64) -> bool {
        /// Preparation starts once `1 / USED_DIVISOR` of the active segment is used.
        const USED_DIVISOR: u64 = 4;
        !self.preallocation_failed
            && offset >= self.active.bytes / USED_DIVISOR
            && !self.segments.read().contains_key(&(self.active.number + 1))
    }

    /// Performs one step of preparing the next segment. A failure here affects no acknowledged
    /// data, and is fatal only if it recurs when the segment is needed. `batch_bytes` is the size of
    /// the latest write.
    pub(super) fn prepare_step(&mut self, batch_bytes: u64) {
        if let Err(error) = self.try_prepare_step(batch_bytes) {
            tracing::warn!(%error, "failed to preallocate the next log segment");
            self.preallocation = None;
            self.preallocation_failed = true;
        }
    }

    fn try_prepare_step(&mut self, batch_bytes: u64) -> Result<(), LogError> {
        let mut preallocation = match self.preallocation.take() {
            Some(preallocation) => preallocation,
            None => self.start_preallocation()?,
        };
        if batch_bytes >= self.options.large_batch_bytes {
            preallocation.try_allocate(self.options.segment_bytes);
        }
        if preallocation.bytes() < self.options.segment_bytes {
            preallocation.step(self.options.segment_bytes)?;
        }
        if preallocation.bytes() < self.options.segment_bytes {
            self.preallocation = Some(preallocation);
        } else {
            self.finish(preallocation)?;
        }
        Ok(())
    }

    /// Reclaims the segments before `first_needed`, oldest first. A synced batch must already
    /// record that they are unneeded, so that recovery can detect the loss of a needed segment.
    pub(super) fn reclaim(&mut self, first_needed: u64) -> Result<(), LogError> {
        let free: Vec<u64> =
            self.segments.read().range(..first_needed).map(|(number, _)| *number).collect();
        for number in free {
            let segment = self.segments.write().remove(&number);
            // Readahead leaves large folios in the page cache. After reuse, every commit would dirty a whole one.
            if let Some(segment) = segment {
                segment.file.evict_from_cache();
                self.spares.retire(number, segment.bytes)?;
            }
        }
        Ok(())
    }

    /// The free segments that are kept for reuse.
    pub(super) fn spares(&mut self) -> &mut Spares {
        &mut self.spares
    }

    /// Returns the oldest segment if it should be compacted: there are too many segments, and at
    /// least half of the log is dead, so that compaction frees more than it writes.
    pub(super) fn segment_to_compact(&self, live: &LiveRecords) -> Option<u64> {
        let segments = self.segments.read();
        let old: u64 = segments.range(..self.active.number).map(|(_, segment)| segment.bytes).sum();
        let too_many = segments.len() > self.options.segments_kept_target;
        let first = *segments.keys().next()?;
        (too_many && first < self.active.number && live.bytes() <= old / 2).then_some(first)
    }
}
