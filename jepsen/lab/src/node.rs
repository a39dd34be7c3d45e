//! Controls one node's process: start, kill, pause and graceful stop.
//!
//! A node exits when its standard input closes, so none is left running if the lab itself is killed.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, ChildStdin, Command};

use crate::error::LabError;

/// Maximum time for a graceful stop, after which the node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// A node, which may or may not be running.
pub(crate) struct Node {
    pub(crate) id: usize,
    log: PathBuf,
    running: Option<Running>,
    paused: bool,
    /// The number of times it was started.
    pub(crate) starts: u64,
    /// The exit code of the last process, if it exited on its own.
    pub(crate) exit: Option<i32>,
}

/// Kills a process group when dropped, because a third-party program may have started other processes.
pub(crate) struct ProcessGroup(Option<Pid>);

impl ProcessGroup {
    /// `leader` must have been started in a group of its own.
    pub(crate) fn of(leader: &Child) -> Self {
        Self(
            leader
                .id()
                .and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)),
        )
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

struct Running {
    _group: ProcessGroup,
    child: Child,
    /// Kept open for as long as the node should run.
    stdin: Option<ChildStdin>,
}

impl Node {
    pub(crate) fn new(id: usize, log: PathBuf) -> Self {
        Self {
            id,
            log,
            running: None,
            paused: false,
            starts: 0,
            exit: None,
        }
    }

    fn process_error(&self, message: &'static str) -> impl FnOnce(std::io::Error) -> LabError {
        let node = self.id;
        move |source| LabError::Process {
            node,
            message,
            source,
        }
    }

    /// Starts the process unless one is running.
    pub(crate) fn start(&mut self, mut command: Command) -> Result<(), LabError> {
        if self.running.is_some() {
            return Ok(());
        }
        let log = File::options().append(true).create(true).open(&self.log);
        let log = log.map_err(|error| LabError::file(&self.log, error))?;
        let stdout = log.try_clone();
        let stdout = stdout.map_err(|error| LabError::file(&self.log, error))?;
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(log)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(self.process_error("failed to start"))?;
        let stdin = child.stdin.take();
        self.running = Some(Running {
            _group: ProcessGroup::of(&child),
            child,
            stdin,
        });
        self.paused = false;
        self.exit = None;
        self.starts += 1;
        Ok(())
    }

    /// The ID of the running process.
    pub(crate) fn process_id(&self) -> Option<u32> {
        self.running.as_ref()?.child.id()
    }

    /// Whether its process is still running.
    pub(crate) fn is_running(&mut self) -> bool {
        let Some(running) = &mut self.running else {
            return false;
        };
        match running.child.try_wait() {
            Ok(None) => return true,
            Ok(Some(status)) => self.exit = status.code(),
            // If waiting fails, treat the process as gone.
            Err(_) => {}
        }
        self.running = None;
        false
    }

    /// Signals the node's process group, because a third-party node may consist of several processes.
    fn signal(&self, signal: Signal) -> Result<bool, LabError> {
        let pid = self.process_id().and_then(|id| i32::try_from(id).ok());
        let Some(pid) = pid.and_then(Pid::from_raw) else {
            return Ok(false);
        };
        kill_process_group(pid, signal)
            .map_err(|error| self.process_error("failed to send a signal")(error.into()))?;
        Ok(true)
    }

    /// Sends SIGKILL and waits for the exit. Returns the process's ID, if one was running.
    pub(crate) async fn kill(&mut self) -> Result<Option<u32>, LabError> {
        let id = self.process_id();
        // This can fail if the process has just exited.
        let _ = self.signal(Signal::KILL);
        if let Some(mut running) = self.running.take() {
            let killed = running.child.kill().await;
            killed.map_err(self.process_error("failed to kill the process"))?;
        }
        self.paused = false;
        Ok(id)
    }

    /// Stops the node gracefully and waits for the exit.
    pub(crate) async fn stop(&mut self) -> Result<Option<u32>, LabError> {
        let id = self.process_id();
        self.resume()?;
        if let Some(running) = &mut self.running {
            drop(running.stdin.take());
            self.signal(Signal::TERM)?;
        }
        if let Some(running) = &mut self.running
            && tokio::time::timeout(STOP_TIMEOUT, running.child.wait())
                .await
                .is_err()
        {
            return self.kill().await;
        }
        self.running = None;
        Ok(id)
    }

    /// Sends SIGSTOP. Returns whether there was a process to pause.
    pub(crate) fn pause(&mut self) -> Result<bool, LabError> {
        self.paused = self.signal(Signal::STOP)?;
        Ok(self.paused)
    }

    /// Sends SIGCONT if the process is paused.
    pub(crate) fn resume(&mut self) -> Result<(), LabError> {
        if std::mem::take(&mut self.paused) {
            self.signal(Signal::CONT)?;
        }
        Ok(())
    }

    /// Whether the OS reports the process as stopped.
    pub(crate) fn is_stopped(&self) -> bool {
        let Some(id) = self.process_id() else {
            return false;
        };
        // The format is "PID (NAME) STATE …". The name may contain anything, so split at the last `)`.
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat"));
        let stat = stat.unwrap_or_default();
        let state = stat.rsplit_once(')').map(|(_, rest)| rest.trim_start());
        state.is_some_and(|state| state.starts_with('T'))
    }
}
