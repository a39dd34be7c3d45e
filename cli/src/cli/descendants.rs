//! Finds and signals the descendants of this process, even those that have created their own process groups,
//! as shells with job control and `timeout` do.
//!
//! To find all of them, this process must be their subreaper (`Platform::adopt_orphans`). Other systems than
//! Linux have none, so a process whose parent has exited is not found there.

use std::time::Duration;

use quorate_platform::{Process, platform};
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::time::Instant;

/// Interval between checks for remaining processes.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to wait for processes to exit after SIGKILL. Any that are blocked in disk or network I/O, or
/// belong to another user, are then left to the OS.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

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
    descendants_of(getpid().as_raw_pid(), platform().processes())
}

/// The descendants that are still in this process's session, which excludes daemons.
pub(super) fn in_this_session() -> Vec<Process> {
    let current = platform().this_process();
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn finds_exactly_the_descendants() {
        let process = |pid: i32, parent: i32| Process {
            pid: Pid::from_raw(pid).unwrap(),
            parent,
            session: 1,
        };
        let others = vec![process(2, 1), process(9, 8), process(8, 5), process(5, 3)];
        let mut found: Vec<i32> =
            descendants_of(3, others).iter().map(|one| one.pid.as_raw_pid()).collect();
        found.sort_unstable();
        assert_eq!(found, [5, 8, 9]);
    }
}
