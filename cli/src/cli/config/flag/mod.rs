//! `quorate flag`: stores feature flag definitions under a prefix and evaluates them.
//!
//! The flag format and evaluation are in `quorate_client::flags`.

mod value;
mod versions;

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::TryStreamExt;
use quorate_client::config::{ConfigError, KeyChanged, KeySteps, RESERVED};
use quorate_client::flags::{
    Evaluation, EvaluationContext, FLAGS_PREFIX, Flag, FlagError, FlagType, Rule, evaluate_one,
    rounded,
};
use quorate_client::{Client, Entry, ReadOptions, Receipt, ScanOptions};
use quorate_documents::{Form, Node, line, parse, text_of};
use quorate_transfer::display_key;
use quorate_types::{Ladder, Revision};
use serde_json::{Map, Value, json};

use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::input;
use crate::cli::kv::get::refuse_siblings;
use crate::cli::output::Output;
use crate::cli::output::table::table;

/// Maximum size of a definition, in bytes.
const DEFINITION_MAX_BYTES: u64 = 1 << 20;

/// Feature flag subcommands.
#[derive(Debug, Subcommand)]
pub(in crate::cli) enum FlagCommand {
    /// Create or update a flag
    Set(SetArgs),
    /// Evaluate a flag for a targeting key
    Get(GetArgs),
    /// List all flags
    List(ListArgs),
    /// Explain how a flag is evaluated for a targeting key
    Explain(GetArgs),
    /// Delete a flag
    Delete(versions::DeleteArgs),
    /// List a flag's definitions, newest first
    History(versions::HistoryArgs),
    /// Restore an earlier definition of a flag
    Rollback(versions::RollbackArgs),
}

#[derive(Args, Debug)]
struct FlagPrefix {
    /// Key prefix under which flags are stored
    #[arg(long, value_name = "P", default_value = FLAGS_PREFIX)]
    prefix: String,
}

impl FlagPrefix {
    fn key(&self, name: &str) -> Bytes {
        Bytes::from(format!("{}{name}", self.prefix))
    }

    fn steps(&self, client: &Client, name: &str) -> Result<KeySteps, CliError> {
        Ok(client.key_steps(&format!("{}{name}", self.prefix))?)
    }
}

#[derive(Args, Debug)]
struct FlagLevel {
    /// Consistency level, such as stale, or a fallback list such as 'linearizable@200ms > stale' [default: the
    /// keyspace's]
    #[arg(long, value_name = "LEVEL")]
    level: Option<Ladder>,
}

impl FlagLevel {
    fn read(&self) -> ReadOptions {
        ReadOptions { ladder: self.level.clone(), ..ReadOptions::default() }
    }
}

/// What the step of a change records.
#[derive(Args, Debug)]
struct ChangeArgs {
    /// Author to record for the step; the history shows the authenticated user instead, if there is one
    #[arg(long, env = "USER", default_value = "unknown", hide_env_values = true)]
    author: String,
    /// Description of the change
    #[arg(long, short, default_value = "", hide_default_value = true)]
    message: String,
}

#[derive(Args, Debug)]
#[command(after_help = r##"Example:
  quorate flag set new-checkout false
  quorate flag set new-checkout --percent 25        # on for a stable 25% of targeting keys
  quorate flag set new-checkout --disable           # applications use their own default
  quorate flag set banner '"Hello"'
  quorate flag set theme -f theme.json
with theme.json:
  {"type": "string", "variants": {"dark": "#000", "light": "#fff"}, "default": "light",
   "rules": [
     {"name": "staff", "if": [{"attribute": "mail", "test": "ends_with", "values": ["@x.org"]}],
      "serve": "dark"},
     {"split": {"dark": 10, "light": 90}, "by": "targeting_key"}]}

Types: boolean, string, number, json. The first rule whose conditions all match selects the
variant. Tests: in (the default), not_in, starts_with, ends_with, contains, above, below, exists. A
split assigns each variant a share of all targeting keys (or of the attribute named by `by`).
Increasing one of two shares never moves a key out of it.

