//! The top level of the engine: its files, background workers and shutdown.

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use quorate_types::memory::{Budget, BudgetUsage};
use quorate_types::query::Index;
use redb::ReadableTableMetadata;
use tokio::sync::{Notify, watch};
use tracing_mutex::parkinglot::{Mutex, RwLock};

use super::delta::Compactor;
use super::error::EngineError;
use super::file::{self, EngineFile};
use super::flush::Flusher;
use super::flush_timer::Ticker;
use super::free_space::FreeSpace;
use super::range::Range;
use super::record::RangeMeta;
use super::table::RangeTable;
use super::view::MetaKind;
use super::{EngineOptions, gc, spill};
use crate::disk::{Disk, Notifier, Space, WorkerHandle, run_blocking, run_in_background};

/// The shutdown mode of the workers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StopMode {
    Running = 0,
    /// Stop once all frozen data is flushed.
    WhenFlushed = 1,
    Now = 2,
}

/// State shared by all parts of an engine.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) options: EngineOptions,
    pub(super) space: FreeSpace,
    /// Number of the current tick, see [`Ticker`].
    pub(super) tick: AtomicU64,
    /// Whether the ticker is ticking (or about to).
    pub(super) ticking: AtomicBool,
    /// Whether the ticker has been woken since memory became scarce.
    pub(super) pressure_signalled: AtomicBool,
    /// The desired indexes; `None` until the caller has set them.
    pub(super) indexes: Mutex<Option<Vec<Index>>>,
    /// See [`Engine::upgrade_format`].
    pub(super) format_upgrade_allowed: AtomicBool,
    /// Notified whenever memory is freed.
    pub(super) memory_freed: Notify,
    memory_bytes: AtomicUsize,
    pub(super) lookups: AtomicU64,
    flushes: AtomicU64,
    flushed_rows: AtomicU64,
    flushed_bytes: AtomicU64,
    stop: AtomicU8,
    closed: AtomicBool,
    failed: watch::Sender<Option<Arc<EngineError>>>,
}

impl SharedState {
    fn new(options: EngineOptions, space: FreeSpace) -> Self {
        Self {
            options,
            space,
            tick: AtomicU64::new(1),
            ticking: AtomicBool::new(false),
            pressure_signalled: AtomicBool::new(false),
            indexes: Mutex::default(),
            format_upgrade_allowed: AtomicBool::new(false),
            memory_freed: Notify::new(),
            memory_bytes: AtomicUsize::new(0),
            flushes: AtomicU64::new(0),
            flushed_rows: AtomicU64::new(0),
            lookups: AtomicU64::new(0),
            flushed_bytes: AtomicU64::new(0),
            stop: AtomicU8::new(StopMode::Running as u8),
            closed: AtomicBool::new(false),
            failed: watch::Sender::new(None),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Whether half of the memory budget is used, so that flushes should start. The other half
    /// absorbs writes until they finish.
    pub(super) fn has_memory_pressure(&self) -> bool {
        self.is_scarce(self.memory_bytes())
    }

    /// Whether there is memory pressure with `bytes` in use.
    pub(super) fn is_scarce(&self, bytes: usize) -> bool {
        bytes >= self.options.memory_bytes_max / 2
    }

    fn grow(&self, before: usize, after: usize) {
        if after >= before {
            self.memory_bytes.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.memory_bytes.fetch_sub(before - after, Ordering::Relaxed);
        }
    }

    /// Records that memory was freed.
    pub(super) fn free(&self, bytes: usize) {
        self.grow(bytes, 0);
        if !self.has_memory_pressure() {
            self.pressure_signalled.store(false, Ordering::Relaxed);
        }
        self.update_memory_gauge();
        self.memory_freed.notify_waiters();
    }

    /// Updates the memory gauge. Writes are too frequent to update it each time.
    pub(super) fn update_memory_gauge(&self) {
        metrics::gauge!("quorate_engine_memory_bytes").set(self.memory_bytes() as f64);
    }

    pub(super) fn flushed(&self, freed: usize, rows: usize) {
        self.free(freed);
        self.flushes.fetch_add(1, Ordering::Relaxed);
        self.flushed_rows.fetch_add(rows as u64, Ordering::Relaxed);
        self.flushed_bytes.fetch_add(freed as u64, Ordering::Relaxed);
        metrics::counter!("quorate_engine_flushes_total").increment(1);
        metrics::counter!("quorate_engine_flushed_rows_total").increment(rows as u64);
    }

    pub(super) fn flushed_bytes(&self) -> u64 {
        self.flushed_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn stop(&self) -> StopMode {
        match self.stop.load(Ordering::Acquire) {
            0 => StopMode::Running,
            1 => StopMode::WhenFlushed,
            _ => StopMode::Now,
        }
    }

    /// Whether the files are closed.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Relaxed)
    }

    pub(super) fn failed(&self) -> Option<Arc<EngineError>> {
        self.failed.borrow().clone()
    }

    pub(super) fn on_failure(&self) -> watch::Receiver<Option<Arc<EngineError>>> {
        self.failed.subscribe()
    }

    /// Returns the engine's fatal error, if there is one.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        self.failed().map_or(Ok(()), |error| Err(EngineError::clone(&error)))
    }

    /// Marks the engine as failed, which stops all writes to its files. Only the first error is
    /// kept.
    pub(super) fn fail(&self, error: EngineError) {
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert_with(|| Arc::new(error));
            first
        });
    }
}

