//! The public handle of a node's write-ahead log (WAL): opening, group access, statistics and closing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_types::memory::{Budget, BudgetUsage};
use tokio::sync::watch;
use tracing_mutex::parkinglot::RwLock;

use super::commit::Committer;
use super::group::{Group, GroupLog, GroupState, Slot};
use super::live_records::LiveRecords;
use super::queue::{LogProgress, Queue};
use super::recover::Replay;
use super::scan::{LogEnd, Position, walk};
use super::segment::{LogDir, Segment, Segments};
use super::segment_allocator::SegmentAllocator;
use super::{Done, LogError, LogIdentity, LogOptions};
use crate::disk::{DirLock, Disk, Notifier, OpenMode, Space, WorkerHandle};

/// A handle to a node's open WAL. Clones share the same log, which closes when the last handle, including
/// group handles, is dropped.
#[derive(Clone, Debug)]
pub struct NodeLog {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<Shared>,
    worker: WorkerHandle,
    dir: LogDir,
}

impl std::fmt::Debug for Inner {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("NodeLog")
            .field("stats", &self.shared.counts)
            .finish_non_exhaustive()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.queue.close();
    }
}

/// State shared between the log's handles and its commit worker.
pub(super) struct Shared {
    pub(super) options: LogOptions,
    pub(super) queue: Queue,
    pub(super) groups: RwLock<BTreeMap<u64, Arc<Group>>>,
    pub(super) segments: Segments,
    pub(super) failure: watch::Sender<Option<Arc<LogError>>>,
    pub(super) counts: Counts,
    /// See [`NodeLog::keep_compact`].
    pub(super) is_compact: AtomicBool,
}

/// The counters behind [`LogStats`].
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) bytes_written: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) last_sync_micros: AtomicU64,
    pub(super) batches: AtomicU64,
    pub(super) records: AtomicU64,
    pub(super) moved_records: AtomicU64,
    pub(super) recovered_sequence: AtomicU64,
    pub(super) synced_sequence: AtomicU64,
    pub(super) spare_bytes: AtomicU64,
    pub(super) cached_bytes: AtomicU64,
}

impl Counts {
    pub(super) fn add(counter: &AtomicU64, count: u64) {
        counter.fetch_add(count, Ordering::Relaxed);
    }
}

/// Log statistics. Counters start at zero when the log is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Bytes of batches and seals, including padding. Excludes the zeros that preallocate future segments.
    pub bytes_written: u64,
    /// Number of syncs of batches.
    pub syncs: u64,
    /// Number of batches written.
    pub batches: u64,
    /// Number of records in those batches.
    pub records: u64,
    /// How many of those records relocated live data from old segments.
    pub moved_records: u64,
    /// Current number of segments.
    pub segments: u64,
    /// Number of bytes that are not synced yet.
    pub queued_bytes: u64,
    /// Sequence number of the last batch found when the log was opened, or 0 if there was none. Batches are
    /// numbered over the log's whole lifetime.
    pub recovered_sequence: u64,
    /// Sequence number of the last synced batch. Reopening the log finds at least this batch, unless the
    /// directory is an older copy or the disk lost synced data.
    pub synced_sequence: u64,
}

