//! The group commit worker: takes all queued requests, writes once, syncs once, and then
//! acknowledges the requests in order.
//!
//! Each worker step performs one of these phases, so that a simulation can interleave other events.
//! Between commits the worker seals the log, prepares the next segment, moves live records out of
//! old segments, and reclaims free segments.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_types::planted::{Bug, is_planted};

use super::LogError;
use super::LogId;
use super::cache::Cache;
use super::compaction::{Moves, MovingEntry};
use super::format::{
    BATCH_HEADER_BYTES, BatchHeader, BatchKind, Link, SECTOR_BYTES, SEGMENT_HEADER_BYTES,
    padded_batch_bytes,
};
use super::live_records::LiveRecords;
use super::node::{Counts, Shared};
use super::queue::{Action, Item, QueueStatus};
use super::record::Record;
use super::scan::LogEnd;
use super::segment_allocator::SegmentAllocator;
use crate::disk::{DirLock, Disk, NextStep, PAGE_BYTES, Worker};

/// How long the planted bug `AcknowledgeBeforeWrite` delays a write.
const PLANTED_WRITE_DELAY: Duration = Duration::from_millis(100);

/// The phase that the next step performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Gather,
    Sync,
    Acknowledge,
}

/// An element of the batch being written.
pub(super) enum BatchElement {
    /// A queued request.
    Item(Item),
    /// A group's vote, committed position or purge, moved out of an old segment.
    MovedSingle { group: u64, record: Record },
    /// An entry moved out of an old segment.
    MovedEntry(MovingEntry),
}

/// The commit worker.
pub(super) struct Committer {
    shared: Arc<Shared>,
    disk: Arc<dyn Disk>,
    allocator: SegmentAllocator,
    live: LiveRecords,
    moves: Moves,
    cache: Cache,
    phase: Phase,
    /// The chain link to the last batch.
    link: Link,
    /// The oldest segment still needed, as recorded in the last batch.
    first_needed: u64,
    /// Offset of the next batch in the active segment.
    offset: u64,
    taken: VecDeque<Item>,
    /// The encoded batch.
    buffer: Vec<u8>,
    /// The batch's elements with their offsets: relative to the batch until it is written, then
    /// relative to the segment.
    written: Vec<(u32, BatchElement)>,
    /// Whether the last batch has no seal on disk yet.
    unsealed: bool,
    /// Whether the lazy delay has elapsed since the last work.
    has_waited: bool,
    stopped: bool,
    /// For the planted bug: when the prematurely acknowledged requests started waiting.
    early_since: Option<Duration>,
    /// Keeps the directory locked until the worker is dropped.
    _lock: Box<dyn DirLock>,
}

impl Committer {
    pub(super) fn new(
        shared: Arc<Shared>,
        disk: Arc<dyn Disk>,
        lock: Box<dyn DirLock>,
        allocator: SegmentAllocator,
        live: LiveRecords,
    ) -> Self {
        Self {
            cache: Cache::new(shared.options.cache_bytes_max),
            shared,
            disk,
            allocator,
            live,
            moves: Moves::default(),
            phase: Phase::Gather,
            link: Link::default(),
            first_needed: 0,
            offset: 0,
            taken: VecDeque::new(),
            buffer: Vec::new(),
            written: Vec::new(),
            unsealed: false,
            has_waited: false,
            stopped: false,
            early_since: None,
            _lock: lock,
        }
    }

    /// Resumes the log after `end`: makes all recovered data durable, and overwrites the start of
    /// any torn tail.
    pub(super) fn resume(&mut self, end: &LogEnd) -> Result<(), LogError> {
        (self.link, self.offset) = (end.link, end.offset);
        let found = &self.shared.counts.recovered_sequence;
        found.store(self.link.sequence, Ordering::Relaxed);
        // The last batch may have been only in the page cache.
        self.sync()?;
        self.start_batch();
        Record::Opened { sequence: self.link.sequence + 1 }.encode(0, &[], &mut self.buffer);
        self.write_batch(1)?;
        self.sync()
    }

    fn try_step(&mut self) -> Result<NextStep, LogError> {
        match self.phase {
            Phase::Gather => self.gather(),
            Phase::Sync => {
                self.sync()?;
                self.phase = Phase::Acknowledge;
                Ok(NextStep::Again)
            }
            Phase::Acknowledge => {
                self.acknowledge();
                self.phase = Phase::Gather;
                self.maintain_segments()?;
                Ok(NextStep::Again)
            }
        }
    }

