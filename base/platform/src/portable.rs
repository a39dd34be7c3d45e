//! The fallbacks, which need only `ps`, `sh`, `uname` and `/dev/fd`.

use std::io::{self, PipeReader};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::process::{Pid, getpid};

use crate::{Platform, Process};

pub(crate) struct Portable;

impl Platform for Portable {
    fn processes(&self) -> Vec<Process> {
        let columns = ["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid=", "-o", "stat="];
        let Some((ps, table)) = run("/bin/ps", &columns) else {
            return Vec::new();
        };
        table.lines().filter_map(parse_row).filter(|process| process.pid != ps).collect()
    }

    fn this_process(&self) -> Option<Process> {
        self.processes().into_iter().find(|process| process.pid == getpid())
    }

    fn executable(&self) -> io::Result<PathBuf> {
        std::env::current_exe()
    }

    fn share_pipe(&self, pipe: &PipeReader) -> io::Result<String> {
        fcntl_setfd(pipe, FdFlags::empty())?;
        Ok(format!("/dev/fd/{}", pipe.as_raw_fd()))
    }

    fn ignores_hangup(&self) -> bool {
        // A child inherits ignored signals. Asking `sigaction` would need unsafe code.
        run("/bin/sh", &["-c", "kill -HUP $$"]).is_some()
    }

    fn continuous_clock(&self) -> Option<Duration> {
        UNIX_EPOCH.elapsed().ok()
    }

    fn host_name(&self) -> Option<String> {
        Some(run("uname", &["-n"])?.1.trim().to_owned())
    }
}

/// Runs a program out of reach of the terminal's signals. Returns its ID and output if it succeeds.
fn run(program: &str, arguments: &[&str]) -> Option<(Pid, String)> {
    let mut command = Command::new(program);
    command.args(arguments).process_group(0);
    let child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().ok()?;
    let pid = Pid::from_child(&child);
    let output = child.wait_with_output().ok().filter(|it| it.status.success())?;
    Some((pid, String::from_utf8(output.stdout).ok()?))
}

/// Parses a line of `ps`. Returns `None` if the process has exited.
fn parse_row(row: &str) -> Option<Process> {
    let mut fields = row.split_ascii_whitespace();
    let mut number = || fields.next()?.parse::<i32>().ok();
    let process = Process { pid: Pid::from_raw(number()?)?, parent: number()?, session: number()? };
    (!fields.next()?.starts_with('Z')).then_some(process)
}
