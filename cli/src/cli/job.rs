//! Runs a child program and manages its descendants.
//!
//! The program stays in the command's process group, so the terminal treats both as one job: the program can
//! read from it, receives Ctrl-C and Ctrl-Z once, and works in pipelines. Its processes are tracked by
//! ancestry, not by group, and an intermediate `guard` terminates them however the command exits.

use std::ffi::OsString;
use std::io::{PipeReader, PipeWriter, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use quorate_platform::platform;
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::descendants;
use super::error::CliError;
use super::exit::Exit;
use super::guard::{self, GuardArgs};

/// Default grace period before a program is killed.
pub(super) const KILL_AFTER: &str = "10s";
/// Maximum time for the guard to kill all processes. After that, this process kills them itself.
const GUARD_EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Supervision options for a program.
#[derive(Clone, Copy)]
pub(super) struct JobOptions {
    /// What happens to its leftover processes.
    pub(super) leftovers: Leftovers,
    /// Grace period before it is killed.
    pub(super) grace: Duration,
    /// The program is killed if this process stalls for this long; `None` disables the check.
    pub(super) heartbeat_timeout: Option<Duration>,
}

/// What happens to leftover processes when a program exits on its own.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leftovers {
    /// They are terminated, except for daemons in their own session.
    Terminate,
    /// They keep running.
    Keep,
}

/// A running program.
pub(super) struct Job {
    guard: Child,
    /// The pipe that the guard reads. Closing it makes the guard kill all processes.
    pipe: Option<(PipeReader, PipeWriter)>,
    grace: Duration,
    kill_deadline: Option<Instant>,
}

impl Job {
    /// Starts a program, with its environment set up by `prepare`. If it cannot be run, the guard reports the
    /// error and exits with the corresponding code.
    pub(super) fn start(
        command: &[OsString],
        options: JobOptions,
        prepare: impl FnOnce(&mut Command),
    ) -> Result<Self, CliError> {
        let failed = |error| CliError::file("start", guard::NAME.as_ref(), error);
        if platform().this_process().is_none() {
            let problem = "failed to list processes, so the command could not be stopped";
            return Err(CliError::refused(
                Exit::Failed,
                problem,
                "mount /proc, or install /bin/ps",
            ));
        }
        let terminates_leftovers = options.leftovers == Leftovers::Terminate;
        if terminates_leftovers {
            // If the guard is killed, its orphans are reparented to this process.
            platform().adopt_orphans();
        }
        let (reader, writer) = std::io::pipe().map_err(failed)?;
        let guard_args = GuardArgs {
            pipe_path: platform().share_pipe(&reader).map_err(failed)?,
            grace: terminates_leftovers.then_some(options.grace),
            heartbeat_timeout: options.heartbeat_timeout,
        };
        let mut guard = Command::new(platform().executable().map_err(failed)?);
        guard.arg0(guard::NAME);
        guard.args(guard_args.arguments()).args(command);
        prepare(&mut guard);
        Ok(Self {
            guard: guard.spawn().map_err(failed)?,
            pipe: Some((reader, writer)),
            grace: options.grace,
            kill_deadline: None,
        })
    }
    /// Waits until the program and its descendants have exited. Returns the program's exit code, or 128 plus
    /// the signal number, as shells do.
    pub(super) async fn wait(&mut self) -> Result<Exit, CliError> {
        loop {
            let kill_deadline = self.kill_deadline;
            let time = async {
                match kill_deadline {
                    Some(at) => tokio::time::sleep_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                status = self.guard.wait() => {
                    let failed = |error| CliError::file("wait for", guard::NAME.as_ref(), error);
                    let status = status.map_err(failed)?;
                    if status.signal().is_some() {
                        descendants::kill_all().await;
                    }
                    // Reap the guard's orphans that exited with it.
                    descendants::reap(|_, _| ());
                    return Ok(exit(status));
                }
                () = time => {
                    self.kill_deadline = None;
                    self.pipe = None;
                }
            }
        }
    }

    /// Forwards a signal, unless the program also received it from a terminal or service manager.
    pub(super) fn forward_signal(&mut self, signal: Signal) {
        if let Ok(byte) = u8::try_from(signal.as_raw()) {
            self.send(byte);
        }
    }

    /// Sends a heartbeat to show that this process has not stalled.
    pub(super) fn send_heartbeat(&mut self) {
        self.send(guard::HEARTBEAT);
    }

    fn send(&mut self, byte: u8) {
        if let Some((_, writer)) = &mut self.pipe {
            // If the guard has exited, waiting for it detects that.
            let _ = writer.write_all(&[byte]);
        }
    }

    /// Starts the grace period, after which the program is killed.
    pub(super) fn kill_after_grace(&mut self) {
        self.kill_deadline.get_or_insert(Instant::now() + self.grace);
    }

    /// Kills the program and its descendants without a grace period.
    pub(super) async fn kill(&mut self) {
        self.pipe = None;
        if tokio::time::timeout(GUARD_EXIT_TIMEOUT, self.guard.wait()).await.is_err() {
            descendants::kill_all().await;
        }
    }
}

fn exit(status: ExitStatus) -> Exit {
    let signal = status.signal().map(|signal| 128 + signal);
    let code = status.code().or(signal);
    Exit::Command(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1))
}