    /// Writes the next batch if one is due.
    fn gather(&mut self) -> Result<NextStep, LogError> {
        let status = self.shared.queue.take(&mut self.taken, self.unsealed);
        if let Some(left) = self.acknowledge_early(status.closing) {
            return Ok(NextStep::WaitTimeout(left));
        }
        self.has_waited &= !status.lazy_is_new;
        let lazy_is_due = status.has_lazy && (self.has_waited || status.closing);
        if !self.taken.is_empty() || !self.moves.is_empty() || lazy_is_due {
            self.has_waited = false;
            self.shared.queue.take_lazy(&mut self.taken);
            self.build_batch()?;
            return Ok(NextStep::Again);
        }
        self.idle(&status)
    }

    /// Planted bug: acknowledges all waiting requests before they are written. Returns how much
    /// longer to delay the write.
    fn acknowledge_early(&mut self, closing: bool) -> Option<Duration> {
        if !is_planted(Bug::AcknowledgeBeforeWrite) || self.taken.is_empty() {
            return None;
        }
        for done in self.taken.iter_mut().filter_map(|item| item.done.take()) {
            done(Ok(()));
        }
        let now = self.disk.elapsed();
        let left = (*self.early_since.get_or_insert(now) + PLANTED_WRITE_DELAY).saturating_sub(now);
        if closing || left.is_zero() {
            self.early_since = None;
            return None;
        }
        Some(left)
    }

    /// Does background work while no request is waiting.
    fn idle(&mut self, status: &QueueStatus) -> Result<NextStep, LogError> {
        // Delay the seal: another batch usually follows soon and proves the sync just as well.
        if self.unsealed && (status.closing || self.has_waited) {
            self.write_seal()?;
            self.sync()?;
            self.unsealed = false;
            // The queue must learn that the timer has ended.
            return Ok(NextStep::Again);
        }
        if status.closing {
            self.stopped = true;
            return Ok(NextStep::Stop);
        }
        if self.allocator.should_preallocate(self.offset) {
            self.allocator.prepare_step(self.buffer.len() as u64);
            return Ok(NextStep::Again);
        }
        if self.shared.is_compact.load(Ordering::Relaxed) && self.shrink()? {
            return Ok(NextStep::Again);
        }
        if !status.has_lazy && !self.unsealed {
            let spares = self.allocator.spares();
            spares.remove_expired()?;
            return Ok(spares.time_until_expiry().map_or(NextStep::Wait, NextStep::WaitTimeout));
        }
        // The bell rings only for new work, so a step that finds none means the delay has elapsed.
        self.has_waited = true;
        Ok(NextStep::WaitTimeout(self.shared.options.lazy_delay))
    }

    /// Frees space that would otherwise wait for further requests. Returns whether there was any work.
    fn shrink(&mut self) -> Result<bool, LogError> {
        // A restart leaves segments that no batch has reclaimed yet.
        self.maintain_segments()?;
        if !self.moves.is_empty() {
            return Ok(true);
        }
        if self.allocator.first_needed(&self.live) <= self.first_needed {
            return self.allocator.spares().remove_surplus();
        }
        // A batch must record that the old segments are free. It needs no records.
        self.start_batch();
        self.write_batch(0)?;
        self.phase = Phase::Sync;
        Ok(true)
    }

    /// Builds a batch from the pending moves and as many requests as fit, and writes it.
    fn build_batch(&mut self) -> Result<(), LogError> {
        self.start_batch();
        let mut records =
            self.moves.encode(&self.live, &self.shared, &mut self.buffer, &mut self.written)?;
        let bytes_max = self.shared.options.batch_bytes_max;
        while let Some(item) = self.taken.front() {
            if !self.written.is_empty() && self.buffer.len() as u64 + item.bytes() > bytes_max {
                break;
            }
            let item = self.taken.pop_front().expect("the queue is not empty");
            let record_offset = self.buffer.len() as u32;
            records += encode(&item, &mut self.buffer);
            self.written.push((record_offset, BatchElement::Item(item)));
        }
        self.phase = Phase::Acknowledge;
        // A batch of only barriers needs no write or sync: everything before it is synced.
        if records > 0 {
            self.write_batch(records)?;
            self.phase = Phase::Sync;
        }
        Ok(())
    }

    fn start_batch(&mut self) {
        self.written.clear();
        self.buffer.clear();
        // One large entry must not keep its memory.
        self.buffer.shrink_to(2 * self.shared.options.batch_bytes_max as usize);
        self.buffer.resize(BATCH_HEADER_BYTES, 0);
    }

