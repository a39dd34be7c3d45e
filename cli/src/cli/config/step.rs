//! `quorate config apply` and `rollback`: computing plans and applying them as steps.

use std::ffi::OsString;
use std::path::Path;

use clap::Args;
use quorate_client::config::{
    CONFIG_HISTORY_MIN, CONFIG_HISTORY_USUAL, ConfigError, Plan, StepInfo, Stepped,
};
use quorate_config::Bundle;
use serde_json::{Map, Value, json};

use super::super::confirm::ConfirmArgs;
use super::super::error::CliError;
use super::super::global::Session;
use super::super::output::Output;
use super::{BundleArgs, config, preview, rollout};

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config apply app ./conf.d -m 'raise the limits'
  quorate config apply app app.yaml --prune --yes
  quorate config apply app ./conf.d --dry-run
  quorate config apply app app.yaml --stages 1,10%,100% --bake 1m

All keys change in one transaction, so readers see either the whole step or none of it, even if a
process crashes. Only changed keys are written. The step is rejected (exit code 4) if a key of the
bundle or the latest step has changed since the preview. A step can hold up to 9,984 keys and 20
MiB of changes. The keyspace must be ordered, as `default` is. Steps beyond --keep-history are
deleted in the same transaction, along with the values that no other step needs.

With --stages, a growing share of the prefix's instances gets the new version first. The cluster
applies it if they stay healthy, and otherwise rolls it back (exit code 4).

On a terminal, asks for confirmation unless --yes is given.")]
pub(in crate::cli) struct ApplyArgs {
    #[command(flatten)]
    bundle: BundleArgs,
    #[command(flatten)]
    signed: StepArgs,
    #[command(flatten)]
    rollout: rollout::RolloutArgs,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config rollback app                # to before the last step
  quorate config rollback app 12 -m 'the new limits were too low'

Creates a new step that restores the state after STEP byte for byte, including manually written
keys. Without STEP, reverts the changes of the last step. Keys that were never part of a bundle
are kept unless --prune is given. A rollback is an ordinary step and can itself be rolled back.
Secrets are neither changed nor deleted unless --secrets is given: earlier values may have been
revoked.")]
pub(in crate::cli) struct RollbackArgs {
    /// Key prefix
    prefix: OsString,
    /// Step number, as shown by `quorate config history` [default: revert the last step]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    step: Option<u64>,
    /// Delete all keys that did not exist after STEP
    #[arg(long, requires = "step")]
    prune: bool,
    /// Also restore the earlier values of secrets, and delete those that did not exist
    #[arg(long)]
    secrets: bool,
    /// Show the values of secrets
    #[arg(long)]
    reveal: bool,
    #[command(flatten)]
    signed: StepArgs,
}

/// Options shared by the commands that create a step.
#[derive(Args, Debug)]
struct StepArgs {
    /// Author to record for the step; the history shows the authenticated user instead, if there is one
    #[arg(long, env = "USER", default_value = "unknown", hide_env_values = true)]
    author: String,
    /// Description of the step
    #[arg(long, short, default_value = "", hide_default_value = true)]
    message: String,
    /// Number of steps to keep, including this one; older steps are deleted
    #[arg(
        long,
        value_name = "N",
        default_value_t = CONFIG_HISTORY_USUAL,
        value_parser = clap::value_parser!(u64).range(CONFIG_HISTORY_MIN..)
    )]
    keep_history: u64,
    #[command(flatten)]
    confirm: ConfirmArgs,
    /// Show the changes and run every check of the step, without applying it; needs the same permissions
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn apply(args: ApplyArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let config = config(&client, &args.bundle.prefix)?.keep_history(args.signed.keep_history);
    let stages = args.rollout.options()?;
    let bundle = args.bundle.read()?;
    let plan = args.bundle.plan_of(bundle.clone(), &client, &config).await?;
    rollout::check_none_running(&config).await?;
    if !confirm_plan(&mut output, &plan, &args.signed)? {
        return Ok(());
    }
    let StepArgs { author, message, dry_run, .. } = &args.signed;
    let located = |error| locate(error, &bundle, &args.bundle.path, config.prefix().as_str());
    match (stages, *dry_run) {
        (None, true) => config.check(&plan, author, message).await.map_err(located),
        (None, false) => {
            let applied = config.apply(&plan, author, message).await.map_err(located)?;
            print_step(&mut output, &plan, &applied)
        }
        (Some(stages), true) => {
            config.check_rollout(&plan, &stages, author, message).await.map_err(located)
        }
        (Some(stages), false) => {
            let started = config.start_rollout(&plan, &stages, author, message).await;
            args.rollout.follow(&config, started.map_err(located)?, &mut output).await
        }
    }
}

