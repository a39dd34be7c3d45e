//! A disk that keeps a ballast file on each of a node's file systems.
//!
//! When an operation fails because the file system is full, the ballast shrinks and the operation is repeated.
//! It shrinks in small steps, because the program that filled the disk may take whatever is left over. A failed
//! sync is never repeated.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::{DirLock, Disk, DiskFile, DiskMutex, Notifier, OpenMode, Space, Worker, WorkerHandle};

/// The name of a ballast file.
pub const BALLAST_FILE: &str = "ballast";
/// The ballast changes by multiples of this size.
const STEP_BYTES: u64 = 128 << 10;
/// The ballast leaves this much free when it grows, so that it does not shrink again at once.
const SLACK_BYTES: u64 = 4 * STEP_BYTES;

/// The ballast of one file system.
#[derive(Debug)]
struct Ballast {
    dir: PathBuf,
    /// `None` until the file could be opened.
    file: DiskMutex<Option<Arc<dyn DiskFile>>>,
    /// The file's length. Changed only while `file` is locked.
    bytes: AtomicU64,
}

impl Ballast {
    /// Grows the file towards its full size.
    fn refill(&self, disk: &dyn Disk) -> io::Result<()> {
        let Some(space) = disk.space(&self.dir) else {
            return Ok(());
        };
        let mut slot = self.file.lock();
        let file = match &mut *slot {
            Some(file) => file,
            empty => {
                let file = disk.open(&self.dir.join(BALLAST_FILE), OpenMode::OpenOrCreate)?;
                // A copy of the directory may have a sparse file.
                let bytes = file.len()?.min(file.allocated_bytes()?);
                self.bytes.store(bytes, Ordering::Relaxed);
                empty.insert(file)
            }
        };
        let bytes = self.bytes.load(Ordering::Relaxed);
        let affordable = bytes + space.free_bytes.saturating_sub(SLACK_BYTES);
        let target = affordable.min(space.ballast_bytes_max()) / STEP_BYTES * STEP_BYTES;
        if target > bytes {
            file.allocate(bytes..target)?;
            self.bytes.store(target, Ordering::Relaxed);
            // The node may need it to start after a power failure.
            file.sync_data()?;
            disk.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    /// Frees one step. Returns false if nothing is left.
    fn shrink(&self) -> bool {
        let file = self.file.lock();
        let bytes = self.bytes.load(Ordering::Relaxed);
        let rest = bytes.saturating_sub(STEP_BYTES);
        let has_shrunk = bytes > 0 && file.as_ref().is_some_and(|file| file.set_len(rest).is_ok());
        if has_shrunk {
            self.bytes.store(rest, Ordering::Relaxed);
        }
        has_shrunk
    }

    /// Repeats the idempotent `operation` until it has enough space, or the ballast is gone.
    fn retry<T>(&self, operation: impl Fn() -> io::Result<T>) -> io::Result<T> {
        use io::ErrorKind::{QuotaExceeded, StorageFull};
        loop {
            match operation() {
                Err(error)
                    if matches!(error.kind(), StorageFull | QuotaExceeded) && self.shrink() => {}
                result => return result,
            }
        }
    }
}

/// A node's disk, with a reserve and a ballast.
#[derive(Debug)]
pub struct ReservedDisk {
    disk: Arc<dyn Disk>,
    reserve_bytes: Option<u64>,
    /// The data directory's comes first.
    ballasts: Vec<Arc<Ballast>>,
}

impl ReservedDisk {
    /// Wraps the disk of the data directory `dir`, which the caller has locked. Each of the `subdirectories` that is
    /// on another file system gets its own ballast. `reserve_bytes` is `None` for the default.
    pub fn wrap(
        disk: Arc<dyn Disk>,
        dir: &Path,
        subdirectories: &[&str],
        reserve_bytes: Option<u64>,
    ) -> Arc<dyn Disk> {
        let device = |dir: &Path| disk.space(dir).map(|space| space.device);
        let others = subdirectories.iter().map(|name| dir.join(name));
        let others = others.filter(|other| device(other).is_some_and(|id| Some(id) != device(dir)));
        let ballasts = std::iter::once(dir.to_owned()).chain(others).map(|dir| {
            Arc::new(Ballast { dir, file: DiskMutex::default(), bytes: AtomicU64::new(0) })
        });
        let ballasts = ballasts.collect();
        let reserved = Self { disk, reserve_bytes, ballasts };
        reserved.refill_ballast();
        Arc::new(reserved)
    }

    fn ballast(&self, path: &Path) -> &Arc<Ballast> {
        let innermost = self.ballasts.iter().rfind(|it| path.starts_with(&it.dir));
        innermost.unwrap_or(&self.ballasts[0])
    }
}

impl Disk for ReservedDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.disk.create_dir_all(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let ballast = self.ballast(path).clone();
        let file = ballast.retry(|| self.disk.open(path, mode))?;
        Ok(Arc::new(ReservedFile { file, ballast }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.disk.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.ballast(from).retry(|| self.disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.ballast(path).retry(|| self.disk.remove(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.disk.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.disk.exists(path)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.disk.lock_dir(dir)
    }

    fn spawn(
        &self,
        name: &str,
        bell: Notifier,
        worker: Box<dyn Worker>,
    ) -> io::Result<WorkerHandle> {
        self.disk.spawn(name, bell, worker)
    }

    fn run_concurrently(&self, threads: usize, work: &(dyn Fn() + Sync)) {
        self.disk.run_concurrently(threads, work);
    }

    fn give_way(&self) {
        self.disk.give_way();
    }

    fn pause(&self, time: Duration) {
        self.disk.pause(time);
    }

    fn elapsed(&self) -> Duration {
        self.disk.elapsed()
    }

    fn space(&self, path: &Path) -> Option<Space> {
        let space = self.disk.space(path)?;
        Some(Space {
            reserve_bytes: space.reserve_for(self.reserve_bytes),
            ballast_bytes: self.ballast(path).bytes.load(Ordering::Relaxed),
            ..space
        })
    }

    fn refill_ballast(&self) {
        for ballast in &self.ballasts {
            if let Err(error) = ballast.refill(&*self.disk) {
                tracing::debug!(dir = %ballast.dir.display(), %error, "failed to refill the ballast file");
            }
        }
    }
}

#[derive(Debug)]
struct ReservedFile {
    file: Arc<dyn DiskFile>,
    ballast: Arc<Ballast>,
}

impl DiskFile for ReservedFile {
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.file.allocated_bytes()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_at(buffer, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.ballast.retry(|| self.file.write_at(data, offset))
    }

    fn write_pages(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.ballast.retry(|| self.file.write_pages(data, offset))
    }

    fn fill(&self, zeros: &[u8], offset: u64) -> io::Result<()> {
        self.ballast.retry(|| self.file.fill(zeros, offset))
    }

    fn allocate(&self, bytes: std::ops::Range<u64>) -> io::Result<()> {
        self.file.allocate(bytes)
    }

    fn punch_hole(&self, bytes: std::ops::Range<u64>) -> io::Result<()> {
        self.ballast.retry(|| self.file.punch_hole(bytes.clone()))
    }

    fn evict_from_cache(&self) {
        self.file.evict_from_cache();
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.ballast.retry(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}