Each change is a step in `flag history`. The command prints the flag's revision, and fails with exit
code 4 if the flag is modified concurrently."##)]
pub(in crate::cli) struct SetArgs {
    /// Flag name
    name: String,
    /// Constant value of the flag's type; for a new flag `on`, `off`, JSON, or else a string. Removes all rules
    #[arg(conflicts_with_all = ["file", "percent"])]
    value: Option<String>,
    /// Type of VALUE: boolean, string, number or json [default: the flag's current type]
    #[arg(long = "type", value_name = "TYPE", value_parser = parse_type, requires = "value")]
    kind: Option<FlagType>,
    /// Read the full JSON definition from this file; `-` for standard input
    #[arg(long, short, value_name = "FILE", conflicts_with_all = ["percent", "enable", "disable"])]
    file: Option<PathBuf>,
    /// Turn a boolean flag on for this percentage of targeting keys. Replaces all rules
    #[arg(long, value_name = "0..100", value_parser = parse_percent)]
    percent: Option<f64>,
    /// Disable the flag, so that applications use their own default
    #[arg(long, conflicts_with = "enable")]
    disable: bool,
    /// Enable the flag
    #[arg(long)]
    enable: bool,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    at: FlagPrefix,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag get new-checkout --for user-7
  quorate flag explain new-checkout --for user-7 --with country=de --with age=42
  quorate flag get theme --for user-7 --output json

`get` prints the value. It exits with 3 if the flag does not exist, and with 1 if it cannot be
evaluated. With --output json, it prints value, variant, reason and error_code as defined by
OpenFeature. `explain` shows each rule that was evaluated.")]
pub(in crate::cli) struct GetArgs {
    /// Flag name
    name: String,
    /// Targeting key, such as a user ID
    #[arg(long = "for", value_name = "KEY")]
    targeting_key: Option<String>,
    /// Attribute for rules to match; VALUE is parsed as JSON or else used as a string
    #[arg(long = "with", value_name = "NAME=VALUE", value_parser = parse_attribute)]
    attributes: Vec<(String, Value)>,
    /// Fail unless the flag has this type
    #[arg(long = "type", value_name = "TYPE", value_parser = parse_type)]
    wanted: Option<FlagType>,
    /// Default value, parsed as JSON or else used as a string
    #[arg(long, value_name = "VALUE")]
    default: Option<String>,
    #[command(flatten)]
    at: FlagPrefix,
    #[command(flatten)]
    level: FlagLevel,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag list
  quorate flag list --output json")]
pub(in crate::cli) struct ListArgs {
    #[command(flatten)]
    at: FlagPrefix,
    #[command(flatten)]
    level: FlagLevel,
}

fn parse_percent(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|percent| (0.0..=100.0).contains(percent))
        .ok_or_else(|| "percentage must be between 0 and 100".to_owned())
}

fn parse_attribute(text: &str) -> Result<(String, Value), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => {
            let found = as_value(value);
            // Keep long numbers distinct that would round to the same value.
            Ok((name.to_owned(), rounded(&found, value).unwrap_or(found)))
        }
        Some(_) | None => Err("expected NAME=VALUE, for example country=de".to_owned()),
    }
}

fn parse_type(text: &str) -> Result<FlagType, String> {
    serde_json::from_value(text.into())
        .map_err(|_| "type must be boolean, string, number or json".to_owned())
}

/// Parses JSON, falling back to a string.
fn as_value(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|_| text.into())
}

/// Like [`as_value`], but keeps the full precision of numbers.
fn as_node(text: &str) -> Node {
    parse(text, Form::Json).unwrap_or_else(|_| Node::text(text))
}

/// A map with a single entry.
fn single_entry_map(name: &str, node: Node) -> Node {
    Node::Map([(name.to_owned(), node)].into_iter().collect())
}

/// Parses a stored definition; `None` if it is not valid JSON.
fn parse_stored(text: &[u8]) -> Option<Node> {
    parse(&text_of(text).ok()?, Form::Json).ok()
}

/// Formats a value on one line, restoring rounded numbers to their full precision from `source`.
fn format_full_precision(value: &Value, source: Option<&Node>) -> String {
    let text = value.to_string();
    match (parse(&text, Form::Json), source) {
        (Ok(mut node), Some(source)) => {
            node.restore_numbers(source);
            line(&node)
        }
        (Ok(_) | Err(_), _) => text,
    }
}

