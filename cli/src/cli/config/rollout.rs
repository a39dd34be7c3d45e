//! `quorate config apply --stages`, `config status` and `config abort`.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_client::config::{
    Config, ConfigError, ConfigStatus, Rollout, RolloutOptions, RolloutState, Stage,
};
use quorate_transfer::display_key;
use quorate_types::parse_duration;

use super::config;
use super::level::ReadLevel;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::Output;
use crate::cli::output::table::table;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Waiting for a rollout ends after this many consecutive requests have failed.
const FAILURES_MAX: u32 = 12;

/// The options of `config apply` for a staged rollout.
#[derive(Args, Debug)]
pub(super) struct RolloutArgs {
    /// Roll out in stages: cumulative numbers or percentages of the instances, such as 1,10%,100%
    #[arg(long, value_name = "STAGE,…", value_delimiter = ',')]
    stages: Vec<Stage>,
    /// How long the instances of each stage must stay healthy
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = parse_duration, requires = "stages")]
    bake: Duration,
    /// Roll back if a stage waits this long for its next instance to switch to the new version
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_duration, requires = "stages")]
    stage_timeout: Duration,
    /// Return once the rollout has started, instead of waiting for it to end
    #[arg(long, requires = "stages")]
    detach: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config status app
  quorate config status app --output json

Instances are the processes that follow exactly this prefix: `exec --restart`, `render --on-change`
and the clients' live configuration. Drift lists the keys that were changed since the last step.")]
pub(in crate::cli) struct StatusArgs {
    /// Key prefix
    prefix: OsString,
    #[command(flatten)]
    level: ReadLevel,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config abort app

Updated instances return to the applied version. Exits with 3 if no rollout is running.")]
pub(in crate::cli) struct AbortArgs {
    /// Key prefix
    prefix: OsString,
}

impl RolloutArgs {
    /// The validated options, or `None` without `--stages`.
    pub(super) fn options(&self) -> Result<Option<RolloutOptions>, ConfigError> {
        if self.stages.is_empty() {
            return Ok(None);
        }
        let options = RolloutOptions {
            stages: self.stages.clone(),
            bake: self.bake,
            stage_timeout: self.stage_timeout,
        };
        options.validate()?;
        Ok(Some(options))
    }

    /// Prints the progress of a rollout that has just started, until it ends.
    pub(super) async fn follow(
        &self,
        config: &Config,
        mut rollout: Rollout,
        output: &mut Output,
    ) -> Result<(), CliError> {
        if !output.is_json() {
            output.notice("the rollout continues if this command exits; `quorate config abort PREFIX` stops it");
        }
        let mut shown = String::new();
        while rollout.is_running() && !self.detach {
            if !output.is_json() && shown != rollout.to_string() {
                shown = rollout.to_string();
                print_rollout(output, &rollout)?;
            }
            rollout = next_state(config, &rollout).await?;
        }
        print_rollout(output, &rollout)?;
        if rollout.state == RolloutState::RolledBack {
            return Err(CliError::Reported(Exit::Condition));
        }
        Ok(())
    }
}

/// Waits until a rollout's record changes.
async fn next_state(config: &Config, known: &Rollout) -> Result<Rollout, CliError> {
    let mut failures = 0;
    let problem = loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match config.rollout().await {
            Ok(Some(same)) if same == *known => failures = 0,
            Ok(Some(next)) if next.id == known.id => return Ok(next),
            Ok(_) => break "its record was replaced".to_owned(),
            Err(_) if failures < FAILURES_MAX => failures += 1,
            Err(error) => break error.to_string(),
        }
    };
    let message = format!("the outcome of rollout {} is unknown: {problem}", known.id);
    Err(CliError::refused(
        Exit::Unknown,
        message,
        "see `quorate config status PREFIX` and `config history`",
    ))
}

/// Rejects a new step during a rollout. An operator who types `rollback` then most likely means the rollout,
/// not the last good step.
pub(super) async fn check_none_running(config: &Config) -> Result<(), CliError> {
    match config.rollout().await?.filter(Rollout::is_running) {
        Some(rollout) => Err(CliError::refused(
            Exit::Condition,
            format!("rollout {} is running ({rollout}); nothing was changed", rollout.id),
            "wait for it, or roll it back with `quorate config abort PREFIX`",
        )),
        None => Ok(()),
    }
}

fn print_rollout(output: &mut Output, rollout: &Rollout) -> Result<(), CliError> {
    let line = format!("rollout {}: {rollout}", rollout.id);
    output.text_or_json(display_key(line.as_bytes()), &rollout.to_json())?;
    output.flush()
}

pub(super) async fn abort(args: AbortArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let aborted = config(&client, &args.prefix)?.abort_rollout().await?.ok_or_else(|| {
        CliError::refused(
            Exit::NotFound,
            "no rollout is running",
            "`quorate config rollback PREFIX` undoes a completed one",
        )
    })?;
    print_rollout(&mut output, &aborted)
}

pub(super) async fn status(args: StatusArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let status = args.level.config(&client, &args.prefix)?.status().await?;
    if output.is_json() {
        output.json(&status.to_json())?;
    } else {
        print_status(&mut output, &status)?;
    }
    output.flush()
}

fn print_status(output: &mut Output, status: &ConfigStatus) -> Result<(), CliError> {
    output.line(match (status.step, status.drift.len()) {
        (0, _) => "no step has been applied".to_owned(),
        (step, 0) => format!("step {step}, no drift"),
        (step, keys) => format!("step {step}, drift in {keys} key(s)"),
    })?;
    for (key, drift) in &status.drift {
        output.line(format_args!("    {} {}", drift.as_str(), display_key(key)))?;
    }
    if let Some(rollout) = &status.rollout {
        print_rollout(output, rollout)?;
    }
    if status.instances.is_empty() {
        return output.line("no instances");
    }
    let rows = status.instances.iter().map(|(name, report)| {
        let health = if report.healthy {
            "healthy".to_owned()
        } else {
            format!("failed: {}", report.detail)
        };
        let (host, layers) = (ConfigStatus::host_of(name), report.layers.join(","));
        [name.as_str(), host, &layers, &status.version_of(report), &health]
            .map(|text| display_key(text.as_bytes()))
    });
    output.line(table(&["instance", "host", "layers", "version", "health"], rows))
}
