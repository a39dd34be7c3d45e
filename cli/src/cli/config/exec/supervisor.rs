//! `exec --restart`: runs the command with the current version, or with the last one that worked.

use std::pin::pin;

use futures::StreamExt;
use futures::future::{BoxFuture, OptionFuture};
use quorate_client::config::{ConfigValues, LiveConfig, LiveEvent, RestartTurn};
use rustix::process::Signal;
use tokio::time::Instant;

use super::health::{self, Health};
use super::{ExecArgs, Version};
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::job::Job;
use crate::cli::output::Output;
use crate::cli::signal::{ForwardedSignals, exit_code, is_termination};

const CHECK_FAILED: &str = "the health check failed";

/// Why one run of the command ended.
enum RunEnd {
    /// It was stopped to run another version.
    Restart,
    /// It exited on its own.
    Exited(Exit),
    /// It exited after this process received a termination signal.
    Terminated(Exit, Signal),
}

/// One run of the command.
struct Run {
    version: Version,
    started_at: Instant,
    health: Health,
    was_healthy: bool,
}

struct Supervisor<'a> {
    args: &'a ExecArgs,
    live: &'a mut LiveConfig,
    output: &'a Output,
    signals: ForwardedSignals,
    /// The latest values from `live`.
    received: ConfigValues,
    /// The latest of them that could be converted to variables.
    wanted: Version,
    /// Held from before the command is stopped until it has recovered, or there is nothing more to try.
    turn: RestartTurn,
}

/// Runs the command until it exits and there is no other version to try, or until this process receives a
/// termination signal.
pub(super) async fn run(
    args: &ExecArgs,
    live: &mut LiveConfig,
    first: Version,
    output: &Output,
) -> Result<(), CliError> {
    let mut supervisor = Supervisor {
        args,
        live,
        output,
        signals: ForwardedSignals::for_command()?,
        received: first.values.clone(),
        wanted: first,
        turn: RestartTurn::default(),
    };
    let result = supervisor.supervise().await;
    supervisor.turn.release().await;
    result
}

