//! The engine as a whole: its files, its workers, its end.

use std::collections::HashMap;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quorate_types::query::Index;
use redb::ReadableTableMetadata;
use tokio::sync::watch;

use super::error::EngineError;
use super::file::{self, EngineFile};
use super::flush::Flusher;
use super::flush_timer::Ticker;
use super::range::Range;
use super::record::RangeMeta;
use super::table::RangeTable;
use super::view::MetaKind;
use super::{EngineOptions, gc};
use crate::disk::{Disk, Doorbell, WorkerHandle, apart};

/// How the workers are to go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Not = 0,
    /// Stop when all that is frozen is flushed.
    WhenFlushed = 1,
    Now = 2,
}

/// What all parts of one engine share.
#[derive(Debug)]
pub(super) struct Common {
    pub(super) options: EngineOptions,
    /// Number of the current tick, see [`Ticker`].
    pub(super) tick: AtomicU64,
    /// Whether the ticker is ticking (or about to).
    pub(super) ticking: AtomicBool,
    /// Whether the ticker was asked for relief since memory became scarce.
    pub(super) relieving: AtomicBool,
    /// The indexes that there are to be; none: nobody has said yet.
    pub(super) indexes: Mutex<Option<Vec<Index>>>,
    memory_bytes: AtomicUsize,
    flushes: AtomicU64,
    flushed_rows: AtomicU64,
    flushed_bytes: AtomicU64,
    stop: AtomicU8,
    closed: AtomicBool,
    failed: watch::Sender<Option<Arc<EngineError>>>,
}