    /// Writes the buffered records as a batch, in the next segment if necessary, and converts their
    /// offsets to segment offsets.
    fn write_batch(&mut self, records: u32) -> Result<(), LogError> {
        let body_bytes = self.buffer.len() - BATCH_HEADER_BYTES;
        let bytes = padded_batch_bytes(body_bytes as u64);
        // Leave space for a seal after the batch.
        if self.offset + bytes + SECTOR_BYTES > self.allocator.active().bytes {
            self.allocator.advance(bytes + SECTOR_BYTES)?;
            self.offset = SEGMENT_HEADER_BYTES;
        }
        let mut header = self.header(BatchKind::Batch);
        header.records = records;
        header.body_bytes = body_bytes as u32;
        header.body_checksum = crc32fast::hash(&self.buffer[BATCH_HEADER_BYTES..]);
        header.encode(&mut self.buffer);
        self.buffer.resize(bytes as usize, 0);
        self.write_buffer()?;
        for (record_offset, _) in &mut self.written {
            *record_offset += self.offset as u32;
        }
        self.link = header.link(self.offset);
        self.first_needed = header.first_segment;
        self.offset += bytes;
        self.unsealed = true;
        Counts::add(&self.shared.counts.batches, 1);
        Counts::add(&self.shared.counts.records, u64::from(records));
        Ok(())
    }

    /// Writes a seal at the offset of the next batch, as proof that the last batch was synced.
    fn write_seal(&mut self) -> Result<(), LogError> {
        self.start_batch();
        let mut header = self.header(BatchKind::Seal);
        header.encode(&mut self.buffer);
        self.buffer.resize(SECTOR_BYTES as usize, 0);
        self.write_buffer()
    }

    fn header(&self, kind: BatchKind) -> BatchHeader {
        let first_needed = self.allocator.first_needed(&self.live);
        BatchHeader::after(&self.link, kind, self.allocator.active().number, first_needed)
    }

    fn write_buffer(&mut self) -> Result<(), LogError> {
        let active = self.allocator.active();
        assert!(self.offset + self.buffer.len() as u64 <= active.bytes, "a batch must fit");
        let bytes = self.buffer.len() as u64;
        // If the last page were only partly written and not cached, the kernel would read it from the disk first.
        let end = (self.offset + bytes).next_multiple_of(PAGE_BYTES).min(active.bytes);
        self.buffer.resize((end - self.offset) as usize, 0);
        let written = active.file.write_at(&self.buffer, self.offset);
        written.map_err(LogError::disk("write to the log"))?;
        Counts::add(&self.shared.counts.bytes_written, bytes);
        metrics::counter!("quorate_log_bytes_total").increment(bytes);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), LogError> {
        let before = self.disk.elapsed();
        let synced = self.allocator.active().file.sync_data();
        synced.map_err(LogError::disk("sync the log"))?;
        let latency = self.disk.elapsed().saturating_sub(before);
        let reached = &self.shared.counts.synced_sequence;
        reached.store(self.link.sequence, Ordering::Relaxed);
        Counts::add(&self.shared.counts.syncs, 1);
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.shared.counts.last_sync_micros.store(micros, Ordering::Relaxed);
        metrics::histogram!("quorate_log_fsync_seconds").record(latency.as_secs_f64());
        Ok(())
    }

    /// Called once the batch is synced: records the entries' disk locations and notifies the
    /// waiters.
    fn acknowledge(&mut self) {
        let segment = self.link.segment;
        let mut waiters = Vec::new();
        let mut bytes = 0;
        for (record_offset, written) in std::mem::take(&mut self.written) {
            match written {
                BatchElement::MovedSingle { group, record } => {
                    self.live.put_single(group, record, segment);
                    Counts::add(&self.shared.counts.moved_records, 1);
                }
                BatchElement::MovedEntry(moving) => {
                    moving.complete(segment, record_offset, &mut self.live);
                    Counts::add(&self.shared.counts.moved_records, 1);
                }
                BatchElement::Item(item) => {
                    bytes += item.bytes();
                    self.mark_synced(segment, record_offset, &item);
                    waiters.extend(item.done);
                }
            }
        }
        self.shared.queue.release(bytes);
        for done in waiters {
            done(Ok(()));
        }
        self.cache.shrink();
        self.shared.counts.cached_bytes.store(self.cache.bytes(), Ordering::Relaxed);
    }

