//! The calls that only Linux has, and their fallbacks for other Unix systems.
//!
//! The fallbacks are compiled everywhere. [`PORTABLE_VARIABLE`] selects them on Linux, so that tests can run them.

#[cfg(target_os = "linux")]
mod cgroup;
#[cfg(target_os = "linux")]
mod linux;
mod portable;

use std::fs::File;
use std::io::{self, PipeReader};
use std::ops::Range;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::process::Pid;

/// If this environment variable is set, a process uses the fallbacks on Linux too.
pub const PORTABLE_VARIABLE: &str = "QUORATE_PORTABLE";

/// Returns the implementation for this operating system.
pub fn platform() -> &'static dyn Platform {
    static CURRENT: LazyLock<&'static dyn Platform> = LazyLock::new(select);
    *CURRENT
}

fn select() -> &'static dyn Platform {
    #[cfg(target_os = "linux")]
    if std::env::var_os(PORTABLE_VARIABLE).is_none() {
        return &linux::Linux;
    }
    &portable::Portable
}

/// A process that has not exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process {
    /// Its ID.
    pub pid: Pid,
    /// Its parent's ID.
    pub parent: i32,
    /// Its session; 0 for one outside this container. Fallback: its process group, which a daemon also leaves.
    pub session: i32,
}

/// The outcome of a non-blocking read from the page cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CachedRead {
    /// All bytes were read.
    Hit,
    /// Some bytes are not cached.
    Miss,
    /// The OS or file system does not support non-blocking reads.
    Unsupported,
}

/// The services that differ between operating systems. Those with a default body exist only on Linux.
pub trait Platform: Sync {
    /// All live processes; empty if they cannot be listed.
    fn processes(&self) -> Vec<Process>;

    /// This process; `None` if processes cannot be listed.
    fn this_process(&self) -> Option<Process>;

    /// A path that runs this program. On Linux, it does so even after the file was replaced.
    fn executable(&self) -> io::Result<PathBuf>;

    /// A path at which a child process can open `pipe`. With the fallback, all later children inherit the pipe.
    fn share_pipe(&self, pipe: &PipeReader) -> io::Result<String>;

    /// Whether this process ignores SIGHUP, as under `nohup`. False if that cannot be determined.
    fn ignores_hangup(&self) -> bool;

    /// A clock that keeps running while the machine is suspended, unlike `Instant`. Fallback: the wall clock.
    fn continuous_clock(&self) -> Option<Duration>;

    /// The name of this machine.
    fn host_name(&self) -> Option<String>;

    /// Maximum size of one environment variable: `NAME=VALUE` and a zero byte.
    fn variable_max_bytes(&self) -> usize {
        usize::MAX
    }

    /// Makes this process the parent of its orphaned descendants (a subreaper).
    fn adopt_orphans(&self) {}

    /// Lowers the priority of the calling thread alone, if that is permitted.
    fn lower_thread_priority(&self, _niceness: i32) {}

    /// The CPU time that this process has used.
    fn cpu_time(&self) -> Option<Duration> {
        None
    }

    /// The resident memory of this process.
    fn resident_bytes(&self) -> Option<u64> {
        None
    }

    /// The memory limit of this process's container or service.
    fn memory_limit_bytes(&self) -> Option<u64> {
        None
    }

    /// The CPU limit of this process's container or service, in CPUs.
    fn cpu_limit(&self) -> Option<f64> {
        None
    }

    /// Whether `path` is on btrfs, which frees an extent only when all of it is unused.
    fn is_on_btrfs(&self, _path: &Path) -> bool {
        false
    }

    /// Fills `buffer` if that needs no disk access.
    fn read_cached(&self, _file: &File, _buffer: &mut [u8], _offset: u64) -> CachedRead {
        CachedRead::Unsupported
    }

    /// Advises the OS that the file's synced contents will not be read again.
    fn evict_from_cache(&self, _file: &File) {}

    /// Replaces `bytes` with zeros that take no space.
    fn punch_hole(&self, _file: &File, _bytes: Range<u64>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The address of a Unix socket in the abstract namespace.
    fn abstract_socket(&self, _name: &[u8]) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
