//! The operating system's disk.
//!
//! This is deliberately a thin wrapper: each method is one or two system calls. A node's other
//! tasks keep running while a call blocks; see [`run_blocking`].

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use quorate_platform::{CachedRead, platform};

use super::blocking::{is_multi_threaded, run_blocking};
use super::worker::spawn_thread;
use super::{DirLock, Disk, DiskFile, Notifier, OpenMode, PAGE_BYTES, Space, Worker, WorkerHandle};

/// The file that is locked to lock its directory.
const LOCK_FILE: &str = "LOCK";
/// New directories and files are private to their owner: they hold values, password hashes and the session key.
const DIR_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;
/// The unit of the block count that `stat` reports.
const STAT_BLOCK_BYTES: u64 = 512;
/// Gives about a tenth of a busy thread's CPU share. The work must still finish, because flushes
/// may be waiting for it.
const BACKGROUND_NICENESS: i32 = 10;

/// Files and threads of the operating system.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealDisk;

impl RealDisk {
    /// Returns the real disk as a shared trait object.
    pub fn shared() -> Arc<dyn Disk> {
        Arc::new(Self)
    }
}

impl Disk for RealDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        if dir.is_dir() {
            return Ok(());
        }
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(parent) = parent {
            self.create_dir_all(parent)?;
        }
        match DirBuilder::new().mode(DIR_MODE).create(dir) {
            // Created concurrently, which is fine.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && dir.is_dir() => {}
            other => other?,
        }
        self.sync_dir(parent.unwrap_or(Path::new(".")))
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut options = OpenOptions::new();
        options.read(true).mode(FILE_MODE);
        match mode {
            OpenMode::CreateNew => options.write(true).create_new(true),
            OpenMode::OpenOrCreate => options.write(true).create(true).truncate(false),
            OpenMode::Existing => options.write(true),
            OpenMode::ReadOnly => &mut options,
        };
        Ok(Arc::new(RealFile { file: run_blocking(|| options.open(path))? }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                // Quorate never creates names that are not Unicode, so skip them.
                names.extend(entry.file_name().into_string().ok());
            }
        }
        names.sort();
        Ok(names)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        run_blocking(|| std::fs::rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        run_blocking(|| std::fs::remove_file(path))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        run_blocking(|| File::open(dir)?.sync_all())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        path.try_exists()
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(FILE_MODE)
            .open(dir.join(LOCK_FILE))?;
        match file.try_lock() {
            Ok(()) => Ok(Box::new(RealLock { file })),
            Err(TryLockError::WouldBlock) => Err(io::Error::from(io::ErrorKind::WouldBlock)),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    fn spawn(
        &self,
        name: &str,
        bell: Notifier,
        worker: Box<dyn Worker>,
    ) -> io::Result<WorkerHandle> {
        spawn_thread(name, bell, worker)
    }

    fn run_concurrently(&self, threads: usize, work: &(dyn Fn() + Sync)) {
        std::thread::scope(|scope| {
            for _ in 1..threads {
                let builder = std::thread::Builder::new().name("disk-read".to_owned());
                // The threads that did start do the work.
                drop(builder.spawn_scoped(scope, work));
            }
            work();
        });
    }

    fn give_way(&self) {
        platform().lower_thread_priority(BACKGROUND_NICENESS);
    }

    fn pause(&self, time: Duration) {
        std::thread::sleep(time);
    }

    fn space(&self, path: &Path) -> Option<Space> {
        let stats = rustix::fs::statvfs(path).ok().filter(|stats| stats.f_blocks > 0)?;
        Some(Space {
            device: path.metadata().ok()?.dev(),
            total_bytes: stats.f_blocks.saturating_mul(stats.f_frsize),
            free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
            ..Space::default()
        })
    }

    fn elapsed(&self) -> Duration {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        START.elapsed()
    }
}

/// The lock belongs to the open file, and the OS releases it when the last handle is closed.
#[derive(Debug)]
struct RealLock {
    file: File,
}

impl DirLock for RealLock {}

impl Drop for RealLock {
    /// Unlocks explicitly: a child process that is being spawned holds a copy of the handle until it calls
    /// `exec`.
    fn drop(&mut self) {
        // Closing the file releases the lock too.
        let _ = self.file.unlock();
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        if !is_multi_threaded() {
            return self.file.read_exact_at(buffer, offset);
        }
        // Most reads hit the page cache and take less time than handing tasks to another thread.
        match platform().read_cached(&self.file, buffer, offset) {
            CachedRead::Hit => Ok(()),
            CachedRead::Miss => run_blocking(|| self.file.read_exact_at(buffer, offset)),
            CachedRead::Unsupported => self.file.read_exact_at(buffer, offset),
        }
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        run_blocking(|| self.file.write_all_at(data, offset))
    }

    /// Writes one page at a time. One large write creates a large folio in the page cache, and each
    /// later small write to it is then accounted at the folio's full size (measured: 1 MiB for 1
    /// KiB).
    fn write_pages(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut at = offset;
        for page in data.chunks(PAGE_BYTES as usize) {
            self.write_at(page, at)?;
            at += page.len() as u64;
        }
        Ok(())
    }

    fn evict_from_cache(&self) {
        platform().evict_from_cache(&self.file);
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.blocks() * STAT_BLOCK_BYTES)
    }

    fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        let (len, flags) = (bytes.end - bytes.start, rustix::fs::FallocateFlags::empty());
        match run_blocking(|| rustix::fs::fallocate(&self.file, flags, bytes.start, len)) {
            Err(rustix::io::Errno::NOTSUP) => self.write_at(&vec![0; len as usize], bytes.start),
            result => Ok(result?),
        }
    }

    fn punch_hole(&self, bytes: Range<u64>) -> io::Result<()> {
        run_blocking(|| platform().punch_hole(&self.file, bytes))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        run_blocking(|| self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        run_blocking(|| self.file.sync_data())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn handle_inherited_by_a_child_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let inherited = File::create(dir.path().join(LOCK_FILE)).unwrap();
        let file = inherited.try_clone().unwrap();
        file.try_lock().unwrap();
        assert!(RealDisk.lock_dir(dir.path()).is_err());
        drop(RealLock { file });
        RealDisk.lock_dir(dir.path()).unwrap();
    }

    /// A named pipe stands in for a slow disk: opening it blocks until another task opens the other
    /// end.
    #[test]
    fn disk_io_does_not_block_other_tasks() {
        let dir = tempfile::tempdir().unwrap();
        let pipe = dir.path().join("pipe");
        let status = Command::new("mkfifo").arg(&pipe).status();
        assert!(status.unwrap().success());
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).build().unwrap();
        let (sender, opened) = std::sync::mpsc::channel();
        runtime.spawn(async move {
            let other_end = pipe.clone();
            tokio::spawn(async move { OpenOptions::new().write(true).open(other_end) });
            sender.send(RealDisk.open(&pipe, OpenMode::ReadOnly).is_ok())
        });
        let opened = opened.recv_timeout(Duration::from_secs(30));
        runtime.shutdown_background();
        assert_eq!(opened, Ok(true));
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn lowering_priority_affects_only_the_worker() {
        let niceness = || rustix::process::nice(0).unwrap();
        let before = niceness();
        let work = move || {
            RealDisk.give_way();
            niceness()
        };
        let lowered = crate::disk::run_in_background(&RealDisk, "test", work).await.unwrap();
        assert_eq!(lowered, Some((before + BACKGROUND_NICENESS).min(19)));
        assert_eq!(niceness(), before);
    }

    #[cfg(target_os = "linux")]
    #[tokio::test(flavor = "multi_thread")]
    async fn partly_cached_read_returns_all_bytes() {
        use rustix::fs::{Advice, fadvise};

        const BYTES: usize = 8 << 20;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let written: Vec<u8> = (0..BYTES).map(|at| (at % 251) as u8).collect();
        let file = RealDisk.open(&path, OpenMode::CreateNew).unwrap();
        file.write_at(&written, 0).unwrap();
        file.sync_data().unwrap();
        for cached in [BYTES, BYTES / 2, 0] {
            let same = File::open(&path).unwrap();
            fadvise(same, cached as u64, None, Advice::DontNeed).unwrap();
            let mut read = vec![0; BYTES];
            file.read_at(&mut read, 0).unwrap();
            assert!(read == written, "with {cached} bytes in memory");
        }
        let beyond = file.read_at(&mut [0; 2], BYTES as u64 - 1).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }
}