impl NodeLog {
    /// Opens the log in `dir`, creating it if there is none.
    ///
    /// All previously acknowledged writes are recovered. Fails without changing anything if the log is in
    /// use, has another identity or an unknown version, or is corrupt before its last acknowledged batch.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        identity: LogIdentity,
        options: LogOptions,
    ) -> Result<Self, LogError> {
        let options = options.clamped();
        disk.create_dir_all(dir).map_err(LogError::disk("create the log directory"))?;
        let lock = lock(disk.as_ref(), dir)?;
        let dir = LogDir { disk: Arc::clone(&disk), path: dir.to_owned() };
        let recovered = Recovered::read(&dir, &identity, &options)?;
        let segments = Segments::default();
        *segments.write() = recovered.segments;
        let allocator = SegmentAllocator::new(
            dir.clone(),
            identity,
            options.clone(),
            Arc::clone(&segments),
            recovered.active,
            recovered.spares,
        );
        let groups =
            recovered.groups.into_iter().map(|(id, state)| (id, Arc::new(Group::new(id, state))));
        let notifier = Notifier::new();
        let shared = Arc::new(Shared {
            queue: Queue::new(notifier.clone(), options.queue_bytes_max),
            groups: RwLock::new(groups.collect()),
            segments,
            failure: watch::Sender::new(None),
            counts: Counts::default(),
            is_compact: AtomicBool::new(false),
            options,
        });
        let mut committer =
            Committer::new(Arc::clone(&shared), Arc::clone(&disk), lock, allocator, recovered.live);
        committer.resume(&recovered.end)?;
        let worker = disk
            .spawn("log-commit", notifier, Box::new(committer))
            .map_err(LogError::disk("start the commit worker"))?;
        Ok(Self { inner: Arc::new(Inner { shared, worker, dir }) })
    }

    /// The log of one group, which is empty if nothing was ever written to it.
    pub fn group(&self, group: u64) -> GroupLog {
        let existing = self.inner.shared.groups.read().get(&group).cloned();
        let group = existing.unwrap_or_else(|| {
            let mut groups = self.inner.shared.groups.write();
            let new = || Arc::new(Group::new(group, GroupState::default()));
            Arc::clone(groups.entry(group).or_insert_with(new))
        });
        GroupLog::new(self.clone(), group)
    }

    /// The IDs of all non-empty groups, in ascending order.
    pub fn groups(&self) -> Vec<u64> {
        let groups = self.inner.shared.groups.read();
        groups.values().filter(|group| !group.lock().is_empty()).map(|group| group.id).collect()
    }

    /// Removes all data of a group. Existing handles then see an empty log.
    pub fn remove_group(&self, group: u64, done: Done) {
        self.group(group).remove(done);
    }

    /// Waits until the queue is within [`LogOptions::queue_bytes_max`].
    ///
    /// Appends are never rejected because the queue is full, since the Raft core would treat that as a disk
    /// failure. Writers apply backpressure by waiting here first.
    pub async fn ready(&self) {
        self.inner.shared.queue.ready().await;
    }

    /// Whether the queue is within [`LogOptions::queue_bytes_max`].
    pub fn is_ready(&self) -> bool {
        self.inner.shared.queue.has_capacity()
    }

    /// Samples the commit worker's progress. Never waits for the disk.
    pub fn progress(&self) -> LogProgress {
        self.inner.shared.queue.progress()
    }

    /// How long the latest completed sync took.
    pub fn last_sync_time(&self) -> Duration {
        Duration::from_micros(self.inner.shared.counts.last_sync_micros.load(Ordering::Relaxed))
    }

    /// The log's current statistics.
    pub fn stats(&self) -> LogStats {
        let shared = &self.inner.shared;
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        LogStats {
            bytes_written: get(&shared.counts.bytes_written),
            syncs: get(&shared.counts.syncs),
            batches: get(&shared.counts.batches),
            records: get(&shared.counts.records),
            moved_records: get(&shared.counts.moved_records),
            segments: shared.segments.read().len() as u64,
            queued_bytes: shared.queue.bytes(),
            recovered_sequence: get(&shared.counts.recovered_sequence),
            synced_sequence: get(&shared.counts.synced_sequence),
        }
    }

    /// The use of the cache and the queue.
    pub fn memory_usage(&self) -> [BudgetUsage; 2] {
        let (shared, options) = (&self.inner.shared, self.options());
        let usage = |budget, used: u64, max: u64| BudgetUsage {
            budget,
            used_bytes: used as usize,
            max_bytes: max as usize,
        };
        let cached_bytes = shared.counts.cached_bytes.load(Ordering::Relaxed);
        [
            usage(Budget::LogCache, cached_bytes, options.cache_bytes_max),
            usage(Budget::LogQueue, shared.queue.bytes(), options.queue_bytes_max),
        ]
    }

    /// The memory that the positions of all entries take. Only a purge frees it. Visits every group.
    pub fn index_bytes(&self) -> usize {
        let groups = self.inner.shared.groups.read();
        groups.values().map(|group| group.lock().slots.len() * size_of::<Slot>()).sum()
    }

    /// The size of the log's files in bytes, including those that are kept for reuse.
    pub fn size_bytes(&self) -> u64 {
        let shared = &self.inner.shared;
        let segments: u64 = shared.segments.read().values().map(|segment| segment.bytes).sum();
        segments + shared.counts.spare_bytes.load(Ordering::Relaxed)
    }

    /// The space of the log's file system, if it is known.
    pub fn space(&self) -> Option<Space> {
        self.inner.dir.disk.space(&self.inner.dir.path)
    }

    /// Sets whether the log deletes free segments at once, instead of keeping them for reuse. Its users should
    /// then also purge early.
    pub fn keep_compact(&self, is_compact: bool) {
        let shared = &self.inner.shared;
        if !shared.is_compact.swap(is_compact, Ordering::Relaxed) && is_compact {
            shared.queue.wake();
        }
    }

    /// See [`NodeLog::keep_compact`].
    pub fn is_compact(&self) -> bool {
        self.inner.shared.is_compact.load(Ordering::Relaxed)
    }

    /// The failure that stopped the log from accepting writes, if any. Reads still work.
    pub fn failed(&self) -> Option<Arc<LogError>> {
        self.inner.shared.failure.borrow().clone()
    }

    /// Subscribes to be notified when the log fails.
    pub fn on_failure(&self) -> watch::Receiver<Option<Arc<LogError>>> {
        self.inner.shared.failure.subscribe()
    }

    /// Stops accepting writes, writes those already queued, and waits until the directory is unlocked.
    pub async fn close(&self) {
        self.inner.shared.queue.close();
        self.inner.worker.ended().await;
    }

    /// The options that the log was opened with.
    pub fn options(&self) -> &LogOptions {
        &self.inner.shared.options
    }

    pub(super) fn queue(&self) -> &Queue {
        &self.inner.shared.queue
    }

    pub(super) fn read_segment(
        &self,
        number: u64,
        offset: u64,
        len: u64,
    ) -> Result<Vec<u8>, LogError> {
        read_segment(&self.inner.shared.segments, number, offset, len)
    }
}