pub(in crate::cli) async fn run(command: FlagCommand, session: Session) -> Result<(), CliError> {
    match command {
        FlagCommand::Set(args) => set(args, session).await,
        FlagCommand::Get(args) => get(args, session).await,
        FlagCommand::List(args) => list(args, session).await,
        FlagCommand::Explain(args) => explain(args, session).await,
        FlagCommand::Delete(args) => versions::delete(args, session).await,
        FlagCommand::History(args) => versions::history(args, session).await,
        FlagCommand::Rollback(args) => versions::roll_back(args, session).await,
    }
}

fn flag_not_found(name: &str) -> CliError {
    CliError::refused(
        Exit::NotFound,
        format!("no flag {name:?}"),
        "`quorate flag list` shows the existing flags",
    )
}

fn invalid_flag_error(name: &str, error: &FlagError) -> CliError {
    CliError::refused(
        Exit::Usage,
        format!("{name}: {error}"),
        "`quorate flag set --help` shows an example definition",
    )
}

async fn set(args: SetArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    if args.name.is_empty() || args.name.contains('/') {
        return Err(CliError::usage("a flag name must not be empty or contain `/`", ""));
    }
    let key = args.at.key(&args.name);
    let steps = args.at.steps(&client, &args.name)?;
    let read = steps.read().await?;
    if args.file.is_none() {
        refuse_siblings(&key, read.got())?;
    }
    let (flag, source) = wanted(&args, read.got().entry.as_ref())?;
    flag.validate().map_err(|error| invalid_flag_error(&args.name, &error))?;
    let text = format_full_precision(&json!(flag), source.as_ref());
    let ChangeArgs { author, message } = &args.change;
    let changed = steps.write(&read, Some(text.into()), author, message).await;
    let changed = changed.map_err(|error| change_error(&args.name, error))?;
    if !flag.enabled && !args.disable {
        output.notice(
            "the flag is disabled: applications use their own default until you pass --enable",
        );
    }
    print_change(&mut output, args.name, &changed)
}

/// Words the error of a step for a flag.
fn change_error(name: &str, error: ConfigError) -> CliError {
    match error {
        ConfigError::Moved { .. } => CliError::refused(
            Exit::Condition,
            format!("flag {name:?} was modified concurrently"),
            "check its current state with `quorate flag list`",
        ),
        ConfigError::NoStep { number, .. } => CliError::refused(
            Exit::NotFound,
            format!("flag {name:?} has no step {number}"),
            "`quorate flag history NAME` lists its steps",
        ),
        error => error.into(),
    }
}

fn print_change(output: &mut Output, name: String, changed: &KeyChanged) -> Result<(), CliError> {
    print_revision(output, name, changed.revision, changed.step, &changed.receipt)
}

/// Prints the result of a change to a flag.
fn print_revision(
    output: &mut Output,
    name: String,
    revision: Revision,
    step: Option<u64>,
    receipt: &Receipt,
) -> Result<(), CliError> {
    if output.is_json() {
        let mut object = Map::new();
        object.insert("flag".to_owned(), name.into());
        object.insert("revision".to_owned(), revision.0.into());
        object.insert("step".to_owned(), step.into());
        output.object(object, receipt)?;
    } else {
        output.line(revision)?;
        output.print_receipt(receipt);
    }
    output.flush()
}