impl Common {
    fn new(options: EngineOptions) -> Self {
        Self {
            options,
            tick: AtomicU64::new(1),
            ticking: AtomicBool::new(false),
            relieving: AtomicBool::new(false),
            indexes: Mutex::default(),
            memory_bytes: AtomicUsize::new(0),
            flushes: AtomicU64::new(0),
            flushed_rows: AtomicU64::new(0),
            flushed_bytes: AtomicU64::new(0),
            stop: AtomicU8::new(Stop::Not as u8),
            closed: AtomicBool::new(false),
            failed: watch::Sender::new(None),
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Whether memory is used so far that flushes should begin; the other half
    /// is for what is written until they end.
    pub(super) fn is_scarce(&self) -> bool {
        self.memory_bytes() >= self.options.memory_bytes_max / 2
    }

    fn grow(&self, before: usize, after: usize) {
        if after >= before {
            self.memory_bytes
                .fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.memory_bytes
                .fetch_sub(before - after, Ordering::Relaxed);
        }
    }

    /// Takes note that memory was given back.
    pub(super) fn free(&self, bytes: usize) {
        self.grow(bytes, 0);
        if !self.is_scarce() {
            self.relieving.store(false, Ordering::Relaxed);
        }
        self.show_memory();
    }

    /// Brings the gauge of memory up to date: writes alone are too many for it.
    pub(super) fn show_memory(&self) {
        metrics::gauge!("quorate_engine_memory_bytes").set(self.memory_bytes() as f64);
    }

    pub(super) fn flushed(&self, freed: usize, rows: usize) {
        self.free(freed);
        self.flushes.fetch_add(1, Ordering::Relaxed);
        self.flushed_rows.fetch_add(rows as u64, Ordering::Relaxed);
        self.flushed_bytes
            .fetch_add(freed as u64, Ordering::Relaxed);
        metrics::counter!("quorate_engine_flushes_total").increment(1);
        metrics::counter!("quorate_engine_flushed_rows_total").increment(rows as u64);
    }

    pub(super) fn stop(&self) -> Stop {
        match self.stop.load(Ordering::Acquire) {
            0 => Stop::Not,
            1 => Stop::WhenFlushed,
            _ => Stop::Now,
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

    /// Refuses if the engine has failed.
    pub(super) fn check(&self) -> Result<(), EngineError> {
        self.failed()
            .map_or(Ok(()), |error| Err(EngineError::clone(&error)))
    }

    /// The engine writes nothing from here on. The first reason stays.
    pub(super) fn fail(&self, error: EngineError) {
        self.failed.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert_with(|| Arc::new(error));
            first
        });
    }
}

/// Everything behind the handles.
pub(super) struct Inner {
    pub(super) common: Arc<Common>,
    pub(super) files: Vec<Arc<EngineFile>>,
    /// Files of ranges that are not in the one that their id says: they have taken over another
    /// range's keys, and so its file.
    inherited: RwLock<HashMap<u64, Arc<EngineFile>>>,
    ticker: Doorbell,
    workers: Mutex<Vec<WorkerHandle>>,
    pub(super) disk: Arc<dyn Disk>,
}

impl Inner {
    /// See [`apart`].
    pub(super) async fn apart<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> Result<T, EngineError> + Send + 'static,
    ) -> Result<T, EngineError> {
        let done = apart(&*self.disk, name, work).await;
        let done = done.map_err(EngineError::io("started a worker"))?;
        done.unwrap_or(Err(EngineError::Panicked))
    }

    /// The file that holds a range.
    pub(super) fn file_of(&self, range: u64) -> Arc<EngineFile> {
        let inherited = self.inherited.read().get(&range).cloned();
        inherited.unwrap_or_else(|| self.first_file_of(range).clone())
    }

    /// The file of a range that begins with no keys.
    fn first_file_of(&self, range: u64) -> &Arc<EngineFile> {
        let number = range % self.files.len() as u64;
        &self.files[number as usize]
    }

    /// Takes note that a range stands in a file.
    pub(super) fn stands_in(&self, range: u64, file: &Arc<EngineFile>) {
        if !Arc::ptr_eq(self.first_file_of(range), file) {
            self.inherited.write().insert(range, file.clone());
        }
    }

    /// Ranges that are open.
    pub(super) fn range_count(&self) -> usize {
        self.files.iter().map(|file| file.ranges().len()).sum()
    }

    /// Passes a result on; what makes the engine unusable is taken note of.
    pub(super) fn watched<T>(&self, result: Result<T, EngineError>) -> Result<T, EngineError> {
        if let Err(error) = &result
            && error.is_final()
        {
            self.common.fail(error.clone());
        }
        result
    }

    /// Takes note of what an apply put into memory.
    pub(super) fn account(&self, range: &Range, before: usize, after: usize) {
        let common = &self.common;
        common.grow(before, after);
        // One writer per range: nobody adds to this at the same time.
        let unfrozen = range.unfrozen_bytes.load(Ordering::Relaxed);
        let unfrozen = (unfrozen + after).saturating_sub(before);
        range.unfrozen_bytes.store(unfrozen, Ordering::Relaxed);
        if range.touched.load(Ordering::Relaxed) == 0 {
            let tick = common.tick.load(Ordering::Relaxed);
            range.touched.store(tick, Ordering::SeqCst);
            if !common.ticking.swap(true, Ordering::SeqCst) {
                self.ticker.ring();
            }
        }
        // A quarter for one range, so that one flush is not all of memory.
        if unfrozen >= common.options.memory_bytes_max / 4 {
            range.set_due();
        }
        // Once for each time that memory becomes scarce; the ticks see to it
        // as long as it stays so.
        if common.is_scarce() && !common.relieving.swap(true, Ordering::Relaxed) {
            self.ticker.ring();
        }
    }

    fn stop(&self, how: Stop) {
        self.common.stop.fetch_max(how as u8, Ordering::AcqRel);
        self.ticker.ring();
        self.files.iter().for_each(|file| file.bell.ring());
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop(Stop::Now);
    }
}

/// The node's engine. Cloning gives another handle; the workers stop when
/// [`Engine::close`] is called, or the last handle and range table is gone.
#[derive(Clone)]
pub struct Engine {
    inner: Arc<Inner>,
}

impl fmt::Debug for Engine {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Engine")
            .field("files", &self.inner.files)
            .finish()
    }
}

/// Counts since the engine was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineStats {
    /// Memory that unflushed data takes, in bytes.
    pub memory_bytes: usize,
    /// Transactions that flushed something.
    pub flushes: u64,
    /// Keys that they wrote.
    pub flushed_rows: u64,
    /// Bytes written to the files.
    pub written_bytes: u64,
    /// Syncs of the files.
    pub syncs: u64,
    /// Ranges that are open.
    pub ranges: usize,
}

/// Superseded versions in the engine's files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoredHistory {
    /// Blocks of versions.
    pub blocks: u64,
    /// What they take, with their names, in bytes.
    pub bytes: u64,
}

impl Engine {
    pub(super) fn shared(&self) -> Arc<Inner> {
        self.inner.clone()
    }