/// Reads a byte range from an open segment.
pub(super) fn read_segment(
    segments: &Segments,
    number: u64,
    offset: u64,
    len: u64,
) -> Result<Vec<u8>, LogError> {
    let segment = segments.read().get(&number).cloned();
    let detail = "the segment no longer exists";
    let segment = segment.ok_or(LogError::Corrupt { segment: number, offset, detail })?;
    let mut bytes = vec![0; len as usize];
    segment.file.read_at(&mut bytes, offset).map_err(LogError::disk("read a segment"))?;
    Ok(bytes)
}

fn lock(disk: &dyn Disk, dir: &Path) -> Result<Box<dyn DirLock>, LogError> {
    disk.lock_dir(dir).map_err(|error| match error.kind() {
        std::io::ErrorKind::WouldBlock => LogError::InUse,
        _ => LogError::Disk { action: "lock the log directory", source: error },
    })
}

/// The state recovered from a log directory.
struct Recovered {
    segments: BTreeMap<u64, Segment>,
    active: Segment,
    spares: Vec<u64>,
    groups: BTreeMap<u64, GroupState>,
    live: LiveRecords,
    end: LogEnd,
}

impl Recovered {
    fn read(dir: &LogDir, identity: &LogIdentity, options: &LogOptions) -> Result<Self, LogError> {
        let listing = dir.list().map_err(LogError::disk("list the log directory"))?;
        let mut segments = open_segments(dir, &listing.segments, identity)?;
        if segments.is_empty() {
            segments.push(SegmentAllocator::create_first_segment(dir, identity, options)?);
        }
        let (mut replay, mut end) = (Replay::default(), LogEnd::default());
        walk(&segments, &mut replay, &mut end)?;
        let offset = u32::try_from(end.offset).expect("segments are at most 1 GiB");
        let (groups, live) = replay.finish(Position { segment: end.segment, offset })?;
        let segments: BTreeMap<_, _> =
            segments.into_iter().map(|segment| (segment.number, segment)).collect();
        let active = segments[&end.segment].clone();
        let spares = trim_spares(dir, listing.spares, options)?;
        Ok(Self { segments, active, spares, groups, live, end })
    }
}

fn open_segments(
    dir: &LogDir,
    numbers: &[u64],
    identity: &LogIdentity,
) -> Result<Vec<Segment>, LogError> {
    let mut segments: Vec<Segment> = Vec::new();
    for number in numbers {
        if let Some(last) = segments.last().filter(|last| last.number + 1 != *number) {
            let (segment, detail) = (last.number + 1, "the file is missing");
            return Err(LogError::Corrupt { segment, offset: 0, detail });
        }
        segments.push(dir.open(*number, OpenMode::Existing, Some(identity))?.0);
    }
    Ok(segments)
}

/// Deletes spare segments beyond `spare_segments_kept` and returns the remaining ones.
fn trim_spares(
    dir: &LogDir,
    mut spares: Vec<u64>,
    options: &LogOptions,
) -> Result<Vec<u64>, LogError> {
    for spare in spares.drain(options.spare_segments_kept.min(spares.len())..) {
        dir.remove_spare(spare)?;
    }
    Ok(spares)
}
