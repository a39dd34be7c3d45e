//! Controls one node's process: start, kill, pause and graceful stop.
//!
//! A node exits when its standard input closes, so none is left running if the lab itself is killed.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Command;

use crate::error::LabError;
use crate::process::Process;

/// Maximum time for a graceful stop, after which the node is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The exit code of a Rust program after a panic.
const PANIC_EXIT_CODE: i32 = 101;

/// A node, which may or may not be running.
pub(crate) struct Node {
    pub(crate) id: usize,
    log: PathBuf,
    running: Option<Process>,
    paused: bool,
    /// The number of times it was started.
    pub(crate) starts: u64,
    /// The exit code of the last process, if it exited on its own.
    pub(crate) exit: Option<i32>,
    has_faulty_disk: bool,
    /// Whether the current process has had a faulty disk, and so may exit with an error.
    may_exit: bool,
    /// The exits that no fault explains.
    crashes: Vec<ExitStatus>,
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
            has_faulty_disk: false,
            may_exit: false,
            crashes: Vec::new(),
        }
    }

    /// Records whether the node's disk fails or is corrupt.
    pub(crate) fn set_faulty_disk(&mut self, is_faulty: bool) {
        self.has_faulty_disk = is_faulty;
        self.may_exit |= is_faulty;
    }

    /// Describes the exits that no fault explains, if there were any. A restart does not erase them.
    pub(crate) fn crash_report(&mut self) -> Option<String> {
        self.is_running();
        let (first, log) = (self.crashes.first()?, self.log.display());
        let times = match self.crashes.len() {
            1 => String::new(),
            count => format!(" {count} times"),
        };
        Some(format!("node {} exited by itself{times} ({first}); see {log}", self.id))
    }

    fn process_error(&self, message: &'static str) -> impl FnOnce(std::io::Error) -> LabError {
        let node = self.id;
        move |source| LabError::Process { node, message, source }
    }

    /// Starts the process unless one is running.
    pub(crate) fn start(&mut self, mut command: Command) -> Result<(), LabError> {
        if self.running.is_some() {
            return Ok(());
        }
        // A third-party node may consist of several processes.
        let started = Process::start_group(&mut command, &self.log);
        self.running = Some(started.map_err(self.process_error("failed to start"))?);
        self.paused = false;
        self.exit = None;
        self.may_exit = self.has_faulty_disk;
        self.starts += 1;
        Ok(())
    }

    /// The ID of the running process.
    pub(crate) fn process_id(&mut self) -> Option<u32> {
        self.is_running();
        self.running.as_ref()?.id()
    }

    /// Whether its process is still running.
    pub(crate) fn is_running(&mut self) -> bool {
        let Some(running) = &mut self.running else {
            return false;
        };
        match running.try_wait() {
            Ok(None) => return true,
            Ok(Some(status)) => {
                self.exit = status.code();
                let is_orderly = self.exit.is_some_and(|code| code != PANIC_EXIT_CODE);
                self.crashes.extend((!(self.may_exit && is_orderly)).then_some(status));
            }
            // If waiting fails, treat the process as gone.
            Err(_) => {}
        }
        self.running = None;
        false
    }

    /// Returns whether there was a process to signal.
    fn signal(&self, signal: Signal) -> Result<bool, LabError> {
        let sent = self.running.as_ref().map_or(Ok(false), |running| running.signal(signal));
        sent.map_err(self.process_error("failed to send a signal"))
    }

    /// Sends SIGKILL and waits for the exit. Returns the process's ID, if one was running.
    pub(crate) async fn kill(&mut self) -> Result<Option<u32>, LabError> {
        let id = self.process_id();
        if let Some(running) = self.running.take() {
            let killed = running.kill().await;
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
            running.close_stdin();
            self.signal(Signal::TERM)?;
        }
        if let Some(running) = &mut self.running
            && running.wait(STOP_TIMEOUT).await.is_none()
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
    pub(crate) fn is_stopped(&mut self) -> bool {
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
