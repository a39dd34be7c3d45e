//! The real disk with fault injection, for black-box tests of real processes.
//!
//! Unsynced writes stay in the process's memory, so killing the process simulates a power failure:
//! all unsynced data is lost, except sectors that were written back early. A control file specifies
//! whether the disk is currently slow, full or failing. Directory operations (create, rename,
//! remove) take effect immediately, as if the file system journal were always written first. Only
//! the simulated disk models the loss of directory entries.

mod control;
mod write_buffer;

use std::collections::HashMap;
use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing_mutex::parkinglot::Mutex;

use self::control::FaultControl;
use self::write_buffer::WriteBuffer;
use super::blocking::run_blocking;
use super::{DirLock, Disk, DiskFile, Notifier, OpenMode, RealDisk, Space, Worker, WorkerHandle};

/// `EIO`, which a failing sync returns.
const IO_ERROR: i32 = 5;

/// The path of the tally file for the control file `control_path`. The disk reports its buffered bytes
/// and injected faults there.
pub fn stats_path(control_path: &Path) -> PathBuf {
    let mut name = OsString::from(control_path);
    name.push(".tally");
    PathBuf::from(name)
}

/// A real disk that buffers unsynced writes in memory and injects faults on demand.
///
/// The control file has one order per line:
///
/// - `sync-ms N`: each sync takes N ms longer.
/// - `full`: files cannot be written, created or extended.
/// - `sync-error`: each sync fails, and its data is never written.
/// - `write-back N`: N percent of written sectors reach the disk before any sync.
#[derive(Clone, Debug)]
pub struct FaultDisk {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    real: RealDisk,
    control: FaultControl,
    files: Mutex<HashMap<PathBuf, Arc<Contents>>>,
}

/// The state of one file, shared by all its open handles.
#[derive(Debug)]
struct Contents {
    real: Arc<dyn DiskFile>,
    write_buffer: Mutex<WriteBuffer>,
    /// Whether the file still has a directory entry. Buffered bytes of an unlinked file are not
    /// counted. Changed only while `write_buffer` is locked.
    is_linked: AtomicBool,
}

