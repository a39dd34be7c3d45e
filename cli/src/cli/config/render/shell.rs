//! Runs the shell commands of `render`: the check of a new file, and the reload.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::job::{Job, JobOptions, Leftovers};
use crate::cli::signal::{ForwardedSignals, exit_code, is_termination};

/// A command exits with this process, but servers that it starts keep running.
const JOB_OPTIONS: JobOptions = JobOptions {
    leftovers: Leftovers::Keep,
    grace: Duration::from_secs(10),
    heartbeat_timeout: None,
};

/// Runs commands, and forwards this process's signals to them.
pub(super) struct Shell {
    pub signals: ForwardedSignals,
    /// The exit code of the termination signal that arrived during a command, if any.
    pub termination: Option<Exit>,
}

impl Shell {
    /// From now on, signals no longer terminate this process.
    pub(super) fn new() -> Result<Self, CliError> {
        Ok(Self { signals: ForwardedSignals::for_command()?, termination: None })
    }

    /// Runs a command, and returns its exit code, or `None` if it timed out. A timeout of zero is no limit. With
    /// `checked_file`, that is its `$1`, and its output goes to standard error.
    pub(super) async fn run(
        &mut self,
        command: &OsStr,
        checked_file: Option<&Path>,
        timeout: Duration,
    ) -> Result<Option<Exit>, CliError> {
        let mut shell: Vec<OsString> = vec!["sh".into(), "-c".into(), command.into(), "sh".into()];
        shell.extend(checked_file.map(OsString::from));
        let mut job = Job::start(&shell, JOB_OPTIONS, |command| {
            if checked_file.is_some() {
                command.stdout(std::io::stderr());
            }
        })?;
        let mut expired = pin!(sleep(timeout));
        loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => {
                    job.forward_signal(signal);
                    if is_termination(signal) {
                        self.termination = Some(exit_code(signal));
                        job.kill_after_grace();
                    }
                }
                exit = job.wait() => return exit.map(Some),
                () = &mut expired, if !timeout.is_zero() => {
                    job.kill().await;
                    return Ok(None);
                }
            }
        }
    }
}
