//! Starts, signals, waits for and kills a process whose output goes to a log. The lab runs its nodes this way,
//! and so do the tests on real processes.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, kill_process_group, test_kill_process_group};
use tokio::process::{Child, ChildStdin, Command};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);
const GROUP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A child process, which is killed when this is dropped.
pub struct Process {
    group: Option<ProcessGroup>,
    child: Child,
    /// Kept open for as long as the process should run.
    stdin: Option<ChildStdin>,
}

/// Kills a process group when dropped, because a third-party program may have started other processes.
pub(crate) struct ProcessGroup(Option<Pid>);

fn pid_of(child: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(child.id()?).ok()?)
}

impl ProcessGroup {
    /// `leader` must have been started in a group of its own.
    pub(crate) fn of(leader: &Child) -> Self {
        Self(pid_of(leader))
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The group may already be empty.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl Process {
    /// Starts a process and appends its output to `log`. It stays in the caller's process group, so Ctrl-C
    /// reaches it.
    ///
    /// # Errors
    ///
    /// If the log cannot be opened, or the program cannot be run.
    pub fn start(command: &mut Command, log: &Path) -> io::Result<Self> {
        let file = File::options().append(true).create(true).open(log);
        let file = file.map_err(|error| {
            io::Error::new(error.kind(), format!("failed to open {}: {error}", log.display()))
        })?;
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(file.try_clone()?)
            .stderr(file)
            .kill_on_drop(true)
            .spawn()?;
        Ok(Self { group: None, stdin: child.stdin.take(), child })
    }

    /// Starts a process in a group of its own. Signals, and the final kill, also reach its descendants.
    ///
    /// # Errors
    ///
    /// See [`Process::start`].
    pub fn start_group(command: &mut Command, log: &Path) -> io::Result<Self> {
        let mut process = Self::start(command.process_group(0), log)?;
        process.group = Some(ProcessGroup::of(&process.child));
        Ok(process)
    }

    /// The process ID, until its exit has been observed.
    pub fn id(&self) -> Option<u32> {
        self.child.id()
    }

    /// Sends a signal. Returns whether there was a process to receive it.
    ///
    /// # Errors
    ///
    /// If the OS refuses, which it may do just after the process has exited.
    pub fn signal(&self, signal: Signal) -> io::Result<bool> {
        let Some(pid) = pid_of(&self.child) else {
            return Ok(false);
        };
        match self.group {
            Some(_) => kill_process_group(pid, signal)?,
            None => kill_process(pid, signal)?,
        }
        Ok(true)
    }

    /// Closes standard input, which stops a server that was started with `--stdin-watch`.
    pub(crate) fn close_stdin(&mut self) {
        self.stdin = None;
    }

    /// The exit status, or `None` while the process runs.
    ///
    /// # Errors
    ///
    /// If the OS fails to report it.
    pub fn try_wait(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits for the exit. Returns `None` if none was observed in time.
    pub async fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        tokio::time::timeout(timeout, self.child.wait()).await.ok()?.ok()
    }

    /// Waits until the process and the rest of its group have exited.
    pub(crate) async fn wait_for_group(&mut self) {
        // If waiting fails, the group still shows whether the process exists.
        let _ = self.child.wait().await;
        let group = self.group.as_ref().and_then(|group| group.0);
        while group.is_some_and(|group| test_kill_process_group(group).is_ok()) {
            tokio::time::sleep(GROUP_POLL_INTERVAL).await;
        }
    }

    /// Sends SIGKILL and waits for the exit.
    pub(crate) async fn kill(mut self) -> io::Result<()> {
        // This can fail if the process has just exited.
        let _ = self.signal(Signal::KILL);
        self.child.kill().await
    }

    /// Blocks the thread until the process has exited, and kills it once `grace` has passed. For destructors,
    /// which cannot await.
    pub fn reap(&mut self, grace: Duration) {
        let deadline = Instant::now() + grace;
        while matches!(self.try_wait(), Ok(None)) {
            if Instant::now() >= deadline {
                // This can fail if the process has just exited.
                let _ = self.signal(Signal::KILL);
            }
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }
}
