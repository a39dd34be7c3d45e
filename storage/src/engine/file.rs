//! One redb file: opening and creation, the writer lock, and the current view.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::ManuallyDrop;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use redb::{Database, ReadableDatabase, ReadableTable, Table, WriteTransaction};
use tracing_mutex::parkinglot::{Mutex, MutexGuard};

use super::EngineOptions;
use super::delta::RunList;
use super::error::{EngineError, FileDamage};
use super::flush::Tables;
use super::pages::{Backend, Pages};
use super::range::{FlushJob, Range};
use super::reclaim::Reclaimer;
use super::record;
use super::view::{FileView, MetaKind, meta_key};
use crate::disk::{DirLock, Disk, DiskMutex, Notifier};

/// The reserved range ID under which a file's own records are stored.
pub(super) const FILE_RECORD_RANGE: u64 = u64::MAX;
/// Version of the file's own record once the file has had a delta run.
const DELTA_FILE_VERSION: u8 = 2;
/// Version of that record while the file has spilled writes.
const SPILL_FILE_VERSION: u8 = 3;

/// A file and the ranges in it.
pub(super) struct EngineFile {
    pub(super) pages: Arc<Pages>,
    pub(super) notifier: Notifier,
    pub(super) reclaimer: Reclaimer,
    /// The writer lock, held from the start of a write transaction until its view is installed.
    /// `None` once the file is closed.
    open: DiskMutex<Option<OpenDatabase>>,
    /// The number of threads that wait for the writer lock.
    waiting_writers: AtomicUsize,
    /// The size of the memtables whose flush holds the writer lock.
    pub(super) flushing_bytes: AtomicUsize,
    /// The size of redb's cache when the writer lock was last free.
    cache_bytes: AtomicUsize,
    /// Locked before the state of any range, never after it.
    open_ranges: Mutex<OpenRanges>,
    /// Ranges with frozen data to flush.
    frozen: Mutex<BTreeSet<u64>>,
}

/// The resources of an open file.
struct OpenDatabase {
    database: Database,
    /// Keeps the directory locked while any of its files can be written, since a flusher may
    /// briefly outlive the engine's last handle. Declared after `database`, so that it is dropped
    /// later.
    _dir: Arc<dyn DirLock>,
}

struct OpenRanges {
    view: Arc<FileView>,
    /// The earlier views that may still have readers, oldest first.
    old_views: Vec<Weak<FileView>>,
    ranges: BTreeMap<u64, Arc<Range>>,
    /// Dropped ranges that still have handles. They get new views too, so that they pin no pages.
    removed: Vec<Weak<Range>>,
    /// Whether the file has dropped ranges whose data is not removed yet.
    dropping: bool,
}

impl fmt::Debug for EngineFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_tuple("EngineFile").field(&self.pages.path).finish()
    }
}

impl EngineFile {
    fn new(
        pages: Arc<Pages>,
        database: Database,
        dir: Arc<dyn DirLock>,
    ) -> Result<Self, EngineError> {
        let view = Arc::new(FileView::new(&database.begin_read()?, &RunList::default())?);
        let dropping = !view.ranges(MetaKind::Dropping)?.is_empty();
        Ok(Self {
            pages,
            notifier: Notifier::new(),
            reclaimer: Reclaimer::default(),
            open: DiskMutex::new(Some(OpenDatabase { database, _dir: dir })),
            waiting_writers: AtomicUsize::new(0),
            flushing_bytes: AtomicUsize::new(0),
            cache_bytes: AtomicUsize::new(0),
            open_ranges: Mutex::new(OpenRanges {
                view,
                old_views: Vec::new(),
                ranges: BTreeMap::new(),
                removed: Vec::new(),
                dropping,
            }),
            frozen: Mutex::new(BTreeSet::new()),
        })
    }

    /// Notifies the flusher that `range` has frozen data.
    pub(super) fn wake(&self, range: u64) {
        self.mark_frozen(range);
        self.notifier.notify();
    }

    /// Leaves the frozen data of `range` to the flusher's next round.
    pub(super) fn mark_frozen(&self, range: u64) {
        self.frozen.lock().insert(range);
    }

