//! Kernel statistics of a store's processes: memory, bytes written to disk and CPU time.
//!
//! Linux only, from `/proc`.

use std::fs::read_to_string;
use std::io;
use std::time::Duration;

/// Length of a CPU time tick in `/proc`, the same on all Linux targets of Rust.
const TICK: Duration = Duration::from_millis(10);

/// Counters summed over several processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// Bytes submitted for writing to disk. Rewrites count again.
    pub write_bytes: u64,
    /// User and system CPU time.
    pub cpu: Duration,
}

impl Usage {
    /// Reads the counters of `pids`.
    ///
    /// # Errors
    ///
    /// Fails if a process has exited or belongs to another user.
    pub fn read(pids: &[u32]) -> io::Result<Self> {
        let mut all = Self::default();
        for pid in pids {
            let io = read_to_string(format!("/proc/{pid}/io"))?;
            all.write_bytes += field(&io, "write_bytes:")?;
            let stat = read_to_string(format!("/proc/{pid}/stat"))?;
            all.cpu += cpu_time(&stat)?;
        }
        Ok(all)
    }

    /// Returns the usage since `earlier`.
    pub fn since(self, earlier: Self) -> Self {
        Self {
            write_bytes: self.write_bytes.saturating_sub(earlier.write_bytes),
            cpu: self.cpu.saturating_sub(earlier.cpu),
        }
    }
}

/// Resident memory of one process, in bytes.
///
/// # Errors
///
/// Fails if the process has exited.
pub fn resident_bytes(pid: u32) -> io::Result<u64> {
    let status = read_to_string(format!("/proc/{pid}/status"))?;
    Ok(field(&status, "VmRSS:")? * 1024)
}

/// Peak memory of a process since [`forget_peak`], in bytes.
///
/// # Errors
///
/// Fails if the process has exited.
pub fn peak_bytes(pid: u32) -> io::Result<u64> {
    let status = read_to_string(format!("/proc/{pid}/status"))?;
    Ok(field(&status, "VmHWM:")? * 1024)
}

/// Resets a process's peak memory to its current usage.
///
/// # Errors
///
/// Fails if the process has exited or belongs to another user.
pub fn forget_peak(pid: u32) -> io::Result<()> {
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5")
}

/// Parses the number after `name` at the start of a line.
fn field(text: &str, name: &str) -> io::Result<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(name))
        .and_then(|rest| rest.split_whitespace().next())
        .and_then(|number| number.parse().ok())
        .ok_or_else(|| io::Error::other(format!("no {name} field in /proc")))
}

/// Parses user and system time from a `stat` line. The process name may contain spaces and brackets.
fn cpu_time(stat: &str) -> io::Result<Duration> {
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let mut times = after_name.split_whitespace().skip(11).take(2);
    let mut next = || times.next().and_then(|ticks| ticks.parse::<u32>().ok());
    match (next(), next()) {
        (Some(user), Some(system)) => Ok(TICK * (user + system)),
        _ => Err(io::Error::other("no CPU times in /proc")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn this_process_has_memory_and_counters() {
        let pid = std::process::id();
        assert!(resident_bytes(pid).unwrap() > 1 << 20);
        Usage::read(&[pid]).unwrap();
    }

    #[test]
    fn the_peak_of_memory_is_measured_anew() {
        let pid = std::process::id();
        drop(std::hint::black_box(vec![1_u8; 64 << 20]));
        let before = peak_bytes(pid).unwrap();
        forget_peak(pid).unwrap();
        assert!(peak_bytes(pid).unwrap() <= before);
        assert!(peak_bytes(pid).unwrap() >= resident_bytes(pid).unwrap() / 2);
    }

    #[test]
    fn names_with_brackets_do_not_shift_the_times() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 1 0 0 0 12 30 0 0 20 0 1 0 1 1 1";
        assert_eq!(cpu_time(stat).unwrap(), Duration::from_millis(420));
    }
}
