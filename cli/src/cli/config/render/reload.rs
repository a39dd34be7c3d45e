//! `render --on-change`: delivers each version, and returns to the last content that worked after a failure.

use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent};
use tokio::time::sleep;

use super::RenderArgs;
use super::output_file::OutputFile;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::job::{Job, JobOptions, Leftovers};
use crate::cli::output::Output;
use crate::cli::signal::{ForwardedSignals, is_termination};

/// The delay before a failed delivery is retried. It doubles from the minimum to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The maximum while the previous content works, because each attempt can disturb the program.
const REJECTED_RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// The --on-change command exits with this process, but servers that it starts keep running.
const JOB_OPTIONS: JobOptions = JobOptions {
    leftovers: Leftovers::Keep,
    grace: Duration::from_secs(10),
    heartbeat_timeout: None,
};

/// Why this process exits.
enum Stop {
    Signal,
    Error(CliError),
}

pub(super) struct Reloader<'a> {
    pub args: &'a RenderArgs,
    pub command: &'a OsString,
    pub client: Client,
    pub output: Output,
    pub signals: ForwardedSignals,
    pub live: LiveConfig,
    pub file: OutputFile,
    /// Whether the warning about a world-readable secret was printed.
    pub has_warned: bool,
}

impl Reloader<'_> {
    /// Delivers each version until this process receives a termination signal.
    pub(super) async fn run(mut self) -> Result<(), CliError> {
        let result = self.follow().await;
        self.live.close().await;
        match result {
            Ok(()) | Err(Stop::Signal) => Ok(()),
            Err(Stop::Error(error)) => Err(error),
        }
    }

    async fn follow(&mut self) -> Result<(), Stop> {
        let mut delay = RETRY_DELAY_MIN;
        loop {
            let values = self.live.current();
            let delay_max = self.deliver(&values).await?;
            delay = delay.min(delay_max.unwrap_or(RETRY_DELAY_MIN));
            let mut retry = pin!(sleep(delay));
            delay = loop {
                tokio::select! {
                    event = self.live.next() => match event {
                        LiveEvent::Changed(_) => break RETRY_DELAY_MIN,
                        LiveEvent::Warning(warning) => self.output.notice(&format!("warning: {warning}")),
                    },
                    () = &mut retry, if delay_max.is_some() => break delay * 2,
                    signal = self.signals.next() => {
                        if is_termination(signal) {
                            return Ok(());
                        }
                        break delay;
                    }
                }
            };
        }
    }

    /// Writes, reloads and reports one version. After a failure, returns the maximum delay before a retry.
    async fn deliver(&mut self, values: &ConfigValues) -> Result<Option<Duration>, Stop> {
        let written = match self.args.content(values) {
            Ok(content) => {
                let client = Some(&self.client);
                let written = self.args.write(&mut self.file, &content, client, &self.output).await;
                written.map(|_| content)
            }
            Err(error) => Err(error),
        };
        let content = match written {
            Ok(content) => content,
            Err(error) => {
                self.output.notice(&format!("{} is unchanged: {error}", self.args.out.display()));
                // Any key may fix the template.
                self.live.set_used_keys(&[]);
                // The error itself may quote a secret value.
                self.live.report(values, Err("failed to render or write the file"));
                // The file may hold an earlier version that has not been loaded yet.
                self.reload().await?;
                return Ok(Some(RETRY_DELAY_MAX));
            }
        };
        self.live.set_used_keys(&content.dependencies);
        let (is_staged, failure) = (self.live.is_staged(values), self.reload().await?);
        self.live.report(values, failure.as_deref().map_or(Ok(()), Err));
        // After a failure with staged values, the applied ones are delivered next.
        let has_reverted = failure.is_some() && !is_staged && self.revert(&content.text).await?;
        if !self.has_warned {
            self.has_warned = self
                .args
                .warn_of_exposed_secret(&self.file, &content, &self.client, &self.output)
                .await;
        }
        Ok(failure.map(|_| if has_reverted { REJECTED_RETRY_DELAY_MAX } else { RETRY_DELAY_MAX }))
    }

    /// Returns to the last content that worked, and returns whether it still does. If not, the failure has another
    /// cause, such as a program that is not running, and the file keeps the `latest` content.
    async fn revert(&mut self, latest: &[u8]) -> Result<bool, Stop> {
        let from_copy = || Some(self.args.content(&self.live.last_good()?).ok()?.text);
        let Some(previous) = self.file.last_loaded().or_else(from_copy) else {
            return Ok(false);
        };
        if !self.write(&previous) {
            return Ok(false);
        }
        if self.reload().await?.is_some() {
            self.write(latest);
            return Ok(false);
        }
        self.output.notice(&format!(
            "warning: {} is no longer up to date; keeping the last version that worked",
            self.args.out.display()
        ));
        Ok(true)
    }

    /// Returns whether the file was replaced. If it has been deleted, the new one is private, because the keys of
    /// earlier content are unknown.
    fn write(&mut self, text: &[u8]) -> bool {
        self.file.replace(text, false).unwrap_or_else(|error| {
            self.output.notice(&format!("warning: {error}"));
            false
        })
    }

    /// Runs the command if the file has changed since it last succeeded. Returns the reason if it fails.
    async fn reload(&mut self) -> Result<Option<String>, Stop> {
        if !self.file.needs_reload() {
            return Ok(None);
        }
        let failure = match self.run_command().await? {
            Some(Exit::Command(0)) => {
                self.file.record_reload();
                return Ok(None);
            }
            Some(exit) => format!("the command failed: exit code {}", exit.code()),
            None => format!(
                "the command failed: timed out after {:?} (--on-change-timeout)",
                self.args.on_change_timeout
            ),
        };
        self.output.notice(&failure);
        Ok(Some(failure))
    }

    /// Runs the command, and forwards signals to it. Returns `None` if it timed out.
    async fn run_command(&mut self) -> Result<Option<Exit>, Stop> {
        let shell = ["sh".into(), "-c".into(), self.command.clone()];
        let mut job = Job::start(&shell, JOB_OPTIONS, |_| ()).map_err(Stop::Error)?;
        let timeout = self.args.on_change_timeout;
        let mut expired = pin!(sleep(timeout));
        let mut is_stopping = false;
        let exit = loop {
            tokio::select! {
                biased;
                signal = self.signals.next() => {
                    job.forward_signal(signal);
                    if is_termination(signal) {
                        is_stopping = true;
                        job.kill_after_grace();
                    }
                }
                exit = job.wait() => break Some(exit.map_err(Stop::Error)?),
                () = &mut expired, if !timeout.is_zero() => {
                    job.kill().await;
                    break None;
                }
            }
        };
        if is_stopping { Err(Stop::Signal) } else { Ok(exit) }
    }
}