/// The state behind [`Engine`] and [`RangeTable`] handles.
pub(super) struct Inner {
    pub(super) common: Arc<SharedState>,
    pub(super) files: Vec<Arc<EngineFile>>,
    /// Ranges that are not in the file their ID maps to, because they inherited another range's
    /// keys and therefore its file.
    inherited: RwLock<HashMap<u64, Arc<EngineFile>>>,
    ticker: Notifier,
    workers: Mutex<Vec<WorkerHandle>>,
    pub(super) disk: Arc<dyn Disk>,
}

impl Inner {
    /// See [`run_in_background`].
    pub(super) async fn run_in_background<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let result = run_in_background(&*self.disk, name, work).await;
        let result = result.map_err(EngineError::io("start a worker"))?;
        result.unwrap_or(Err(EngineError::Panicked))
    }

    /// The file that holds a range.
    pub(super) fn file_for(&self, range: u64) -> Arc<EngineFile> {
        let inherited = self.inherited.read().get(&range).cloned();
        inherited.unwrap_or_else(|| self.default_file_for(range).clone())
    }

    /// The default file of a range, used unless it inherits keys.
    fn default_file_for(&self, range: u64) -> &Arc<EngineFile> {
        let number = range % self.files.len() as u64;
        &self.files[number as usize]
    }

    /// Records that `range` is stored in `file`.
    pub(super) fn set_file(&self, range: u64, file: &Arc<EngineFile>) {
        if !Arc::ptr_eq(self.default_file_for(range), file) {
            self.inherited.write().insert(range, file.clone());
        }
    }

    /// The number of open ranges.
    pub(super) fn range_count(&self) -> usize {
        self.files.iter().map(|file| file.ranges().len()).sum()
    }

    /// Returns `result` unchanged, and marks the engine as failed if it is a fatal error.
    pub(super) fn fail_on_fatal<T>(
        &self,
        result: Result<T, EngineError>,
    ) -> Result<T, EngineError> {
        if let Err(error) = &result
            && error.is_fatal()
        {
            self.common.fail(error.clone());
        }
        result
    }

    /// Accounts for the memory used by an apply, and requests flushes if necessary.
    pub(super) fn account(&self, range: &Range, before: usize, after: usize) {
        let common = &self.common;
        common.grow(before, after);
        // Each range has a single writer, so there is no concurrent increment.
        let unfrozen = range.unfrozen_bytes.load(Ordering::Relaxed);
        let unfrozen = (unfrozen + after).saturating_sub(before);
        range.unfrozen_bytes.store(unfrozen, Ordering::Relaxed);
        if range.dirty_since_tick.load(Ordering::Relaxed) == 0 {
            let tick = common.tick.load(Ordering::Relaxed);
            range.dirty_since_tick.store(tick, Ordering::SeqCst);
            if !common.ticking.swap(true, Ordering::SeqCst) {
                self.ticker.notify();
            }
        }
        if unfrozen >= common.options.flush_threshold_bytes() {
            range.set_due();
        }
        // Wake the ticker once each time memory becomes scarce. It keeps checking while memory stays
        // scarce.
        if common.has_memory_pressure() && !common.pressure_signalled.swap(true, Ordering::Relaxed)
        {
            self.ticker.notify();
        }
    }

    fn stop(&self, mode: StopMode) {
        self.common.stop.fetch_max(mode as u8, Ordering::AcqRel);
        self.ticker.notify();
        self.files.iter().for_each(|file| file.notifier.notify());
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop(StopMode::Now);
    }
}

