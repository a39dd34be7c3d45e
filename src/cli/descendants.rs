//! Finds and signals the descendants of this process, even those that have created their own process groups,
//! as shells with job control and `timeout` do.
//!
//! To find all of them, this process must be their subreaper (`adopt_orphans`).

use std::fs;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use tokio::time::Instant;

/// Interval between checks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for processes to exit after SIGKILL. Any that are blocked in disk or network I/O, or
/// belong to another user, are then left to the OS.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// A process, as listed in `/proc`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Process {
    pid: Pid,
    parent: i32,
    /// Session ID; 0 for a session outside this container.
    session: i32,
}

/// Makes this process the subreaper of its orphaned descendants.
pub(super) fn adopt_orphans() {
    // Without subreaper support, orphans are reparented to init and cannot be found.
    let _ = set_child_subreaper(Some(getpid()));
}

/// Reaps exited children and reports each one's exit code, using the shell convention (128 + signal).
pub(super) fn reap(mut on_exit: impl FnMut(Pid, u8)) {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        let signal = status.terminating_signal().map(|signal| 128 + signal);
        if let Some(code) = status.exit_status().or(signal) {
            on_exit(pid, u8::try_from(code).unwrap_or(1));
        }
    }
}

/// All live descendants of this process.
pub(super) fn all() -> Vec<Process> {
    let dir = fs::read_dir("/proc").into_iter().flatten().flatten();
    let stats = dir.filter_map(|entry| read(entry.file_name().to_str()?.parse().ok()?));
    descendants_of(getpid().as_raw_pid(), stats.collect())
}

/// The descendants that are still in this process's session, which excludes daemons.
pub(super) fn in_this_session() -> Vec<Process> {
    // Avoids `getsid`, which cannot return 0.
    let current = read(getpid().as_raw_pid());
    let mut found = all();
    found.retain(|process| current.is_some_and(|current| current.session == process.session));
    found
}

/// Sends a signal to each process.
pub(super) fn signal(processes: &[Process], number: Signal) {
    for process in processes {
        // The process may have just exited.
        let _ = kill_process(process.pid, number);
    }
}

/// Kills all descendants without a grace period.
pub(super) async fn kill_all() {
    kill(all).await;
}

/// Sends SIGTERM to the processes that the closure returns, then SIGKILL after `grace`.
pub(super) async fn terminate(remaining: impl Fn() -> Vec<Process>, grace: Duration) {
    let deadline = Instant::now() + grace;
    signal(&remaining(), Signal::TERM);
    while !remaining().is_empty() {
        if Instant::now() >= deadline {
            return kill(remaining).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        reap(|_, _| ());
    }
}

async fn kill(remaining: impl Fn() -> Vec<Process>) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    loop {
        let found = remaining();
        if found.is_empty() || Instant::now() >= deadline {
            return;
        }
        signal(&found, Signal::KILL);
        tokio::time::sleep(POLL_INTERVAL).await;
        reap(|_, _| ());
    }
}

fn descendants_of(root: i32, mut others: Vec<Process>) -> Vec<Process> {
    let mut found: Vec<Process> = Vec::new();
    let mut parents = vec![root];
    while let Some(parent) = parents.pop() {
        let (children, rest) = others.into_iter().partition(|one| one.parent == parent);
        others = rest;
        let children: Vec<Process> = children;
        parents.extend(children.iter().map(|child| child.pid.as_raw_pid()));
        found.extend(children);
    }
    found
}

fn read(pid: i32) -> Option<Process> {
    parse(pid, &fs::read(format!("/proc/{pid}/stat")).ok()?)
}

/// Parses `/proc/PID/stat`: `PID (NAME) STATE PARENT GROUP SESSION …`, where the name may contain any
/// character. Returns `None` if the process has exited.
fn parse(pid: i32, stat: &[u8]) -> Option<Process> {
    let name_end = stat.iter().rposition(|byte| *byte == b')')?;
    let rest = std::str::from_utf8(&stat[name_end + 1..]).ok()?;
    let mut fields = rest.split_ascii_whitespace();
    if matches!(fields.next()?, "Z" | "X" | "x") {
        return None;
    }
    let parent = fields.next()?.parse().ok()?;
    let session = fields.nth(1)?.parse().ok()?;
    let pid = Pid::from_raw(pid)?;
    Some(Process {
        pid,
        parent,
        session,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_name_may_look_like_the_fields_after_it() {
        let process = parse(7, b"7 (a) Z 1 (b)) S 5 6 4 0 -1 0\n").unwrap();
        assert_eq!((process.parent, process.session), (5, 4));
        assert_eq!(parse(7, b"7 (sh) Z 5 6 4 0\n"), None);
        assert_eq!(parse(7, b"7 (sh"), None);
    }

    #[test]
    fn finds_exactly_the_descendants() {
        let process = |pid: i32, parent: i32| Process {
            pid: Pid::from_raw(pid).unwrap(),
            parent,
            session: 1,
        };
        let others = vec![process(2, 1), process(9, 8), process(8, 5), process(5, 3)];
        let mut found: Vec<i32> = descendants_of(3, others)
            .iter()
            .map(|one| one.pid.as_raw_pid())
            .collect();
        found.sort_unstable();
        assert_eq!(found, [5, 8, 9]);
    }
}