    /// Updates slots and live-record counts for a synced request.
    fn mark_synced(&mut self, segment: u64, record_offset: u32, item: &Item) {
        let group = item.group.id;
        match &item.action {
            Action::Append { entries, first_ticket } => {
                let mut state = item.group.lock();
                let mut offset = record_offset;
                for (entry, ticket) in entries.iter().zip(*first_ticket..) {
                    let bytes = Item::entry_bytes(entry);
                    match state.slot_mut(entry.index).filter(|slot| slot.ticket == ticket) {
                        Some(slot) => {
                            (slot.segment, slot.offset) = (segment, offset);
                            self.live.add_entry(segment, bytes);
                        }
                        None => self.live.add_cancelled_entry(group, segment, bytes),
                    }
                    offset += bytes as u32;
                }
                self.cache.add(&item.group, entries);
            }
            Action::Vote(vote) => self.live.put_single(group, Record::Vote(*vote), segment),
            Action::Committed(id) => self.live.put_single(group, Record::Committed(*id), segment),
            Action::Purge { id, released } => {
                self.live.put_single(group, Record::Purge(*id), segment);
                self.live.release(group, released);
            }
            Action::Truncate { released, .. } => self.live.release(group, released),
            Action::Remove { released } => {
                self.live.release(group, released);
                self.live.remove_singles(group);
            }
            Action::Barrier => {}
        }
    }

    /// Performs segment maintenance between two batches.
    fn maintain_segments(&mut self) -> Result<(), LogError> {
        self.allocator.reclaim(self.first_needed)?;
        self.allocator.spares().remove_expired()?;
        if self.shared.is_compact.load(Ordering::Relaxed) {
            self.allocator.spares().remove_surplus()?;
        }
        if self.moves.is_empty()
            && let Some(oldest) = self.allocator.segment_to_compact(&self.live)
        {
            self.moves.plan(oldest, &self.live, &self.shared);
        }
        if self.allocator.should_preallocate(self.offset) {
            self.allocator.prepare_step(self.buffer.len() as u64);
        }
        metrics::gauge!("quorate_log_segments").set(self.allocator.count() as f64);
        metrics::gauge!("quorate_log_queue_bytes").set(self.shared.queue.bytes() as f64);
        Ok(())
    }

    /// Stops the log: nothing more is written, and all pending and future requests fail with
    /// `error`.
    fn fail(&mut self, error: LogError) {
        self.stopped = true;
        let error = Arc::new(error);
        let queued = self.shared.queue.fail(Arc::clone(&error));
        self.shared.failure.send_replace(Some(Arc::clone(&error)));
        let written =
            std::mem::take(&mut self.written).into_iter().filter_map(
                |(_, written)| match written {
                    BatchElement::Item(item) => Some(item),
                    BatchElement::MovedSingle { .. } | BatchElement::MovedEntry(_) => None,
                },
            );
        let taken = std::mem::take(&mut self.taken);
        for done in written.chain(taken).chain(queued).filter_map(|item| item.done) {
            done(Err(Arc::clone(&error)));
        }
    }
}

impl Worker for Committer {
    fn step(&mut self) -> NextStep {
        if self.stopped {
            return NextStep::Stop;
        }
        let next = self.try_step();
        let spare_bytes = self.allocator.spare_bytes();
        self.shared.counts.spare_bytes.store(spare_bytes, Ordering::Relaxed);
        next.unwrap_or_else(|error| {
            self.fail(error);
            NextStep::Stop
        })
    }
}

impl Drop for Committer {
    fn drop(&mut self) {
        // If the worker is dropped while running, its waiters must still get a result.
        if !self.stopped {
            self.fail(LogError::Closed);
        }
    }
}

/// Appends a request's records to `buffer` and returns their count.
fn encode(item: &Item, buffer: &mut Vec<u8>) -> u32 {
    let group = item.group.id;
    let record = match &item.action {
        Action::Append { entries, .. } => {
            for entry in entries {
                let id = LogId { term: entry.term, index: entry.index };
                Record::Entry(id).encode(group, &entry.payload, buffer);
            }
            return entries.len() as u32;
        }
        Action::Barrier => return 0,
        Action::Vote(vote) => Record::Vote(*vote),
        Action::Committed(id) => Record::Committed(*id),
        Action::Truncate { keep, .. } => Record::Truncate(*keep),
        Action::Purge { id, .. } => Record::Purge(*id),
        Action::Remove { .. } => Record::RemoveGroup,
    };
    record.encode(group, &[], buffer);
    1
}
