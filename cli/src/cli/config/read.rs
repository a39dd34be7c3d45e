//! `quorate config history` and `show`.

use std::collections::BTreeMap;
use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use quorate_client::config::{
    Config, ConfigPrefix, LayeredValue, Rollout, StepInfo, StepKind, empty_layer_warning,
    empty_layers, explain_layers, split_layers,
};
use quorate_transfer::display_key;
use quorate_types::Timestamp;
use serde_json::{Map, json};

use super::super::error::CliError;
use super::super::exit::Exit;
use super::super::global::Session;
use super::super::output::Output;
use super::level::ReadLevel;
use super::setting_history;
use crate::cli::input;
use crate::cli::output::table::table;
use crate::value_json::put_bytes;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config history app
  quorate config history app --limit 5 --output json
  quorate config history app db/host

With SETTING, or with its full key as PREFIX, lists the values that steps gave it. A value that was
written in another way, such as by `put`, has no step number.

Rollouts that were rolled back are listed without a step number; in JSON, as `failed_rollouts` of
the step that they would have replaced.
Times are taken from the clock of the client that applied the step.")]
pub(in crate::cli) struct HistoryArgs {
    /// Key prefix
    prefix: OsString,
    /// List the values of this key, relative to the prefix
    setting: Option<OsString>,
    /// Maximum number of steps or values to list, or 0 for all
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    limit: usize,
    /// Show the values of a setting that is a secret
    #[arg(long)]
    reveal: bool,
    #[command(flatten)]
    level: ReadLevel,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate config show app
  quorate config show app --step 12 --output json
  quorate config show app --layers base,env/prod,host/web-1 --explain

Prints one key and value per line. Multi-line values are printed below their key.

Layers are subdirectories of the prefix that are read in one snapshot and merged: each key takes
its value from the last layer that defines it. --explain shows that layer and the values it hides.")]
pub(in crate::cli) struct ShowArgs {
    /// Key prefix
    prefix: OsString,
    /// Show the state after this step instead of the current state
    #[arg(long, value_name = "STEP", value_parser = clap::value_parser!(u64).range(1..))]
    step: Option<u64>,
    /// Subdirectories of the prefix to merge, from lowest to highest precedence
    #[arg(long, value_name = "LAYER,…", value_delimiter = ',')]
    layers: Vec<String>,
    /// Show which layer each value comes from, and which values it hides
    #[arg(long, requires = "layers")]
    explain: bool,
    /// Show the values of secrets
    #[arg(long)]
    reveal: bool,
    #[command(flatten)]
    level: ReadLevel,
}

pub(super) async fn history(args: HistoryArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let config = args.level.config(&client, &args.prefix)?;
    let options = setting_history::Options { limit: args.limit, reveal: args.reveal };
    if let Some(setting) = &args.setting {
        let name = input::argument(setting);
        return setting_history::print(&client, &config, &name, options, output).await;
    }
    let steps = config.steps(args.limit).await?;
    let failed = config.failed_rollouts().await?;
    let failed_after = |step: u64| failed.iter().filter(move |it| it.step == step + 1);
    let is_from_start = args.limit == 0 || steps.len() < args.limit;
    if steps.is_empty() && failed.is_empty() {
        if let Some((config, name)) = config.enclosing().await {
            return setting_history::print(&client, &config, name.as_bytes(), options, output)
                .await;
        }
        return Err(CliError::refused(
            Exit::NotFound,
            format!("nothing was applied under {:?}", config.prefix().as_str()),
            "`quorate config apply PREFIX DIR` applies the first step",
        ));
    }
    if output.is_json() {
        for step in &steps {
            let mut object = step_json(step);
            object["failed_rollouts"] = failed_after(step.number).map(Rollout::to_json).collect();
            output.json(&object)?;
        }
        if steps.is_empty() {
            output.json(&json!({"step": 0, "failed_rollouts": Vec::from_iter(failed.iter().map(Rollout::to_json))}))?;
        }
    } else {
        let headers = ["step", "time", "author", "+", "~", "-", "what for"];
        let rows = steps
            .iter()
            .flat_map(|step| failed_after(step.number).map(failure_row).chain([row(step)]));
        let earliest = failed_after(0).filter(|_| is_from_start).map(failure_row);
        output.line(table(&headers, rows.chain(earliest)))?;
    }
    output.flush()
}

fn time(step: &StepInfo) -> String {
    Timestamp::from_millis(step.time_ms).to_rfc3339()
}

/// What precedes the message of a rollback; empty for another step.
pub(super) fn rollback_note(step: &StepInfo) -> String {
    match (step.kind, step.restored) {
        (StepKind::Apply, _) => String::new(),
        (StepKind::Rollback, Some(number)) => format!("[back to {number}] "),
        (StepKind::Rollback, None) => format!("[undoes {}] ", step.number - 1),
    }
}

/// The cells of a step: number, time, author, its three counts, and its purpose.
pub(super) fn row(step: &StepInfo) -> [String; 7] {
    let first_line = step.message.lines().next().unwrap_or_default();
    [
        step.number.to_string(),
        time(step),
        display_key(step.author.as_bytes()),
        step.added.to_string(),
        step.changed.to_string(),
        step.removed.to_string(),
        format!("{}{}", rollback_note(step), display_key(first_line.as_bytes())),
    ]
}

fn failure_row(rollout: &Rollout) -> [String; 7] {
    let time = Timestamp::from_millis(rollout.time_ms).to_rfc3339();
    let text = format!(
        "[rollout {} {rollout}] {}",
        rollout.id,
        rollout.message.lines().next().unwrap_or_default()
    );
    ["-", &time, &rollout.author, "", "", "", &text].map(|cell| display_key(cell.as_bytes()))
}

pub(super) fn step_json(step: &StepInfo) -> serde_json::Value {
    json!({
        "step": step.number, "kind": step.kind, "restored": step.restored,
        "author": step.author, "stated_author": step.stated_author,
        "message": step.message, "time": time(step),
        "added": step.added, "changed": step.changed, "removed": step.removed,
    })
}

/// Reads the values under a prefix by relative key, each with its revision if known.
pub(super) async fn values(
    config: &Config,
    step: Option<u64>,
) -> Result<BTreeMap<Bytes, (Bytes, Option<u64>)>, CliError> {
    if let Some(step) = step {
        let values = config.at_step(step).await?.into_iter();
        return Ok(values.map(|(key, value)| (key, (value, None))).collect());
    }
    let state = config.read().await?;
    let values = state.values().map(|(key, value)| {
        let revision = state.revision_of(key).map(|revision| revision.0);
        (key.clone(), (value.clone(), revision))
    });
    Ok(values.collect())
}

/// Like [`values`], but the current state needs permission only for `layers`, if there are any. Keys outside of
/// them may then be missing.
async fn layer_values(
    config: &Config,
    step: Option<u64>,
    layers: &[String],
) -> Result<BTreeMap<Bytes, (Bytes, Option<u64>)>, CliError> {
    if step.is_some() || layers.is_empty() {
        return values(config, step).await;
    }
    let stored = config.read_layers(layers).await?;
    Ok(stored.into_iter().map(|(key, value)| (key, (value, None))).collect())
}

pub(super) fn no_keys_error(prefix: &ConfigPrefix) -> CliError {
    CliError::refused(
        Exit::NotFound,
        format!("no keys under {:?}", prefix.as_str()),
        "`quorate scan` lists the existing keys",
    )
}

pub(super) async fn show(args: ShowArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let config = args.level.config(&client, &args.prefix)?;
    let mut values = layer_values(&config, args.step, &args.layers).await?;
    if !args.reveal {
        let secrets = client.secrets().await?;
        for (key, (value, _)) in &mut values {
            secrets.mask(&config.prefix().key(key), value);
        }
    }
    if values.is_empty() {
        return Err(no_keys_error(config.prefix()));
    }
    if !args.layers.is_empty() {
        let values = values.into_iter().map(|(key, (value, _))| (key, value));
        return show_layers(&args, &values.collect(), output);
    }
    for (key, (value, revision)) in &values {
        if output.is_json() {
            let mut object = Map::new();
            put_bytes(&mut object, "key", key);
            put_bytes(&mut object, "value", value);
            if let Some(revision) = revision {
                object.insert("revision".to_owned(), json!(revision));
            }
            output.json(&object.into())?;
        } else {
            print_value(&mut output, key, value)?;
        }
    }
    output.flush()
}

fn show_layers(
    args: &ShowArgs,
    values: &BTreeMap<Bytes, Bytes>,
    mut output: Output,
) -> Result<(), CliError> {
    warn_of_empty_layers(&output, empty_layers(values, &args.layers));
    for (key, explained) in &explain_layers(split_layers(values, &args.layers)) {
        if output.is_json() {
            let mut object = layered_value_json(&explained.wins);
            put_bytes(&mut object, "key", key);
            if args.explain {
                let hidden: Vec<_> = explained.hidden.iter().map(layered_value_json).collect();
                object.insert("hidden".to_owned(), json!(hidden));
            }
            output.json(&object.into())?;
            continue;
        }
        print_value(&mut output, key, &explained.wins.value)?;
        if args.explain {
            output.line(format_args!("    from {}", explained.wins.layer))?;
            for hidden in &explained.hidden {
                let value = display_key(&hidden.value);
                output.line(format_args!("    hides {} = {value}", hidden.layer))?;
            }
        }
    }
    output.flush()
}

pub(super) fn warn_of_empty_layers<'a>(output: &Output, layers: impl IntoIterator<Item = &'a str>) {
    for layer in layers {
        output.notice(&format!("warning: {}", empty_layer_warning(layer)));
    }
}

fn layered_value_json(value: &LayeredValue) -> Map<String, serde_json::Value> {
    let mut object = Map::new();
    put_bytes(&mut object, "value", &value.value);
    object.insert("layer".to_owned(), json!(value.layer));
    object
}

fn print_value(output: &mut Output, key: &[u8], value: &[u8]) -> Result<(), CliError> {
    let key = display_key(key);
    match std::str::from_utf8(value) {
        Ok(text) if text.trim_end_matches('\n').contains('\n') => {
            output.line(format_args!("{key}:"))?;
            text.lines().try_for_each(|line| output.line(format_args!("    {line}")))
        }
        Ok(text) => output.line(format_args!("{key} = {}", text.trim_end_matches('\n'))),
        Err(_) => output.line(format_args!("{key} = {} B of binary data", value.len())),
    }
}