impl FaultDisk {
    /// Creates a disk controlled by the file `control_path`. The seed and the sequence of writes
    /// determine which sectors are written back early.
    ///
    /// # Errors
    ///
    /// The tally file cannot be created.
    pub fn new(control_path: &Path, seed: u64) -> io::Result<Self> {
        let shared = Shared {
            real: RealDisk,
            control: FaultControl::open(control_path, seed)?,
            files: Mutex::default(),
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    fn disk_full_error(&self) -> io::Error {
        self.shared.control.count(&self.shared.control.refused);
        io::Error::from(io::ErrorKind::StorageFull)
    }

    /// Stops counting the buffered bytes of a removed or replaced file.
    fn untrack(&self, removed: Option<Arc<Contents>>) {
        if let Some(removed) = removed {
            let write_buffer = removed.write_buffer.lock();
            removed.is_linked.store(false, Ordering::Relaxed);
            self.shared.control.update_buffered_bytes(write_buffer.bytes(), 0);
        }
    }
}

impl Disk for FaultDisk {
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.shared.real.create_dir_all(dir)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let creates = match mode {
            OpenMode::CreateNew => true,
            OpenMode::OpenOrCreate => !self.shared.real.exists(path)?,
            OpenMode::Existing | OpenMode::ReadOnly => false,
        };
        if creates && self.shared.control.faults().full {
            return Err(self.disk_full_error());
        }
        let mut files = self.shared.files.lock();
        let cached = files.get(path).filter(|_| !creates).cloned();
        let contents = match cached {
            Some(contents) => contents,
            None => {
                // Open read-write even for a reader, because writers share this handle.
                let real = self.shared.real.open(
                    path,
                    match mode {
                        OpenMode::ReadOnly => OpenMode::Existing,
                        OpenMode::CreateNew | OpenMode::OpenOrCreate | OpenMode::Existing => mode,
                    },
                )?;
                let write_buffer = Mutex::new(WriteBuffer::new(real.len()?));
                let is_linked = AtomicBool::new(true);
                let contents = Arc::new(Contents { real, write_buffer, is_linked });
                files.insert(path.to_owned(), contents.clone());
                contents
            }
        };
        Ok(Arc::new(FaultFile {
            disk: self.clone(),
            contents,
            read_only: mode == OpenMode::ReadOnly,
        }))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.shared.real.list(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut files = self.shared.files.lock();
        self.shared.real.rename(from, to)?;
        let replaced = files.remove(to);
        if let Some(contents) = files.remove(from) {
            files.insert(to.to_owned(), contents);
        }
        drop(files);
        self.untrack(replaced);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut files = self.shared.files.lock();
        self.shared.real.remove(path)?;
        let removed = files.remove(path);
        drop(files);
        self.untrack(removed);
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.before_sync()?;
        self.shared.real.sync_dir(dir)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.shared.real.exists(path)
    }

    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>> {
        self.shared.real.lock_dir(dir)
    }

    fn spawn(
        &self,
        name: &str,
        bell: Notifier,
        worker: Box<dyn Worker>,
    ) -> io::Result<WorkerHandle> {
        self.shared.real.spawn(name, bell, worker)
    }

    fn space(&self, path: &Path) -> Option<Space> {
        self.shared.real.space(path)
    }

    fn run_concurrently(&self, threads: usize, work: &(dyn Fn() + Sync)) {
        self.shared.real.run_concurrently(threads, work);
    }

    fn elapsed(&self) -> Duration {
        self.shared.real.elapsed()
    }
}

impl FaultDisk {
    /// Injects the configured delay or failure before a sync.
    fn before_sync(&self) -> io::Result<()> {
        let control = &self.shared.control;
        let faults = control.faults();
        if !faults.sync_delay.is_zero() {
            run_blocking(|| std::thread::sleep(faults.sync_delay));
            control.count(&control.slowed);
        }
        if faults.sync_error {
            control.count(&control.failed);
            return Err(io::Error::from_raw_os_error(IO_ERROR));
        }
        Ok(())
    }
}

#[derive(Debug)]
struct FaultFile {
    disk: FaultDisk,
    contents: Arc<Contents>,
    read_only: bool,
}

impl FaultFile {
    fn check_writable(&self) -> io::Result<()> {
        if self.read_only {
            return Err(io::Error::from(io::ErrorKind::PermissionDenied));
        }
        if self.disk.shared.control.faults().full {
            Err(self.disk.disk_full_error())
        } else {
            Ok(())
        }
    }

    /// Modifies the buffered state and updates the count of buffered bytes.
    fn modify<T>(
        &self,
        work: impl FnOnce(&mut WriteBuffer, &dyn DiskFile) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut write_buffer = self.contents.write_buffer.lock();
        let before = write_buffer.bytes();
        let result = work(&mut write_buffer, &*self.contents.real);
        if self.contents.is_linked.load(Ordering::Relaxed) {
            self.disk.shared.control.update_buffered_bytes(before, write_buffer.bytes());
        }
        result
    }
}

impl DiskFile for FaultFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.contents.write_buffer.lock().len())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.contents.real.allocated_bytes()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let write_buffer = self.contents.write_buffer.lock();
        write_buffer.read(&*self.contents.real, buffer, offset)
    }

    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.check_writable()?;
        // An empty write does not extend a real file either, even past its end.
        if data.is_empty() {
            return Ok(());
        }
        let control = &self.disk.shared.control;
        let early_percent = control.faults().write_back_percent;
        self.modify(|write_buffer, real| {
            for number in write_buffer.write(real, data, offset)? {
                if control.percent(early_percent) {
                    write_buffer.write_back(real, number)?;
                }
            }
            Ok(())
        })
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        self.modify(|write_buffer, _| {
            write_buffer.set_len(len);
            Ok(())
        })
    }

    /// The delay comes first. During it, reads and writes continue, and a power failure still loses
    /// all unsynced data.
    fn sync_data(&self) -> io::Result<()> {
        let before = self.disk.before_sync();
        self.modify(|write_buffer, real| match before {
            Ok(()) => write_buffer.sync(real),
            Err(error) => {
                write_buffer.mark_sync_failed();
                Err(error)
            }
        })
    }
}