/// Builds the new flag, along with the document that holds its numbers at full precision.
fn wanted(args: &SetArgs, existing: Option<&Entry>) -> Result<(Flag, Option<Node>), CliError> {
    if let Some(file) = &args.file {
        let text = input::read_file_or_stdin(file, DEFINITION_MAX_BYTES)?;
        let flag = Flag::parse(&text);
        let flag = flag.map_err(|error| invalid_flag_error(&file.display().to_string(), &error))?;
        return Ok((flag, parse_stored(&text)));
    }
    let mut source = existing.and_then(|entry| parse_stored(&entry.value));
    let existing = existing.map(|entry| Flag::parse(&entry.value));
    let existing = existing.transpose().map_err(|error| invalid_flag_error(&args.name, &error))?;
    let mut flag = match (&args.value, args.percent, existing) {
        (Some(text), _, existing) => {
            let kind = args.kind.or(existing.as_ref().map(|flag| flag.kind));
            let value = value::parse_value(text, kind)?;
            source = (!value.is_string())
                .then(|| single_entry_map("variants", single_entry_map("value", as_node(text))));
            let flag = constant_flag(value, existing);
            Flag { kind: kind.unwrap_or(flag.kind), ..flag }
        }
        (None, Some(percent), existing) => percentage_flag(percent, existing)?,
        (None, None, Some(existing)) if args.enable || args.disable => existing,
        (None, None, None) if args.enable || args.disable => {
            return Err(flag_not_found(&args.name));
        }
        (None, None, _) => {
            let hint = "give a VALUE, --file, --percent, --enable or --disable";
            return Err(CliError::usage("nothing to set", hint));
        }
    };
    flag.enabled = if args.enable { true } else { flag.enabled && !args.disable };
    Ok((flag, source))
}

/// Builds a constant flag, keeping the existing description, salt and enabled state.
fn constant_flag(value: Value, existing: Option<Flag>) -> Flag {
    let mut flag = Flag::constant(value);
    if let Some(existing) = existing {
        (flag.enabled, flag.salt) = (existing.enabled, existing.salt);
        flag.description = existing.description;
    }
    flag
}

fn percentage_flag(percent: f64, existing: Option<Flag>) -> Result<Flag, CliError> {
    let mut flag = existing.unwrap_or_else(|| Flag::constant(false.into()));
    let variant_name = |wanted: bool| {
        let found = flag.variants.iter().find(|(_, value)| **value == Value::Bool(wanted));
        found.map(|(name, _)| name.clone())
    };
    let (Some(on), Some(off)) = (variant_name(true), variant_name(false)) else {
        let hint = "for other variants, define a split and pass it with `-f FILE`";
        return Err(CliError::usage("--percent requires a boolean flag", hint));
    };
    flag.rules = vec![Rule {
        split: BTreeMap::from([(on, percent), (off, 100.0 - percent)]),
        ..Rule::default()
    }];
    Ok(flag)
}

/// Evaluates the flag's current definition. Also returns the value as it was written.
async fn evaluate(args: &GetArgs, client: &Client) -> Result<(Evaluation, Option<Node>), CliError> {
    let entry = client.get_with(args.at.key(&args.name), args.level.read()).await?.entry;
    let found = entry.as_ref().map(|entry| Flag::parse(&entry.value));
    let context = EvaluationContext {
        targeting_key: args.targeting_key.clone(),
        attributes: args.attributes.iter().cloned().collect(),
    };
    let mut evaluation = evaluate_one(found.as_ref(), &args.name, &context, args.wanted);
    if evaluation.value.is_none() {
        evaluation.value = args.default.as_deref().map(as_value);
        return Ok((evaluation, args.default.as_deref().map(as_node)));
    }
    let definition = entry.and_then(|entry| parse_stored(&entry.value));
    let variants = definition.as_ref().and_then(Node::as_map);
    let variants = variants.and_then(|map| map.get("variants")?.as_map());
    let variant = evaluation.variant.as_deref();
    let written = variants.zip(variant).and_then(|(map, name)| map.get(name));
    let written = written.cloned();
    Ok((evaluation, written))
}

fn as_json(name: &str, evaluation: &Evaluation) -> Map<String, Value> {
    let object = json!({
        "flag": name,
        "value": evaluation.value,
        "variant": evaluation.variant,
        "reason": evaluation.reason.as_str(),
        "error_code": evaluation.error.as_ref().map(|(code, _)| code.as_str()),
        "error_message": evaluation.error.as_ref().map(|(_, problem)| problem),
    });
    match object {
        Value::Object(object) => object,
        _ => Map::new(),
    }
}

