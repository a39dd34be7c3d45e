//! The disk abstraction: the only way for storage code to access files, directories and threads.
//!
//! The log and the engine use the traits [`Disk`] and [`DiskFile`]. [`RealDisk`] calls the
//! operating system. [`SimDisk`] is an in-memory disk that can lose unsynced data. [`FaultDisk`] is
//! a real disk that loses unsynced data when its process is killed. The disk also starts background
//! workers ([`Worker`]), because it determines how they wait: on a thread for a real disk, in a
//! task for a simulated one. This module defines no file formats.

mod blocking;
pub mod fault;
mod lock;
mod real;
mod reserved;
pub mod sim;
mod space;
mod worker;

use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use blocking::run_blocking;
pub use blocking::run_in_background;
pub use fault::FaultDisk;
pub use lock::DiskMutex;
pub use real::RealDisk;
pub use reserved::{BALLAST_FILE, ReservedDisk};
pub use sim::SimDisk;
pub use space::Space;
pub use worker::{NextStep, Notifier, Worker, WorkerHandle};

/// The usual size of a page in the operating system's page cache.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// How [`Disk::open`] handles an existing or missing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// The file must not exist; it is created empty.
    CreateNew,
    /// The file is created empty if it does not exist.
    OpenOrCreate,
    /// The file must exist; it is opened for reading and writing.
    Existing,
    /// The file must exist; it is opened read-only.
    ReadOnly,
}

/// An exclusive lock on a directory. It is released when dropped, or when the process exits for any
/// reason.
pub trait DirLock: Send + Sync + Debug {}

/// A disk: its directories and files, and the workers that perform I/O on it.
///
/// A create, rename or remove survives a power failure only after [`Disk::sync_dir`] on its
/// directory, and file contents only after [`DiskFile::sync_data`].
pub trait Disk: Send + Sync + Debug {
    /// Durably creates a directory and any missing parents.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Opens a file.
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;

    /// Lists the files in `dir`, sorted by name. Omits subdirectories.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Renames a file within its directory, replacing any file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the directory entries of `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Whether a file or directory exists at `path`.
    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Locks a directory exclusively, with an advisory lock on the file `LOCK` in it. Fails with
    /// [`io::ErrorKind::WouldBlock`] if it is already locked.
    fn lock_dir(&self, dir: &Path) -> io::Result<Box<dyn DirLock>>;

    /// Starts a background worker that is woken by `bell`.
    ///
    /// A real disk runs it on a thread called `name`. A simulated disk runs it as a task on the
    /// current tokio runtime, or on a thread if there is no runtime.
    fn spawn(
        &self,
        name: &str,
        bell: Notifier,
        worker: Box<dyn Worker>,
    ) -> io::Result<WorkerHandle>;

    /// Runs `work` on up to `threads` threads at once, including this one, and waits for all of them. A
    /// simulated disk runs it once.
    fn run_concurrently(&self, _threads: usize, work: &(dyn Fn() + Sync)) {
        work();
    }

    /// Permanently lowers the CPU priority of the calling worker. Has an effect only if the worker
    /// has its own thread.
    fn give_way(&self) {}

    /// Blocks the calling worker. Has an effect only if the worker has its own thread.
    fn pause(&self, _time: Duration) {}

    /// The space of the file system that holds `path`, or `None` if it is unknown or unlimited.
    fn space(&self, path: &Path) -> Option<Space>;

    /// Lets a [`ReservedDisk`] take back the space that it has given up. Call this periodically.
    fn refill_ballast(&self) {}

    /// Monotonic time since an arbitrary origin, for measuring disk latency.
    fn elapsed(&self) -> Duration;

    /// Atomically replaces a small file: after a power failure it holds either its old contents or
    /// all of `data`. The change is durable when this returns.
    fn write_atomically(&self, path: &Path, data: &[u8]) -> io::Result<()> {
        let (dir, temporary) = temporary_path(path)?;
        let file = self.open(&temporary, OpenMode::OpenOrCreate)?;
        file.set_len(0)?;
        file.write_at(data, 0)?;
        file.sync_data()?;
        self.rename(&temporary, path)?;
        self.sync_dir(dir)
    }

    /// Reads an entire small file.
    fn read_whole(&self, path: &Path) -> io::Result<Vec<u8>> {
        let file = self.open(path, OpenMode::ReadOnly)?;
        let len = usize::try_from(file.len()?).map_err(io::Error::other)?;
        let mut data = vec![0; len];
        file.read_at(&mut data, 0)?;
        Ok(data)
    }
}

/// An open file. Positions and lengths are in bytes.
pub trait DiskFile: Send + Sync + Debug {
    /// The file's length.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file has no bytes.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buffer` from `offset`. Fails with [`io::ErrorKind::UnexpectedEof`] if the file is too
    /// short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;

    /// Writes all of `data` at `offset`, extending the file if necessary.
    fn write_at(&self, data: &[u8], offset: u64) -> io::Result<()>;

    /// As [`DiskFile::write_at`], for a large region that small writes will later overwrite.
    fn write_pages(&self, data: &[u8], offset: u64) -> io::Result<()> {
        self.write_at(data, offset)
    }

    /// Preallocates space by writing zeros, for data that will arrive in small writes.
    fn fill(&self, zeros: &[u8], offset: u64) -> io::Result<()> {
        self.write_pages(zeros, offset)
    }

    /// The space that the file takes, which excludes its holes.
    fn allocated_bytes(&self) -> io::Result<u64>;

    /// Takes space for `bytes`, extending the file if necessary. Their contents are then unspecified.
    fn allocate(&self, _bytes: Range<u64>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Replaces `bytes` with zeros that take no space. The length does not change.
    fn punch_hole(&self, _bytes: Range<u64>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Advises the operating system that the synced contents will not be read again.
    fn evict_from_cache(&self) {}

    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Makes the contents and length durable. A failure is fatal: data written since the last
    /// successful sync may be lost, and a retry cannot detect that.
    fn sync_data(&self) -> io::Result<()>;
}

/// Returns the directory and the temporary path that [`Disk::write_atomically`] uses.
fn temporary_path(path: &Path) -> io::Result<(&Path, std::path::PathBuf)> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::Error::from(io::ErrorKind::InvalidInput));
    };
    let mut temporary = name.to_os_string();
    temporary.push(".tmp");
    Ok((dir, dir.join(temporary)))
}