    /// Opens the engine in `dir`, creating it where there is none. Cheap also
    /// after a crash: nothing is rescanned.
    ///
    /// # Errors
    /// A folder in use, not whole, damaged, of another version; a failing disk.
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        options: EngineOptions,
    ) -> Result<Self, EngineError> {
        disk.create_dir_all(dir)
            .map_err(EngineError::io("created its folder"))?;
        let lock = disk.lock_folder(dir).map_err(|error| match error.kind() {
            std::io::ErrorKind::WouldBlock => EngineError::InUse,
            _ => EngineError::io("locked its folder")(error),
        })?;
        let files = file::open_all(disk.as_ref(), dir, &options, &Arc::from(lock))?;
        let inner = Inner {
            common: Arc::new(Common::new(options)),
            files,
            inherited: RwLock::default(),
            ticker: Doorbell::new(),
            workers: Mutex::new(Vec::new()),
            disk: disk.clone(),
        };
        for file in &inner.files {
            for (range, _) in file.view().ranges(MetaKind::Range)? {
                inner.stands_in(range, file);
            }
        }
        let engine = Self {
            inner: Arc::new(inner),
        };
        engine
            .start(disk.as_ref())
            .map_err(EngineError::io("started its workers"))?;
        Ok(engine)
    }

    fn start(&self, disk: &dyn Disk) -> std::io::Result<()> {
        let Inner {
            common,
            files,
            ticker,
            workers,
            ..
        } = self.inner.as_ref();
        let mut handles = workers.lock();
        for (number, file) in files.iter().enumerate() {
            let flusher = Flusher {
                file: file.clone(),
                common: common.clone(),
            };
            let name = format!("engine-{number}");
            handles.push(disk.spawn(&name, file.bell.clone(), Box::new(flusher))?);
        }
        let worker = Ticker {
            files: files.clone(),
            common: common.clone(),
        };
        handles.push(disk.spawn("engine-tick", ticker.clone(), Box::new(worker))?);
        Ok(())
    }

    /// The ranges on disk, by id, with what is durable of them.
    ///
    /// # Errors
    /// Corrupt or damaged data, a failing disk.
    pub fn ranges(&self) -> Result<Vec<(u64, RangeMeta)>, EngineError> {
        let mut ranges = Vec::new();
        for file in &self.inner.files {
            ranges.extend(self.inner.watched(file.view().ranges(MetaKind::Range))?);
        }
        ranges.sort_by_key(|(id, _)| *id);
        Ok(ranges)
    }

    /// Whether something of a range is on disk.
    ///
    /// # Errors
    /// Corrupt or damaged data, a failing disk.
    pub fn has_range(&self, range: u64) -> Result<bool, EngineError> {
        let view = self.inner.file_of(range).view();
        let found = self
            .inner
            .watched(view.range_meta(range, MetaKind::Range))?;
        Ok(found.is_some())
    }

    /// Opens a range, or gives another handle of it. A new one is on disk from
    /// its first [`RangeTable::freeze`] on.
    ///
    /// `interval` is the first key, and the key behind the last (empty: no
    /// end). A dropped range in the way is removed first, which takes time.
    ///
    /// # Errors
    /// [`EngineError::IntervalDiffers`], [`EngineError::Overlap`]; corrupt or
    /// damaged data, a failing disk.
    pub fn open_range(
        &self,
        range: u64,
        interval: (Bytes, Bytes),
    ) -> Result<RangeTable, EngineError> {
        self.inner.common.check()?;
        let file = &self.inner.file_of(range);
        let options = &self.inner.common.options;
        let in_the_way = |id: u64, other: &(Bytes, Bytes)| id == range || overlap(&interval, other);
        // Whoever opens a range that nothing is in the way of does not wait for a flush.
        let clear = || {
            Ok(gc::next_dropped(&file.view(), in_the_way)?.is_some()
                && gc::drop_step(file, options, in_the_way)?)
        };
        while file.has_dropping() && self.inner.watched(clear())? {}
        let opened = file.range_or(range, |ranges, view| {
            let meta = view.range_meta(range, MetaKind::Range)?;
            if meta.as_ref().is_some_and(|meta| meta.interval != interval) {
                return Err(EngineError::IntervalDiffers { range });
            }
            let is_in_the_way = |other, keys: &_| other != range && overlap(&interval, keys);
            let has_keys = meta.as_ref().is_none_or(|meta| !meta.has_ended);
            let mut open = ranges
                .values()
                .filter(|other| has_keys && !other.has_ended());
            let open = open.find(|other| is_in_the_way(other.id, &other.interval));
            let mut found = open.map(|other| other.id);
            // Ranges on disk were held against each other when they were new.
            if meta.is_none() {
                // Not as a list: a Raft group reserves a megabyte that it hardly uses, which is resident if a
                // list has just lain there.
                view.each_range(MetaKind::Range, |other, stored| {
                    if !stored.has_ended && is_in_the_way(other, &stored.interval) {
                        found.get_or_insert(other);
                    }
                })?;
            }
            if let Some(other) = found {
                return Err(EngineError::Overlap { range, other });
            }
            Ok(Range::new(range, interval.clone(), meta.as_ref(), view))
        });
        let opened = self.inner.watched(opened)?;
        if opened.interval != interval {
            return Err(EngineError::IntervalDiffers { range });
        }
        Ok(RangeTable {
            range: opened,
            engine: self.inner.clone(),
        })
    }

    /// Forgets a range. It is gone when this returns, also after a crash; its
    /// space comes back in the background. Reads of old handles get
    /// [`EngineError::Dropped`], what is applied to them goes nowhere.
    ///
    /// # Errors
    /// Corrupt or damaged data, a failing disk.
    pub fn drop_range(&self, range: u64) -> Result<(), EngineError> {
        self.inner.common.check()?;
        let file = self.inner.file_of(range);
        if let Some(range) = self.inner.watched(gc::mark_dropped(&file, range))? {
            self.inner.common.free(range.replace(None, file.view()));
        }
        file.bell.ring();
        Ok(())
    }

    /// As [`Engine::drop_range`], which waits for other writers and for a sync, away from the caller's thread.
    ///
    /// # Errors
    /// The same.
    pub async fn drop_range_apart(&self, range: u64) -> Result<(), EngineError> {
        let engine = self.clone();
        let dropped = move || engine.drop_range(range);
        self.inner.apart("engine-drop", dropped).await
    }

    /// Flushes all that is frozen, stops the workers and closes the files.
    /// What was applied and not frozen is left to the log. The folder is free
    /// then; reads get [`EngineError::Closed`].
    ///
    /// # Errors
    /// What stopped the engine before, or a failing disk.
    pub async fn close(&self) -> Result<(), EngineError> {
        self.inner.stop(Stop::WhenFlushed);
        let workers = self.inner.workers.lock().clone();
        for worker in workers {
            worker.ended().await;
        }
        self.inner.common.check()?;
        self.inner.common.closed.store(true, Ordering::Relaxed);
        self.inner.files.iter().try_for_each(|file| file.close())
    }

    /// Counts since the engine was opened.
    pub fn stats(&self) -> EngineStats {
        let Inner { common, files, .. } = self.inner.as_ref();
        let counts = || files.iter().map(|file| &file.counts);
        EngineStats {
            memory_bytes: common.memory_bytes(),
            flushes: common.flushes.load(Ordering::Relaxed),
            flushed_rows: common.flushed_rows.load(Ordering::Relaxed),
            written_bytes: counts()
                .map(|counts| counts.bytes_written.load(Ordering::Relaxed))
                .sum(),
            syncs: counts()
                .map(|counts| counts.syncs.load(Ordering::Relaxed))
                .sum(),
            ranges: self.inner.range_count(),
        }
    }

    /// Superseded versions that the files hold as of their last flushes. Walks the tables: for
    /// tests and inspection, not for metrics.
    ///
    /// # Errors
    /// A failing or damaged disk.
    pub fn stored_history(&self) -> Result<StoredHistory, EngineError> {
        let mut stored = StoredHistory::default();
        for file in &self.inner.files {
            let view = file.view();
            stored.blocks += view.history.len()?;
            stored.bytes += view.history.stats()?.stored_bytes();
        }
        Ok(stored)
    }

    /// Memory that applied and not yet flushed data takes, in bytes. Above
    /// [`EngineOptions::memory_bytes_max`] nobody should write: applying itself
    /// never blocks.
    pub fn backlog_bytes(&self) -> usize {
        self.inner.common.memory_bytes()
    }

    /// See [`EngineOptions::memory_bytes_max`].
    pub fn memory_bytes_max(&self) -> usize {
        self.inner.common.options.memory_bytes_max
    }

    /// Memory that flushes have given back since the engine was opened, in
    /// bytes.
    pub fn flushed_bytes(&self) -> u64 {
        self.inner.common.flushed_bytes.load(Ordering::Relaxed)
    }

    /// What stopped the engine from writing, if anything did. The node should
    /// stop; until then, what is in memory can be read.
    pub fn failed(&self) -> Option<Arc<EngineError>> {
        self.inner.common.failed()
    }

    /// Tells when [`Engine::failed`] changes.
    pub fn on_failure(&self) -> watch::Receiver<Option<Arc<EngineError>>> {
        self.inner.common.on_failure()
    }
}

/// Whether two intervals share a key.
pub(super) fn overlap(one: &(Bytes, Bytes), other: &(Bytes, Bytes)) -> bool {
    let ends_behind = |end: &Bytes, start: &Bytes| end.is_empty() || end > start;
    ends_behind(&one.1, &other.0) && ends_behind(&other.1, &one.0)
}