    /// The newest committed state.
    pub(super) fn view(&self) -> Arc<FileView> {
        self.open_ranges.lock().view.clone()
    }

    /// The oldest replaced view that still has a reader. No commit reuses the blocks that were freed after it.
    pub(super) fn oldest_pinned_view(&self) -> Option<Weak<FileView>> {
        let open_ranges = self.open_ranges.lock();
        open_ranges.old_views.iter().find(|it| it.strong_count() > 0).cloned()
    }

    pub(super) fn ranges(&self) -> Vec<Arc<Range>> {
        self.open_ranges.lock().ranges.values().cloned().collect()
    }

    /// Whether a range is open here, and has not been dropped.
    pub(super) fn has_range(&self, range: u64) -> bool {
        self.open_ranges.lock().ranges.contains_key(&range)
    }

    /// Whether `range` is still the open range with its ID.
    pub(super) fn is_open(&self, range: &Arc<Range>) -> bool {
        let open_ranges = self.open_ranges.lock();
        let open = open_ranges.ranges.get(&range.id);
        open.is_some_and(|open| Arc::ptr_eq(open, range))
    }

    /// Returns the open range `id`. If it is not open, calls `make` with the open ranges and the
    /// newest view to build it.
    pub(super) fn get_or_open_range(
        &self,
        id: u64,
        make: impl FnOnce(&BTreeMap<u64, Arc<Range>>, Arc<FileView>) -> Result<Range, EngineError>,
    ) -> Result<Arc<Range>, EngineError> {
        let mut open_ranges = self.open_ranges.lock();
        if let Some(range) = open_ranges.ranges.get(&id) {
            return Ok(range.clone());
        }
        let range = Arc::new(make(&open_ranges.ranges, open_ranges.view.clone())?);
        open_ranges.ranges.insert(id, range.clone());
        Ok(range)
    }

    pub(super) fn remove_range(&self, id: u64) -> Option<Arc<Range>> {
        let mut open_ranges = self.open_ranges.lock();
        open_ranges.dropping = true;
        let range = open_ranges.ranges.remove(&id)?;
        open_ranges.removed.push(Arc::downgrade(&range));
        Some(range)
    }

    pub(super) fn has_dropping(&self) -> bool {
        self.open_ranges.lock().dropping
    }

    pub(super) fn clear_dropping(&self) {
        self.open_ranges.lock().dropping = false;
    }

    /// Returns the ranges that have frozen data since the last call.
    pub(super) fn take_frozen(&self) -> Vec<Arc<Range>> {
        let frozen = std::mem::take(&mut *self.frozen.lock());
        let open_ranges = self.open_ranges.lock();
        frozen.iter().filter_map(|id| open_ranges.ranges.get(id).cloned()).collect()
    }

    /// Whether [`EngineFile::take_frozen`] may return a range.
    pub(super) fn has_frozen(&self) -> bool {
        !self.frozen.lock().is_empty()
    }

    /// The memory that redb's cache uses. Does not wait for the writer lock.
    pub(super) fn cache_bytes(&self) -> usize {
        if let Some(open) = self.open.try_lock() {
            self.measure_cache(open.as_ref());
        }
        self.cache_bytes.load(Ordering::Relaxed)
    }

    fn measure_cache(&self, open: Option<&OpenDatabase>) {
        let bytes = open.map_or(0, |open| open.database.cache_stats().used_bytes());
        self.cache_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Whether a thread waits for the writer lock.
    pub(super) fn has_waiting_writer(&self) -> bool {
        self.waiting_writers.load(Ordering::Relaxed) > 0
    }

    /// Acquires the writer lock, waiting for other writers.
    pub(super) fn writer(&self) -> Result<Writer<'_>, EngineError> {
        self.waiting_writers.fetch_add(1, Ordering::Relaxed);
        let open = self.open.lock();
        self.waiting_writers.fetch_sub(1, Ordering::Relaxed);
        if open.is_none() {
            return Err(EngineError::Closed);
        }
        Ok(Writer {
            file: self,
            open,
            is_partial: Cell::new(false),
            runs: RefCell::new(self.view().rows.runs().clone()),
        })
    }