/// Starts the error about a rejected key with the file and line that define it.
fn locate(error: ConfigError, bundle: &Bundle, path: &Path, prefix: &str) -> CliError {
    let name = match &error {
        ConfigError::Key { key, .. } => key.strip_prefix(prefix),
        _ => None,
    };
    match (name.and_then(|name| bundle.locate(path, name)), CliError::from(error)) {
        (Some(location), CliError::Refused { exit, message, hint }) => {
            CliError::refused(exit, format!("{location}: {message}"), hint)
        }
        (_, error) => error,
    }
}

pub(super) async fn roll_back(args: RollbackArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let config = config(&client, &args.prefix)?.keep_history(args.signed.keep_history);
    rollout::check_none_running(&config).await?;
    let plan = config.plan_back_with(args.step, args.prune, args.secrets).await?;
    for key in &plan.withheld_secrets {
        let key = quorate_transfer::display_key(key);
        output.notice(&format!(
            "the secret {key} is not rolled back; --secrets restores its earlier state"
        ));
    }
    let plan = plan.revealing(args.reveal);
    if !confirm_plan(&mut output, &plan, &args.signed)? {
        return Ok(());
    }
    let StepArgs { author, message, .. } = &args.signed;
    if args.signed.dry_run {
        return Ok(config.check(&plan, author, message).await?);
    }
    let applied = config.roll_back(&plan, args.step, author, message).await?;
    print_step(&mut output, &plan, &applied)
}

/// Shows the plan and returns whether to apply it or, in a dry run, to check it.
fn confirm_plan(output: &mut Output, plan: &Plan, signed: &StepArgs) -> Result<bool, CliError> {
    output.outlive_reader();
    // JSON output is a single object with the result. `config diff` provides the differences.
    if !output.is_json() || signed.dry_run {
        preview::print(output, plan)?;
    }
    output.flush()?;
    if signed.dry_run {
        return Ok(plan.is_worth_a_step());
    }
    if !plan.is_worth_a_step() {
        if output.is_json() {
            let mut object = counts(plan);
            object.insert("step".to_owned(), Value::Null);
            output.json(&object.into())?;
        }
        output.flush()?;
        return Ok(false);
    }
    signed.confirm.confirm(output, "Apply these changes?")
}

fn counts(plan: &Plan) -> Map<String, Value> {
    let (added, changed, removed) = plan.counts();
    let counts = json!({
        "added": added, "changed": changed, "removed": removed,
        "unchanged": plan.unchanged.len(), "kept": plan.kept.len(),
    });
    match counts {
        Value::Object(object) => object,
        _ => Map::new(),
    }
}

fn print_step(output: &mut Output, plan: &Plan, applied: &Stepped) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = counts(plan);
        object.insert("step".to_owned(), applied.step.number.into());
        object.insert("revision".to_owned(), applied.revision.0.into());
        output.object(object, &applied.receipt)?;
    } else {
        let StepInfo { number, .. } = applied.step;
        output.line(format_args!("step {number} at revision {}", applied.revision))?;
        output.print_receipt(&applied.receipt);
    }
    output.flush()
}
