//! `render --on-change`: delivers each version, and returns to the last content that worked after a failure.

use std::ffi::OsString;
use std::pin::pin;
use std::time::Duration;

use quorate_client::Client;
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent};
use tokio::time::{Instant, sleep, sleep_until};

use super::output_file::OutputFile;
use super::shell::Shell;
use super::{Content, RenderArgs};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::output::Output;
use crate::cli::signal::is_termination;

/// The delay before a failed delivery is retried. It doubles from the minimum to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// The maximum while the previous content works, because each attempt can disturb the program.
const REJECTED_RETRY_DELAY_MAX: Duration = Duration::from_secs(600);
/// Continuous changes delay a delivery by at most this many times `--debounce`.
const DEBOUNCES_MAX: u32 = 10;
/// The interval at which a deleted output file is noticed.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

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
    pub shell: Shell,
    pub live: LiveConfig,
    pub file: OutputFile,
    /// Whether the warning about a world-readable secret was printed.
    pub has_warned: bool,
    /// When the command last ended.
    pub reloaded_at: Option<Instant>,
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
            let is_staged = self.live.is_staged(&values);
            let delay_max = self.deliver(&values).await?;
            delay = delay.min(delay_max.unwrap_or(RETRY_DELAY_MIN));
            let mut retry = pin!(sleep(delay));
            delay = loop {
                tokio::select! {
                    event = self.live.next() => match event {
                        // The withdrawal of staged values is urgent.
                        LiveEvent::Changed(_) if is_staged => break RETRY_DELAY_MIN,
                        LiveEvent::Changed(values) => {
                            self.debounce(values).await?;
                            break RETRY_DELAY_MIN;
                        }
                        LiveEvent::Warning(warning) => self.output.notice(&format!("warning: {warning}")),
                    },
                    () = &mut retry, if delay_max.is_some() => break delay * 2,
                    () = sleep(FILE_POLL_INTERVAL) => match self.file.restore_if_deleted() {
                        Ok(true) => {
                            self.output.notice(&format!("{} was deleted; wrote it again", self.args.out.display()));
                            break delay;
                        }
                        // A delivery reports the error, and is then retried.
                        Err(_) if delay_max.is_none() => break delay,
                        Ok(false) | Err(_) => {}
                    },
                    signal = self.shell.signals.next() => {
                        if is_termination(signal) {
                            return Ok(());
                        }
                        break delay;
                    }
                }
            };
        }
    }

    /// Waits for the end of a burst of changes. A change after a quiet period, or by a rollout, does not wait.
    async fn debounce(&mut self, mut values: ConfigValues) -> Result<(), Stop> {
        let quiet = self.args.debounce;
        if self.reloaded_at.is_none_or(|at| at.elapsed() >= quiet) {
            return Ok(());
        }
        let (started_at, mut changed_at) = (Instant::now(), Instant::now());
        while !self.live.is_staged(&values) {
            tokio::select! {
                event = self.live.next() => match event {
                    LiveEvent::Changed(newer) => (values, changed_at) = (newer, Instant::now()),
                    LiveEvent::Warning(warning) => self.output.notice(&format!("warning: {warning}")),
                },
                () = sleep_until((changed_at + quiet).min(started_at + quiet * DEBOUNCES_MAX)) => break,
                signal = self.shell.signals.next() => {
                    return if is_termination(signal) { Err(Stop::Signal) } else { Ok(()) };
                }
            }
        }
        Ok(())
    }

    /// Renders and checks a version, and writes it. An error comes with the reason to report, because the error
    /// itself may quote a secret value.
    async fn write_version(
        &mut self,
        values: &ConfigValues,
    ) -> Result<Content, (CliError, &'static str)> {
        let unwritten = |error| (error, "failed to render or write the file");
        let content = self.args.content(values).map_err(unwritten)?;
        let checked = self.args.check.run(&mut self.shell, &self.args.out, &content.text).await;
        checked.map_err(|error| (error, "the new file failed its check"))?;
        let client = Some(&self.client);
        self.args.write(&mut self.file, &content, client, &self.output).await.map_err(unwritten)?;
        Ok(content)
    }

    /// Writes, reloads and reports one version. After a failure, returns the maximum delay before a retry.
    async fn deliver(&mut self, values: &ConfigValues) -> Result<Option<Duration>, Stop> {
        let content = match self.write_version(values).await {
            Ok(content) => content,
            Err(_) if self.shell.termination.is_some() => return Err(Stop::Signal),
            Err((error, reason)) => {
                self.output.notice(&format!("{} is unchanged: {error}", self.args.out.display()));
                // Any key may fix the template.
                self.live.set_used_keys(&[]);
                self.live.report(values, Err(reason));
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

    /// Returns whether the file was replaced.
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

    /// Returns the command's exit code, or `None` if it timed out.
    async fn run_command(&mut self) -> Result<Option<Exit>, Stop> {
        let exit = self.shell.run(self.command, None, self.args.on_change_timeout).await;
        self.reloaded_at = Some(Instant::now());
        if self.shell.termination.is_some() { Err(Stop::Signal) } else { exit.map_err(Stop::Error) }
    }
}