    /// Closes the file cleanly. Later reads fail with [`EngineError::Closed`].
    pub(super) fn close(&self) -> Result<(), EngineError> {
        let Some(open) = self.open.lock().take() else {
            return Ok(());
        };
        // Closing commits, and redb panics if a page is inconsistent.
        let closed = catch_unwind(AssertUnwindSafe(|| open.database.close()));
        Ok(closed.map_err(|_| EngineError::Panicked)??)
    }
}

/// Exclusive write access to a file.
pub(super) struct Writer<'a> {
    file: &'a EngineFile,
    open: MutexGuard<'a, Option<OpenDatabase>>,
    /// Set while non-durable steps are committed that must not become durable without the final
    /// one, and while blocks are converted.
    is_partial: Cell<bool>,
    /// The delta runs that were last seen, so that their filters are read only once.
    runs: RefCell<RunList>,
}

impl Drop for Writer<'_> {
    /// redb makes all committed steps durable when it closes the file or commits anything else. If
    /// the final step never happened because of an error or panic, leak the database, so that the
    /// file is neither closed nor written again and keeps its last durable state. Nor may other writes
    /// overtake spilled ones.
    fn drop(&mut self) {
        self.file.pages.counts.incremental_sync.store(false, Ordering::Relaxed);
        self.file.measure_cache(self.open.as_ref());
        if (self.is_partial.get() || self.view().has_spill)
            && let Some(OpenDatabase { database, .. }) = self.open.take()
        {
            let _never_closed = ManuallyDrop::new(database);
        }
    }
}

impl Writer<'_> {
    pub(super) fn file(&self) -> &EngineFile {
        self.file
    }

    fn database(&self) -> &Database {
        let open = self.open.as_ref();
        &open.expect("a writer exists only for an open file").database
    }

    /// Begins a transaction that is durable once committed. It enables quick repair, so that
    /// recovery after a crash does not read the whole file.
    pub(super) fn begin(&self) -> Result<WriteTransaction, EngineError> {
        begin_durable(self.database())
    }

    /// The newest committed state.
    pub(super) fn view(&self) -> Arc<FileView> {
        self.file.view()
    }

    /// Opens the tables in one of this writer's transactions.
    pub(super) fn tables<'t>(
        &self,
        transaction: &'t WriteTransaction,
    ) -> Result<Tables<'t>, EngineError> {
        let tables = Tables::open(transaction, &self.runs.borrow())?;
        self.runs.replace(tables.rows.runs().clone());
        Ok(tables)
    }

    /// Makes this writer sync its data in small pieces, so that log syncs, which clients wait for,
    /// queue behind one piece instead of all of it. Not used for flushes: their pages are
    /// scattered, and put throughput would drop by a sixth.
    pub(super) fn enable_incremental_sync(&self) {
        self.file.pages.counts.incremental_sync.store(true, Ordering::Relaxed);
    }

    /// Converts the next group of blocks to the aligned layout. After an error, the file takes no more writes.
    pub(super) fn convert_group(self) -> Result<(), EngineError> {
        self.is_partial.set(true);
        let converted = self.file.pages.convert_group();
        converted.map_err(EngineError::io("convert a file to layout 2"))?;
        self.is_partial.set(false);
        Ok(())
    }

    /// Commits one step without durability and begins the next. The next durable commit persists
    /// all steps atomically.
    pub(super) fn commit_step(
        &self,
        mut transaction: WriteTransaction,
    ) -> Result<WriteTransaction, EngineError> {
        self.is_partial.set(true);
        transaction.set_quick_repair(false);
        transaction.set_durability(redb::Durability::None)?;
        transaction.commit()?;
        self.begin()
    }

    /// Commits, and publishes the new view to all ranges in the file. Ranges with a job drop their
    /// flushed memtables in the same atomic step. Returns the bytes of memory freed.
    pub(super) fn commit(
        &self,
        transaction: WriteTransaction,
        jobs: &[FlushJob],
    ) -> Result<usize, EngineError> {
        let view = self.commit_unpublished(transaction)?;
        Ok(self.publish(&view, jobs, None))
    }

    /// Commits without publishing the new view.
    pub(super) fn commit_unpublished(
        &self,
        transaction: WriteTransaction,
    ) -> Result<Arc<FileView>, EngineError> {
        transaction.commit()?;
        self.is_partial.set(false);
        let snapshot = self.database().begin_read()?;
        Ok(Arc::new(FileView::new(&snapshot, &self.runs.borrow())?))
    }

    /// Publishes a view to all ranges in the file other than `except`.
    pub(super) fn publish(
        &self,
        view: &Arc<FileView>,
        jobs: &[FlushJob],
        except: Option<u64>,
    ) -> usize {
        let mut open_ranges = self.file.open_ranges.lock();
        let old_view = std::mem::replace(&mut open_ranges.view, view.clone());
        open_ranges.old_views.retain(|it| it.strong_count() > 0);
        open_ranges.old_views.push(Arc::downgrade(&old_view));
        let mut freed = 0;
        for (id, range) in &open_ranges.ranges {
            if Some(*id) != except {
                let job = jobs.iter().find(|job| job.range.id == *id);
                freed += range.install(view.clone(), job);
            }
        }
        open_ranges.removed.retain(|range| range.strong_count() > 0);
        for range in open_ranges.removed.iter().filter_map(Weak::upgrade) {
            // Until it is marked, it must keep reading its rows.
            if range.state.read().dropped {
                range.install(view.clone(), None);
            }
        }
        drop(open_ranges);
        drop(old_view);
        freed
    }
}