impl Supervisor<'_> {
    async fn supervise(&mut self) -> Result<(), CliError> {
        loop {
            self.receive();
            let mut run = Run {
                version: self.wanted.clone(),
                started_at: Instant::now(),
                health: Health::Unknown,
                was_healthy: false,
            };
            let (reason, result) = match self.run_once(&mut run).await {
                Ok(RunEnd::Restart) => continue,
                Ok(RunEnd::Terminated(exit, signal)) => return exit_result(exit, Some(signal)),
                Ok(RunEnd::Exited(Exit::Command(0))) if run.was_healthy => return Ok(()),
                Ok(RunEnd::Exited(Exit::Command(0)))
                    if !self.live.is_staged(&run.version.values) =>
                {
                    self.live.report(&run.version.values, Ok(()));
                    return Ok(());
                }
                Ok(RunEnd::Exited(exit)) => (
                    format!("the command exited with code {}", exit.code()),
                    exit_result(exit, None),
                ),
                Err(error) => (format!("the command failed to start: {error}"), Err(error)),
            };
            if !self.fail(&run, &reason) {
                return result;
            }
        }
    }

    async fn run_once(&mut self, run: &mut Run) -> Result<RunEnd, CliError> {
        let mut job = self.args.start(&run.version)?;
        let mut changes = pin!(health::changes(self.args, run.version.variables.clone()));
        let mut waiting: Option<BoxFuture<'static, RestartTurn>> = None;
        loop {
            let mut has_turn = false;
            tokio::select! {
                // A service manager signals the command too. Its exit is then no failure.
                biased;
                signal = self.signals.next() => {
                    if is_termination(signal) {
                        return self.stop(job, Some(signal)).await;
                    }
                    job.forward_signal(signal);
                }
                exit = job.wait() => return Ok(RunEnd::Exited(exit?)),
                event = self.live.next() => if let LiveEvent::Warning(warning) = event {
                    self.output.notice(&format!("warning: {warning}"));
                },
                Some(health) = changes.next() => self.record_health(run, health).await,
                Some(turn) = OptionFuture::from(waiting.as_mut()) => (self.turn, has_turn) = (turn, true),
            }
            self.receive();
            if self.wanted.variables == run.version.variables {
                waiting = None;
                self.adopt_values(run);
                if has_turn {
                    self.turn.release().await;
                }
                continue;
            }
            match run.health {
                // The result decides which version there is to fall back to.
                Health::Unknown => {}
                Health::Healthy if !has_turn => {
                    waiting
                        .get_or_insert_with(|| self.live.restart_turn(self.args.max_unavailable));
                }
                // A command that is unavailable anyway needs no turn.
                Health::Healthy | Health::Starting | Health::Unhealthy => {
                    return self.stop(job, None).await;
                }
            }
        }
    }

    /// Stops the command, for a restart or because of a termination signal.
    async fn stop(&mut self, mut job: Job, mut cause: Option<Signal>) -> Result<RunEnd, CliError> {
        job.forward_signal(cause.unwrap_or(Signal::TERM));
        job.kill_after_grace();
        loop {
            tokio::select! {
                exit = job.wait() => return Ok(match cause {
                    Some(signal) => RunEnd::Terminated(exit?, signal),
                    None => RunEnd::Restart,
                }),
                signal = self.signals.next() => {
                    job.forward_signal(signal);
                    if is_termination(signal) {
                        cause = Some(signal);
                    }
                }
            }
        }
    }

    /// Updates `wanted`, and rejects values that cannot be converted to variables.
    fn receive(&mut self) {
        while self.live.current() != self.received {
            self.received = self.live.current();
            match self.args.version(&self.received, self.output) {
                Ok(version) => self.wanted = version,
                Err(error) => {
                    self.output.notice(&format!("not restarting COMMAND: {error}"));
                    self.live.reject(&self.received, &error.to_string());
                }
            }
        }
    }

    /// Reports the command's health for the wanted values, whose variables it already has.
    fn adopt_values(&self, run: &mut Run) {
        run.version.values = self.wanted.values.clone();
        match run.health {
            Health::Healthy => self.live.report(&run.version.values, Ok(())),
            Health::Unhealthy => self.live.report(&run.version.values, Err(CHECK_FAILED)),
            Health::Unknown | Health::Starting => {}
        }
    }

    async fn record_health(&mut self, run: &mut Run, health: Health) {
        run.health = health;
        match health {
            Health::Healthy => {
                run.was_healthy = true;
                self.live.report(&run.version.values, Ok(()));
            }
            Health::Unhealthy if !self.fail(run, CHECK_FAILED) => {
                self.output.notice(&format!("warning: {CHECK_FAILED}"))
            }
            Health::Unknown | Health::Starting | Health::Unhealthy => return,
        }
        self.turn.release().await;
    }

    /// Reports a failure, and returns whether there are other variables to try.
    fn fail(&mut self, run: &Run, reason: &str) -> bool {
        if run.was_healthy && run.started_at.elapsed() > self.args.health_timeout {
            self.live.report(&run.version.values, Err(reason));
        } else {
            self.live.reject(&run.version.values, reason);
        }
        self.receive();
        let has_alternative = self.wanted.variables != run.version.variables;
        if has_alternative {
            let is_fallback = self.live.last_good().as_ref() == Some(&self.wanted.values);
            let next =
                if is_fallback { "last version that worked" } else { "current configuration" };
            self.output.notice(&format!("warning: {reason}; restarting with the {next}"));
        }
        has_alternative
    }
}

/// Maps the command's exit to a result. Exiting on the forwarded signal counts as success.
fn exit_result(ended: Exit, stop_signal: Option<Signal>) -> Result<(), CliError> {
    match ended {
        Exit::Command(0) => Ok(()),
        ended if stop_signal.map(exit_code) == Some(ended) => Ok(()),
        ended => Err(CliError::Reported(ended)),
    }
}
