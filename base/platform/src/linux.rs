//! The implementation for Linux, with its own system calls and `/proc`.

use std::fs::{self, File};
use std::io::{self, IoSliceMut, PipeReader};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate, statfs};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::process::{Pid, Signal, getpid, nice, set_child_subreaper};

use crate::cgroup::Cgroups;
use crate::{CachedRead, Platform, Process};

/// The unit of CPU times in `/proc` (`USER_HZ`).
const TICK_MS: u64 = 10;
/// `BTRFS_SUPER_MAGIC` in `statfs(2)`.
const BTRFS_MAGIC: u32 = 0x9123_683e;

pub(crate) struct Linux;

impl Platform for Linux {
    fn processes(&self) -> Vec<Process> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries
            .filter_map(|entry| read_process(entry.file_name().to_str()?.parse().ok()?))
            .collect()
    }

    fn this_process(&self) -> Option<Process> {
        // Avoids `getsid`, which cannot return 0.
        read_process(getpid().as_raw_pid())
    }

    fn executable(&self) -> io::Result<PathBuf> {
        Ok("/proc/self/exe".into())
    }

    fn share_pipe(&self, pipe: &PipeReader) -> io::Result<String> {
        Ok(format!("/proc/{}/fd/{}", std::process::id(), pipe.as_raw_fd()))
    }

    fn ignores_hangup(&self) -> bool {
        status_number("SigIgn:", 16)
            .is_some_and(|mask| mask & (1 << (Signal::HUP.as_raw() - 1)) != 0)
    }

    fn continuous_clock(&self) -> Option<Duration> {
        let text = fs::read_to_string("/proc/uptime").ok()?;
        Duration::try_from_secs_f64(text.split_ascii_whitespace().next()?.parse().ok()?).ok()
    }

    fn host_name(&self) -> Option<String> {
        Some(fs::read_to_string("/proc/sys/kernel/hostname").ok()?.trim().to_owned())
    }

    fn variable_max_bytes(&self) -> usize {
        // `MAX_ARG_STRLEN` is 32 pages. With pages above 4 KiB, the kernel would allow more.
        128 << 10
    }

    fn adopt_orphans(&self) {
        // Without subreaper support, orphans are reparented to init.
        let _ = set_child_subreaper(Some(getpid()));
    }

    fn lower_thread_priority(&self, niceness: i32) {
        // If this is not permitted, the thread keeps its priority.
        let _ = nice(niceness);
    }

    fn cpu_time(&self) -> Option<Duration> {
        parse_cpu_time(&fs::read("/proc/self/stat").ok()?)
    }

    fn resident_bytes(&self) -> Option<u64> {
        Some(status_number("VmRSS:", 10)? * 1024)
    }

    fn memory_limit_bytes(&self) -> Option<u64> {
        Cgroups::current().memory_limit_bytes()
    }

    fn cpu_limit(&self) -> Option<f64> {
        Cgroups::current().cpu_limit()
    }

    fn is_on_btrfs(&self, path: &Path) -> bool {
        // The field's type depends on the architecture, and the number has 32 bits.
        statfs(path).is_ok_and(|stats| stats.f_type as u32 == BTRFS_MAGIC)
    }

    fn read_cached(&self, file: &File, buffer: &mut [u8], offset: u64) -> CachedRead {
        let wanted = buffer.len();
        match preadv2(file, &mut [IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == wanted => CachedRead::Hit,
            Ok(_) | Err(Errno::AGAIN) => CachedRead::Miss,
            Err(_) => CachedRead::Unsupported,
        }
    }

    fn evict_from_cache(&self, file: &File) {
        // This is only advice, so a failure is harmless.
        let _ = fadvise(file, 0, None, Advice::DontNeed);
    }

    fn punch_hole(&self, file: &File, bytes: Range<u64>) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(file, flags, bytes.start, bytes.end - bytes.start)?)
    }

    fn abstract_socket(&self, name: &[u8]) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(name)
    }
}

/// Reads the number after `label` in `/proc/self/status`.
fn status_number(label: &str, radix: u32) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let rest = status.lines().find_map(|line| line.strip_prefix(label))?;
    u64::from_str_radix(rest.split_ascii_whitespace().next()?, radix).ok()
}

/// Splits `PID (NAME) STATE PARENT GROUP SESSION …` from the state on. The name may contain any byte.
fn stat_fields(stat: &[u8]) -> Option<impl Iterator<Item = &str>> {
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    Some(str::from_utf8(&stat[name_end + 1..]).ok()?.split_ascii_whitespace())
}

fn read_process(pid: i32) -> Option<Process> {
    parse_process(pid, &fs::read(format!("/proc/{pid}/stat")).ok()?)
}

/// Returns `None` if the process has exited.
fn parse_process(pid: i32, stat: &[u8]) -> Option<Process> {
    let mut fields = stat_fields(stat)?;
    if matches!(fields.next()?, "Z" | "X" | "x") {
        return None;
    }
    Some(Process {
        pid: Pid::from_raw(pid)?,
        parent: fields.next()?.parse().ok()?,
        session: fields.nth(1)?.parse().ok()?,
    })
}

/// Sums the user and system time.
fn parse_cpu_time(stat: &[u8]) -> Option<Duration> {
    let mut times = stat_fields(stat)?.skip(11);
    let mut ticks = || times.next()?.parse::<u64>().ok();
    Some(Duration::from_millis((ticks()? + ticks()?) * TICK_MS))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::portable::Portable;

    #[test]
    fn a_name_may_look_like_the_fields_after_it() {
        let stat = b"7 (a) Z 1 (b)) S 5 6 4 0 -1 4194304 90 0 0 0 250 50 0 0\n";
        let process = parse_process(7, stat).unwrap();
        assert_eq!((process.parent, process.session), (5, 4));
        assert_eq!(parse_cpu_time(stat), Some(Duration::from_secs(3)));
        assert_eq!(parse_process(7, b"7 (sh) Z 5 6 4 0\n"), None);
        assert_eq!(parse_process(7, b"7 (sh"), None);
        assert_eq!(parse_cpu_time(b"7 (a) S 1"), None);
        assert!(Linux.cpu_time().is_some() && Linux.resident_bytes().is_some());
    }

    #[test]
    #[ignore = "needs ps"]
    fn the_fallbacks_agree_with_linux() {
        let facts = |platform: &dyn Platform| {
            assert!(platform.continuous_clock().is_some());
            let process = platform.this_process().unwrap();
            let executable = platform.executable().unwrap().canonicalize().unwrap();
            (process.parent, executable, platform.host_name(), platform.ignores_hangup())
        };
        assert_eq!(facts(&Portable), facts(&Linux));
    }
}