fn begin_durable(database: &Database) -> Result<WriteTransaction, EngineError> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(redb::Durability::Immediate)?;
    transaction.set_quick_repair(true);
    Ok(transaction)
}

/// Name of file `number`.
fn file_name(number: u32) -> String {
    format!("engine-{number}.redb")
}

/// Opens all files in a directory, creating them if it is new. The number of files comes from
/// `options` for a new directory, and from the first file otherwise.
pub(super) fn open_all(
    disk: &Arc<dyn Disk>,
    dir: &Path,
    options: &EngineOptions,
    folder: &Arc<dyn DirLock>,
) -> Result<Vec<Arc<EngineFile>>, EngineError> {
    let first = dir.join(file_name(0));
    let is_new = !disk.exists(&first).map_err(EngineError::io("look for its files"))?;
    let mut opener = Opener { disk, dir, folder, files: options.files.max(1), cache_bytes: 0 };
    if !is_new {
        opener.files = opener.stored_file_count(&first)?;
    }
    let files = opener.files;
    opener.cache_bytes = options.cache_bytes / files as usize;
    // Create file 0 last: the directory counts as new until it exists.
    let mut opened: Vec<_> =
        (0..files).rev().map(|number| opener.open(number, is_new)).collect::<Result<_, _>>()?;
    opened.reverse();
    Ok(opened)
}

struct Opener<'a> {
    disk: &'a Arc<dyn Disk>,
    dir: &'a Path,
    folder: &'a Arc<dyn DirLock>,
    files: u32,
    cache_bytes: usize,
}