async fn get(args: GetArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (evaluation, written) = evaluate(&args, &client).await?;
    let source = written.map(|written| single_entry_map("value", written));
    if output.is_json() {
        let object = as_json(&args.name, &evaluation).into();
        output.line(format_full_precision(&object, source.as_ref()))?;
    } else if let Some(value) = &evaluation.value {
        match value {
            Value::String(text) => output.line(text)?,
            value => output.line(value_line(value, source.as_ref()))?,
        }
    }
    output.flush()?;
    check_evaluation(&args, &evaluation, &output)
}

/// Formats a value on one line as it was written. `source` is a map that contains it.
fn value_line(value: &Value, source: Option<&Node>) -> String {
    let source = source.and_then(Node::as_map);
    format_full_precision(value, source.and_then(|map| map.get("value")))
}

/// Determines the command's result. An evaluation error is fatal unless the caller gave a default.
fn check_evaluation(
    args: &GetArgs,
    evaluation: &Evaluation,
    output: &Output,
) -> Result<(), CliError> {
    use quorate_client::flags::FlagErrorCode;
    match &evaluation.error {
        Some((code, problem)) if args.default.is_some() => {
            output.notice(&format!("using the default: {code}: {problem}"));
            Ok(())
        }
        Some((FlagErrorCode::FlagNotFound, _)) => Err(flag_not_found(&args.name)),
        Some((code, problem)) => {
            let message = format!("{code}: {problem}");
            Err(CliError::refused(Exit::Failed, message, "pass --default VALUE to use a fallback"))
        }
        None if evaluation.value.is_none() => {
            output.notice("the flag is disabled: applications use their own default");
            Ok(())
        }
        None => Ok(()),
    }
}

async fn explain(args: GetArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let (evaluation, written) = evaluate(&args, &client).await?;
    let source = written.map(|written| single_entry_map("value", written));
    if output.is_json() {
        let mut object = as_json(&args.name, &evaluation);
        object.insert("trace".to_owned(), json!(evaluation.trace));
        output.line(format_full_precision(&object.into(), source.as_ref()))?;
    } else {
        for line in &evaluation.trace {
            output.line(line)?;
        }
        let value = evaluation
            .value
            .as_ref()
            .map_or("none".to_owned(), |value| value_line(value, source.as_ref()));
        let variant = evaluation.variant.as_deref().unwrap_or("none");
        let reason = evaluation.reason;
        output.line(format_args!("value {value}, variant {variant}, reason {reason}"))?;
    }
    output.flush()?;
    check_evaluation(&args, &evaluation, &output)
}

async fn list(args: ListArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let scan =
        ScanOptions { read: args.level.read(), ..ScanOptions::prefix(args.at.prefix.clone()) };
    let mut entries = Box::pin(client.scan_all(scan));
    let mut rows = Vec::new();
    while let Some(entry) = entries.try_next().await? {
        if entry.key.starts_with(RESERVED.as_bytes()) {
            continue;
        }
        let name = display_key(&entry.key[args.at.prefix.len()..]);
        let flag = Flag::parse(&entry.value);
        if output.is_json() {
            let mut object = Map::new();
            object.insert("flag".to_owned(), name.into());
            match flag {
                Ok(flag) => object.insert("definition".to_owned(), json!(flag)),
                Err(error) => object.insert("problem".to_owned(), error.to_string().into()),
            };
            object.insert("revision".to_owned(), entry.revision.0.into());
            let source =
                parse_stored(&entry.value).map(|node| single_entry_map("definition", node));
            output.line(format_full_precision(&object.into(), source.as_ref()))?;
        } else {
            rows.push(row(name, flag));
        }
    }
    if !output.is_json() {
        let headers = ["flag", "type", "on", "default", "rules", "what for"];
        output.line(table(&headers, rows))?;
    }
    output.flush()
}

fn row(name: String, flag: Result<Flag, FlagError>) -> [String; 6] {
    match flag {
        Ok(flag) => [
            name,
            format!("{:?}", flag.kind).to_lowercase(),
            if flag.enabled { "yes" } else { "no" }.to_owned(),
            flag.default,
            flag.rules.len().to_string(),
            flag.description,
        ],
        Err(error) => {
            let dash = || "-".to_owned();
            [name, dash(), dash(), dash(), dash(), format!("invalid flag: {error}")]
        }
    }
}
