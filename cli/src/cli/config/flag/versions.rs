//! `quorate flag delete`, `flag history` and `flag rollback`.

use clap::Args;
use quorate_client::config::{ConfigError, KeyVersion};
use quorate_client::flags::Flag;
use quorate_transfer::display_key;
use quorate_types::{Reason, Timestamp};
use serde_json::{Value, json};

use super::{
    ChangeArgs, FlagLevel, FlagPrefix, change_error, flag_not_found, format_full_precision,
    parse_stored, print_change, print_revision, single_entry_map,
};
use crate::cli::config::read::rollback_note;
use crate::cli::error::CliError;
use crate::cli::exit::Exit;
use crate::cli::global::Session;
use crate::cli::output::table::table;

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag delete new-checkout -m 'fully launched'

Applications then use their own default. `flag rollback` brings the flag back. Exits with 3 if the
flag does not exist.")]
pub(in crate::cli) struct DeleteArgs {
    /// Flag name
    name: String,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    at: FlagPrefix,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag history new-checkout

A flag keeps its last 1,000 steps. Step 0 is the definition that it had before its first step. A
definition that was written in another way, such as with `put`, has no step, and is listed for as
long as the keyspace keeps old versions of its keys.")]
pub(in crate::cli) struct HistoryArgs {
    /// Flag name
    name: String,
    /// Maximum number of definitions to list, or 0 for all
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    at: FlagPrefix,
    #[command(flatten)]
    level: FlagLevel,
}

#[derive(Args, Debug)]
#[command(after_help = "Example:
  quorate flag rollback new-checkout             # to before the last change
  quorate flag rollback new-checkout 3 -m 'errors in checkout'

Restores a definition as a new step, which can itself be rolled back. Other flags do not change.")]
pub(in crate::cli) struct RollbackArgs {
    /// Flag name
    name: String,
    /// Step number, as shown by `quorate flag history` [default: revert the last change]
    step: Option<u64>,
    /// Roll the flag back even if it is marked as a secret
    #[arg(long)]
    secrets: bool,
    #[command(flatten)]
    change: ChangeArgs,
    #[command(flatten)]
    at: FlagPrefix,
}

pub(super) async fn delete(args: DeleteArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let steps = args.at.steps(&client, &args.name)?;
    let read = match steps.read().await {
        // A step needs the old definition. A user who may only write, and an `eventual` keyspace, delete without one.
        Err(ConfigError::Client(error))
            if matches!(
                error.reason(),
                Some(Reason::PermissionDenied | Reason::LevelNotServed)
            ) =>
        {
            let deleted = client.delete(args.at.key(&args.name)).await?;
            if deleted.deleted == 0 {
                return Err(flag_not_found(&args.name));
            }
            return print_revision(
                &mut output,
                args.name,
                deleted.revision,
                None,
                &deleted.receipt,
            );
        }
        read => read?,
    };
    if read.got().entry.is_none() {
        return Err(flag_not_found(&args.name));
    }
    let changed = steps.write(&read, None, &args.change.author, &args.change.message).await;
    let changed = changed.map_err(|error| change_error(&args.name, error))?;
    print_change(&mut output, args.name, &changed)
}

pub(super) async fn roll_back(args: RollbackArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    if !args.secrets && client.secrets().await?.covers(&args.at.key(&args.name)) {
        return Err(CliError::usage(
            format!(
                "flag {:?} is a secret, and its earlier values may have been revoked",
                args.name
            ),
            "--secrets rolls it back",
        ));
    }
    let steps = args.at.steps(&client, &args.name)?;
    let read = steps.read().await?;
    let earlier = steps.earlier(&read, args.step).await;
    let earlier = earlier.map_err(|error| change_error(&args.name, error))?;
    let is_deleted = earlier.value.is_none();
    let changed = steps.roll_back(&read, earlier, &args.change.author, &args.change.message).await;
    let changed = changed.map_err(|error| change_error(&args.name, error))?;
    if changed.step.is_none() {
        output.notice("the flag is already in that state");
    } else if is_deleted {
        output.notice("the flag did not exist then, and is now deleted");
    }
    print_change(&mut output, args.name, &changed)
}

pub(super) async fn history(args: HistoryArgs, session: Session) -> Result<(), CliError> {
    let Session { client, mut output } = session;
    let mut steps = args.at.steps(&client, &args.name)?;
    if let Some(ladder) = args.level.level {
        steps = steps.at_level(ladder);
    }
    let versions = steps.history(args.limit).await?;
    if versions.is_empty() {
        let message = format!("flag {:?} has no history", args.name);
        let hint = "`quorate flag list` shows the existing flags";
        return Err(CliError::refused(Exit::NotFound, message, hint));
    }
    let mut rows = Vec::new();
    for version in &versions {
        let source = version.value.as_deref().and_then(parse_stored);
        let mut object = as_json(&args.name, version);
        let definition = match version.value.as_deref().map(Flag::parse) {
            None => "deleted".to_owned(),
            Some(Ok(flag)) => {
                object["definition"] = json!(flag);
                format_full_precision(&object["definition"], source.as_ref())
            }
            Some(Err(error)) => {
                object["problem"] = error.to_string().into();
                format!("invalid flag: {error}")
            }
        };
        if output.is_json() {
            let source = source.map(|node| single_entry_map("definition", node));
            output.line(format_full_precision(&object, source.as_ref()))?;
        } else {
            rows.push(row(version, definition));
        }
    }
    if !output.is_json() {
        output.line(table(&["step", "time", "author", "what for", "definition"], rows))?;
    }
    output.flush()
}

fn time(version: &KeyVersion) -> Option<String> {
    let stated = version.step.as_ref().map(|step| Timestamp::from_millis(step.time_ms));
    stated.or(version.revision.map(|revision| Timestamp(revision.0))).map(|time| time.to_rfc3339())
}

fn as_json(name: &str, version: &KeyVersion) -> Value {
    let step = version.step.as_ref();
    json!({
        "flag": name,
        "step": version.number,
        "kind": step.map(|step| step.kind),
        "restored": step.and_then(|step| step.restored),
        "revision": version.revision.map(|revision| revision.0),
        "time": time(version),
        "author": version.author,
        "stated_author": step.and_then(|step| step.stated_author.as_ref()),
        "message": step.map(|step| &step.message),
        "deleted": version.value.is_none(),
    })
}

fn row(version: &KeyVersion, definition: String) -> [String; 5] {
    let purpose = version.step.as_ref().map(|step| {
        format!("{}{}", rollback_note(step), step.message.lines().next().unwrap_or_default())
    });
    let cell = |text: Option<String>| match text.as_deref().map(str::trim_end) {
        None | Some("") => "-".to_owned(),
        Some(text) => display_key(text.as_bytes()),
    };
    let number = version.number.map(|number| number.to_string());
    [cell(number), cell(time(version)), cell(version.author.clone()), cell(purpose), definition]
}