impl Opener<'_> {
    fn open(&self, number: u32, may_create: bool) -> Result<Arc<EngineFile>, EngineError> {
        let path = self.dir.join(file_name(number));
        let exists = self.disk.exists(&path).map_err(EngineError::io("look for its files"))?;
        if !exists {
            if !may_create {
                let what = format!("{} is missing", file_name(number));
                return Err(EngineError::Dir { what });
            }
            self.create(number, &path)?;
        }
        let (file, record) = self.open_file(&path)?;
        if record != (FileRecord { files: self.files, number }) {
            let what = format!("{} belongs to another engine directory", file_name(number));
            return Err(EngineError::Dir { what });
        }
        if exists && may_create && !file.view().ranges(MetaKind::Range)?.is_empty() {
            let what = format!("{} is missing", file_name(0));
            return Err(EngineError::Dir { what });
        }
        Ok(Arc::new(file))
    }

    /// Creates a file under a temporary name and renames it when it is complete, because redb
    /// cannot open a file whose creation was interrupted by a power failure.
    fn create(&self, number: u32, path: &Path) -> Result<(), EngineError> {
        let unfinished = PathBuf::from(format!("{}.new", path.display()));
        let disk = self.disk;
        let pages = Pages::create(disk, &unfinished).map_err(EngineError::io("create a file"))?;
        let database = redb::Builder::new()
            .set_cache_size(self.cache_bytes)
            .create_with_backend(Backend(Arc::new(pages)))?;
        let transaction = begin_durable(&database)?;
        let record = FileRecord { files: self.files, number };
        // Opening the tables creates them.
        Tables::open(&transaction, &RunList::default())?
            .meta
            .insert(file_record_key().as_slice(), record.encode().as_slice())?;
        transaction.commit()?;
        database.close()?;
        disk.rename(&unfinished, path)
            .and_then(|()| disk.sync_dir(self.dir))
            .map_err(EngineError::io("rename a new file"))
    }

    /// Reads the directory's file count from the file at `path`.
    fn stored_file_count(&self, path: &Path) -> Result<u32, EngineError> {
        let (file, record) = self.open_file(path)?;
        match file.close() {
            Ok(()) => Ok(record.files.max(1)),
            // Nothing has been written yet, so the file was already corrupt.
            Err(EngineError::Panicked) => Err(structure_error(path)),
            Err(error) => Err(error),
        }
    }

    /// Checksums keep flipped bits from reaching redb, but a truncated file, or a stale block in
    /// layout version 1, can still make it panic. Such a panic is reported as corruption.
    fn open_file(&self, path: &Path) -> Result<(EngineFile, FileRecord), EngineError> {
        match catch_unwind(AssertUnwindSafe(|| self.try_open_file(path))) {
            Ok(Err(EngineError::Database(error)))
                if matches!(*error, redb::Error::Corrupted(_)) =>
            {
                tracing::error!(file = %path.display(), %error, "redb rejected an engine file");
                Err(structure_error(path))
            }
            Ok(opened) => opened,
            Err(_) => Err(structure_error(path)),
        }
    }

    fn try_open_file(&self, path: &Path) -> Result<(EngineFile, FileRecord), EngineError> {
        let pages = Arc::new(Pages::open(self.disk, path)?);
        let database = redb::Builder::new()
            .set_cache_size(self.cache_bytes)
            .create_with_backend(Backend(pages.clone()))?;
        let file = EngineFile::new(pages, database, self.folder.clone())?;
        let stored = file.view().meta.get(file_record_key().as_slice())?;
        let record = stored.as_ref().map(|stored| FileRecord::decode(stored.value()));
        let record = record.ok_or_else(|| structure_error(path))??;
        Ok((file, record))
    }
}

/// The error for a corrupt file in which no specific block can be identified.
fn structure_error(path: &Path) -> EngineError {
    EngineError::corrupt_file(path, FileDamage::Structure)
}

/// A file's own record: its number, and the total number of files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FileRecord {
    files: u32,
    number: u32,
}

impl FileRecord {
    fn encode(self) -> Vec<u8> {
        let numbers = [self.files.to_le_bytes(), self.number.to_le_bytes()];
        record::encode_checksummed(&file_record_key(), numbers.as_flattened())
    }

    fn decode(stored: &[u8]) -> Result<Self, EngineError> {
        let name = file_record_key();
        let bytes = record::decode_versioned(&name, SPILL_FILE_VERSION, stored)?;
        let (files, rest) =
            bytes.split_first_chunk().ok_or_else(|| EngineError::corrupt(&name, "too short"))?;
        let number = rest.first_chunk().ok_or_else(|| EngineError::corrupt(&name, "too short"))?;
        Ok(Self { files: u32::from_le_bytes(*files), number: u32::from_le_bytes(*number) })
    }
}

/// Raises the version of the file's own record. Releases without delta runs then reject the file,
/// instead of reading outdated rows.
pub(super) fn require_delta_support(
    meta: &mut Table<'_, &'static [u8], &'static [u8]>,
) -> Result<(), EngineError> {
    set_version(meta, DELTA_FILE_VERSION)
}