/// A handle to the node's engine. Clones share the same engine. The workers stop when
/// [`Engine::close`] is called, or when the last handle and range table are dropped.
#[derive(Clone)]
pub struct Engine {
    inner: Arc<Inner>,
}

impl fmt::Debug for Engine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Engine").field("files", &self.inner.files).finish()
    }
}

/// Engine statistics. Counters start when the engine is opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Memory used by unflushed data, in bytes.
    pub memory_bytes: usize,
    /// Number of reads of a single key, in memory or not.
    pub lookups: u64,
    /// Number of flushes.
    pub flushes: u64,
    /// Keys written by flushes.
    pub flushed_rows: u64,
    /// Bytes read from the files, which excludes hits in the engine's cache.
    pub read_bytes: u64,
    /// Bytes written to the files.
    pub written_bytes: u64,
    /// Number of file syncs.
    pub syncs: u64,
    /// Number of open ranges.
    pub ranges: usize,
    /// Number of delta runs that await compaction.
    pub delta_runs: usize,
}

/// Superseded versions in the engine's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredHistory {
    /// Number of history blocks.
    pub blocks: u64,
    /// Total size of the blocks and their keys, in bytes.
    pub bytes: u64,
}

impl Engine {
    pub(super) fn shared(&self) -> Arc<Inner> {
        self.inner.clone()
    }