/// Records whether the file has spilled writes. While it does, releases that would ignore them reject it.
pub(super) fn record_spill(
    meta: &mut Table<'_, &'static [u8], &'static [u8]>,
    has_spill: bool,
) -> Result<(), EngineError> {
    let runs = meta_key(FILE_RECORD_RANGE, MetaKind::DeltaList, &[]);
    let version = match (has_spill, meta.get(runs.as_slice())?.is_some()) {
        (true, _) => SPILL_FILE_VERSION,
        (false, true) => DELTA_FILE_VERSION,
        (false, false) => record::RECORD_VERSION,
    };
    set_version(meta, version)
}

fn set_version(
    meta: &mut Table<'_, &'static [u8], &'static [u8]>,
    version: u8,
) -> Result<(), EngineError> {
    let name = file_record_key();
    let missing = || EngineError::corrupt(&name, "missing file record");
    let stored = meta.get(name.as_slice())?.ok_or_else(missing)?;
    let bytes = record::decode_versioned(&name, SPILL_FILE_VERSION, stored.value())?;
    let changed = record::encode_versioned(&name, version, bytes);
    drop(stored);
    meta.insert(name.as_slice(), changed.as_slice())?;
    Ok(())
}

fn file_record_key() -> Vec<u8> {
    meta_key(FILE_RECORD_RANGE, MetaKind::File, &[])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::disk::SimDisk;
    use crate::engine::view::META;
    use crate::engine::{Change, DeltaOptions, Engine, Position};

    #[tokio::test]
    async fn earlier_releases_accept_a_file_until_its_first_delta_run() {
        let options = EngineOptions { deltas: DeltaOptions::EAGER, ..EngineOptions::default() };
        let engine = Engine::open(Arc::new(SimDisk::new()), Path::new("/e"), options).unwrap();
        let table = engine.open_range(0, Default::default()).unwrap();
        let flush_and_read_as_version_1 = async |index| {
            let change = Change::Delete {
                key: "key".into(),
                revision: index,
                author: quorate_types::Author::NONE,
            };
            table.apply(Position { term: 1, index }, vec![change]);
            table.flush_all(Vec::new()).await.unwrap();
            let (view, name) = (table.engine.file_for(0).view(), file_record_key());
            let stored = view.meta.get(name.as_slice()).unwrap().unwrap();
            record::decode_checksummed(&name, stored.value()).map(drop)
        };
        flush_and_read_as_version_1(1).await.unwrap();
        engine.upgrade_format();
        let error = flush_and_read_as_version_1(2).await.unwrap_err();
        assert!(matches!(error, EngineError::Version { found: 2, .. }));
        engine.close().await.unwrap();
    }

    /// redb makes non-durable steps durable when it closes a file, which would leave half a flush
    /// on disk under the previous position.
    #[test]
    fn partial_flush_never_becomes_durable() {
        let name = meta_key(7, MetaKind::Caller, b"step");
        let disk: Arc<dyn Disk> = Arc::new(SimDisk::new());
        let dir = Path::new("/engine");
        disk.create_dir_all(dir).unwrap();
        let lock: Arc<dyn DirLock> = Arc::from(disk.lock_dir(dir).unwrap());
        let options = EngineOptions { files: 1, ..EngineOptions::default() };
        let open = || open_all(&disk, dir, &options, &lock).unwrap().remove(0);
        let step = |writer: &Writer<'_>| {
            let transaction = writer.begin().unwrap();
            let mut meta = transaction.open_table(META).unwrap();
            meta.insert(name.as_slice(), b"1".as_slice()).unwrap();
            drop(meta);
            writer.commit_step(transaction).unwrap()
        };
        let file = open();
        let writer = file.writer().unwrap();
        drop(step(&writer));
        drop(writer);
        assert!(matches!(file.writer(), Err(EngineError::Closed)));
        file.close().unwrap();
        let file = open();
        assert!(file.view().meta.get(name.as_slice()).unwrap().is_none());
        // The final commit makes all steps durable at once.
        let writer = file.writer().unwrap();
        let last = step(&writer);
        writer.commit(last, &[]).unwrap();
        drop(writer);
        file.close().unwrap();
        assert!(open().view().meta.get(name.as_slice()).unwrap().is_some());
    }
}