    /// Opens the engine in `dir`, creating it if necessary. This is cheap even after a crash,
    /// because no recovery scan is needed.
    ///
    /// # Errors
    /// The directory is locked, incomplete, corrupt or of an unsupported version, or the disk
    /// fails.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: EngineOptions,
    ) -> Result<Self, EngineError> {
        disk.create_dir_all(dir).map_err(EngineError::io("create its directory"))?;
        let lock = disk.lock_dir(dir).map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => EngineError::InUse,
            _ => EngineError::io("lock its directory")(error),
        })?;
        let files = file::open_all(&disk, dir, &options, &Arc::from(lock))?;
        let inner = Inner {
            common: Arc::new(SharedState::new(
                options,
                FreeSpace::new(disk.clone(), dir.to_owned()),
            )),
            files,
            inherited: RwLock::default(),
            ticker: Notifier::new(),
            workers: Mutex::new(Vec::new()),
            disk: disk.clone(),
        };
        for file in &inner.files {
            if file.view().has_spill {
                let writer = file.writer()?;
                writer.commit(spill::drain(&writer, &inner.common)?, &[])?;
            }
            for (range, _) in file.view().ranges(MetaKind::Range)? {
                inner.set_file(range, file);
            }
        }
        let engine = Self { inner: Arc::new(inner) };
        engine.start(disk.as_ref()).map_err(EngineError::io("start its workers"))?;
        Ok(engine)
    }

    fn start(&self, disk: &dyn Disk) -> std::io::Result<()> {
        let Inner { common, files, ticker, workers, .. } = self.inner.as_ref();
        let mut handles = workers.lock();
        for (number, file) in files.iter().enumerate() {
            let flusher = Flusher {
                file: file.clone(),
                compactor: Compactor::default(),
                lacks_space: false,
                common: common.clone(),
            };
            let name = format!("engine-{number}");
            handles.push(disk.spawn(&name, file.notifier.clone(), Box::new(flusher))?);
        }
        let worker = Ticker::new(files.clone(), common.clone());
        handles.push(disk.spawn("engine-tick", ticker.clone(), Box::new(worker))?);
        Ok(())
    }

    /// Allows flushes to write delta runs until the engine is closed, and converts the files to aligned
    /// blocks in the background. Earlier releases reject such files, so call this only once a rollback is
    /// ruled out. Files of both formats can be used without this call.
    pub fn upgrade_format(&self) {
        let Inner { common, files, .. } = self.inner.as_ref();
        if !common.format_upgrade_allowed.swap(true, Ordering::Relaxed) {
            files.iter().for_each(|file| file.notifier.notify());
        }
    }

    /// The ranges on disk with their durable metadata, sorted by ID.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails.
    pub fn ranges(&self) -> Result<Vec<(u64, RangeMeta)>, EngineError> {
        let mut ranges = Vec::new();
        for file in &self.inner.files {
            ranges.extend(self.inner.fail_on_fatal(file.view().ranges(MetaKind::Range))?);
        }
        ranges.sort_by_key(|(id, _)| *id);
        Ok(ranges)
    }

    /// Whether the range exists on disk.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails.
    pub fn has_range(&self, range: u64) -> Result<bool, EngineError> {
        let view = self.inner.file_for(range).view();
        let found = self.inner.fail_on_fatal(view.range_meta(range, MetaKind::Range))?;
        Ok(found.is_some())
    }

    /// Opens a range, or returns another handle if it is already open. A new range is written to
    /// disk by its first [`RangeTable::freeze`].
    ///
    /// `interval` is the inclusive start key and the exclusive end key (empty: unbounded). The data
    /// of a conflicting dropped range is removed first, which can be slow.
    ///
    /// # Errors
    /// [`EngineError::IntervalDiffers`] or [`EngineError::Overlap`]; or the data is corrupt, or the
    /// disk fails.
    pub fn open_range(
        &self,
        range: u64,
        interval: (Bytes, Bytes),
    ) -> Result<RangeTable, EngineError> {
        self.inner.common.check()?;
        let file = &self.inner.file_for(range);
        let options = &self.inner.common.options;
        let conflicts = |id: u64, other: &(Bytes, Bytes)| id == range || overlap(&interval, other);
        // Check without the writer lock first, so that opening a range with no conflict does not
        // wait for a flush.
        let clear = || {
            Ok(gc::next_dropped(&file.view(), conflicts)?.is_some()
                && run_blocking(|| gc::drop_step(file, options, conflicts))?)
        };
        while file.has_dropping() && self.inner.fail_on_fatal(clear())? {}
        let opened = file.get_or_open_range(range, |ranges, view| {
            let meta = view.range_meta(range, MetaKind::Range)?;
            if meta.as_ref().is_some_and(|meta| meta.interval != interval) {
                return Err(EngineError::IntervalDiffers { range });
            }
            let overlaps_other = |other, keys: &_| other != range && overlap(&interval, keys);
            let has_keys = meta.as_ref().is_none_or(|meta| !meta.has_ended);
            let mut open = ranges.values().filter(|other| has_keys && !other.has_ended());
            let open = open.find(|other| overlaps_other(other.id, &other.interval));
            let mut found = open.map(|other| other.id);
            // Ranges on disk were checked for overlap when they were created.
            if meta.is_none() {
                // Iterate instead of collecting a list. A Raft group reserves a megabyte that it
                // hardly touches, and that memory becomes resident if a list has just occupied it.
                view.for_each_range(MetaKind::Range, |other, stored| {
                    if !stored.has_ended && overlaps_other(other, &stored.interval) {
                        found.get_or_insert(other);
                    }
                })?;
            }
            if let Some(other) = found {
                return Err(EngineError::Overlap { range, other });
            }
            Ok(Range::new(range, interval.clone(), meta.as_ref(), view))
        });
        let opened = self.inner.fail_on_fatal(opened)?;
        if opened.interval != interval {
            return Err(EngineError::IntervalDiffers { range });
        }
        Ok(RangeTable { range: opened, engine: self.inner.clone() })
    }

    /// Drops a range. The drop is durable when this returns, and the space is reclaimed in the
    /// background. Reads through existing handles fail with [`EngineError::Dropped`], and applies
    /// are ignored.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails.
    pub fn drop_range(&self, range: u64) -> Result<(), EngineError> {
        self.inner.common.check()?;
        let file = self.inner.file_for(range);
        if let Some(range) = self.inner.fail_on_fatal(gc::mark_dropped(&file, range))? {
            self.inner.common.free(range.replace(None, file.view()));
        }
        file.notifier.notify();
        Ok(())
    }

    /// Runs [`Engine::drop_range`] on a background worker, because it blocks on other writers and
    /// on a sync.
    ///
    /// # Errors
    /// As [`Engine::drop_range`].
    pub async fn drop_range_in_background(&self, range: u64) -> Result<(), EngineError> {
        let engine = self.clone();
        let dropped = move || engine.drop_range(range);
        self.inner.run_in_background("engine-drop", dropped).await
    }

    /// Flushes all frozen data, stops the workers, closes the files and unlocks the directory. Data
    /// that was applied but not frozen must be recovered from the log. Later reads fail with
    /// [`EngineError::Closed`].
    ///
    /// # Errors
    /// The engine had already failed, or the disk fails.
    pub async fn close(&self) -> Result<(), EngineError> {
        self.inner.stop(StopMode::WhenFlushed);
        let workers = self.inner.workers.lock().clone();
        for worker in workers {
            worker.ended().await;
        }
        self.inner.common.check()?;
        self.inner.common.closed.store(true, Ordering::Relaxed);
        self.inner.files.iter().try_for_each(|file| file.close())
    }

    /// Returns the engine's statistics.
    pub fn stats(&self) -> EngineStats {
        let Inner { common, files, .. } = self.inner.as_ref();
        let counts = || files.iter().map(|file| &file.pages.counts);
        EngineStats {
            memory_bytes: common.memory_bytes(),
            flushes: common.flushes.load(Ordering::Relaxed),
            lookups: common.lookups.load(Ordering::Relaxed),
            flushed_rows: common.flushed_rows.load(Ordering::Relaxed),
            read_bytes: counts().map(|counts| counts.bytes_read.load(Ordering::Relaxed)).sum(),
            written_bytes: counts()
                .map(|counts| counts.bytes_written.load(Ordering::Relaxed))
                .sum(),
            syncs: counts().map(|counts| counts.syncs.load(Ordering::Relaxed)).sum(),
            ranges: self.inner.range_count(),
            delta_runs: files.iter().map(|file| file.view().rows.runs().len()).sum(),
        }
    }

    /// Measures the superseded versions in the files as of their last flushes. This scans the
    /// tables, so use it for tests and inspection, not for metrics.
    ///
    /// # Errors
    /// The data is corrupt, or the disk fails.
    pub fn stored_history(&self) -> Result<StoredHistory, EngineError> {
        let mut stored = StoredHistory::default();
        for file in &self.inner.files {
            let view = file.view();
            stored.blocks += view.history.len()?;
            stored.bytes += view.history.stats()?.stored_bytes();
        }
        Ok(stored)
    }

    /// Memory used by applied but unflushed data, in bytes. Applying never blocks, so callers must
    /// stop writing above [`EngineOptions::memory_bytes_max`].
    pub fn backlog_bytes(&self) -> usize {
        self.inner.common.memory_bytes()
    }

    /// See [`EngineOptions::memory_bytes_max`].
    pub fn memory_bytes_max(&self) -> usize {
        self.inner.common.options.memory_bytes_max
    }

    /// The use of the memtables and the cache.
    pub fn memory_usage(&self) -> [BudgetUsage; 2] {
        let Inner { common, files, .. } = self.inner.as_ref();
        [
            BudgetUsage {
                budget: Budget::Memtables,
                used_bytes: common.memory_bytes(),
                max_bytes: common.options.memory_bytes_max,
            },
            BudgetUsage {
                budget: Budget::EngineCache,
                used_bytes: files.iter().map(|file| file.cache_bytes()).sum(),
                max_bytes: common.options.cache_bytes,
            },
        ]
    }

    /// Memory freed by flushes since the engine was opened, in bytes.
    pub fn flushed_bytes(&self) -> u64 {
        self.inner.common.flushed_bytes()
    }

    /// The space of the engine's file system, if it is known.
    pub fn space(&self) -> Option<Space> {
        self.inner.common.space.sample()
    }

    /// The space that the files take, in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.inner.files.iter().map(|file| file.pages.allocated_bytes()).sum()
    }

    /// [`Engine::size_bytes`] without the free blocks that the last [`Engine::reclaim_space`] has kept.
    pub fn used_bytes(&self) -> u64 {
        let unused =
            self.inner.files.iter().map(|file| file.reclaimer.unused_bytes.load(Ordering::Relaxed));
        self.size_bytes().saturating_sub(unused.sum())
    }

    /// Asks the writers of all ranges with unfrozen changes to freeze them now.
    pub fn request_flushes(&self) {
        for range in self.inner.files.iter().flat_map(|file| file.ranges()) {
            if range.dirty_since_tick.load(Ordering::Relaxed) != 0 {
                range.set_due();
            }
        }
    }

    /// The fatal error that stopped the engine from writing, if any. The node should shut down;
    /// until it does, data in memory remains readable.
    pub fn failed(&self) -> Option<Arc<EngineError>> {
        self.inner.common.failed()
    }

    /// Returns a receiver that is notified when [`Engine::failed`] changes.
    pub fn on_failure(&self) -> watch::Receiver<Option<Arc<EngineError>>> {
        self.inner.common.on_failure()
    }
}

/// Whether two intervals share a key.
pub(super) fn overlap(one: &(Bytes, Bytes), other: &(Bytes, Bytes)) -> bool {
    let ends_after = |end: &Bytes, start: &Bytes| end.is_empty() || end > start;
    ends_after(&one.1, &other.0) && ends_after(&other.1, &one.0)
}
